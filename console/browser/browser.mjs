// Launches Debian's Chromium in headless mode.
import { chromium } from 'playwright-core';

export const launch = () =>
  chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    // Containers lack the user namespaces that the sandbox needs. Only our own pages are opened.
    args: ['--no-sandbox', '--disable-gpu', '--force-color-profile=srgb'],
  });

/** Returns the text on a page that is cut off, overflows its box, or wraps outside a paragraph. */
export const layoutDefects = (page) =>
  page.evaluate(async () => {
    await document.fonts.ready;
    const defects = [];
    for (const element of document.querySelectorAll('html, body *')) {
      if (!element.checkVisibility() || element.closest('.sr-only, .uplot, textarea')) continue;
      const text = element.textContent.trim().slice(0, 60);
      if (text && element.scrollWidth > element.clientWidth + 1) defects.push(`cut off: ${text}`);
      const hasText = [...element.childNodes].some(
        (node) => node instanceof Text && node.data.trim(),
      );
      if (!hasText || element.closest('p, pre')) continue;
      const range = document.createRange();
      range.selectNodeContents(element);
      const boxes = [...range.getClientRects()];
      if (boxes.some((box) => box.top >= boxes[0].bottom)) defects.push(`wraps: ${text}`);
    }
    return defects;
  });

export const PHONE = { width: 375, height: 667 };

/**
 * Returns the page, panels and dialogs whose content is too wide for them. A panel that is meant to
 * scroll, such as one with a wide table, is exempt.
 */
export const overflows = (page) =>
  page.evaluate(async () => {
    await document.fonts.ready;
    // Charts adapt to their container only when a frame is rendered.
    for (let i = 0; i < 2; i++) await new Promise(requestAnimationFrame);

    const clips = (element) => getComputedStyle(element).overflowX !== 'visible';
    return [...document.querySelectorAll('html, .panel, dialog[open]')]
      .filter((box) => box.scrollWidth > box.clientWidth + 1)
      .filter((box) => box.matches('dialog') || !clips(box))
      .map((box) => `${box.localName}, ${box.scrollWidth} px: ${box.innerText.slice(0, 60)}`);
  });
