// Scrolling to the details of a selected item.

import type { Attachment } from 'svelte/attachments';

/**
 * Scrolls an element into view on a phone, where details are far from the list that selects them.
 * It does so again whenever `selection` changes.
 */
export function revealOnPhone(selection: string): Attachment {
  return (element) => {
    if (selection && matchMedia('(width < 600px)').matches) element.scrollIntoView();
  };
}
