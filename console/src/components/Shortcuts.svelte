<script lang="ts">
  import { feedback } from '../lib/feedback.svelte';
  import { PAGES } from '../lib/pages';
  import { route } from '../lib/route.svelte';
  import { theme } from '../lib/theme.svelte';

  let dialog = $state<HTMLDialogElement>();
  let isChordPending = false;
  let chordTimer: ReturnType<typeof setTimeout> | undefined;

  export function open(): void {
    dialog?.showModal();
  }

  function onkeydown(event: KeyboardEvent): void {
    const target = event.target;
    const isTyping =
      target instanceof HTMLElement &&
      (target.matches('input, textarea, select') || target.isContentEditable);
    if (isTyping || event.ctrlKey || event.metaKey || event.altKey || feedback.confirmation) return;
    if (isChordPending) {
      cancelChord();
      const page = PAGES.find((page) => page.key === event.key);
      if (page) {
        event.preventDefault();
        route.navigate(page.path);
      }
      return;
    }
    if (event.key === 'g') {
      isChordPending = true;
      chordTimer = setTimeout(cancelChord, 1_500);
    } else if (event.key === '?') {
      event.preventDefault();
      open();
    } else if (event.key === 't') {
      theme.toggle();
    } else if (event.key === '/') {
      const search = document.querySelector<HTMLInputElement>('main input[type=search]');
      if (search) {
        event.preventDefault();
        search.focus();
        search.select();
      }
    }
  }

  function cancelChord(): void {
    isChordPending = false;
    clearTimeout(chordTimer);
  }
</script>

<svelte:window {onkeydown} />
<dialog
  bind:this={dialog}
  class="m-auto w-[26rem] max-w-[calc(100vw-2rem)] rounded-lg border border-line-strong bg-panel
    p-5 text-fg"
  aria-labelledby="shortcuts"
>
  <h2 id="shortcuts" class="pb-3 text-lg">Keyboard shortcuts</h2>
  <dl class="grid grid-cols-[6rem_1fr] gap-y-1.5">
    {#each PAGES as page (page.path)}
      <dt><kbd>g</kbd> <kbd>{page.key}</kbd></dt>
      <dd class="text-fg-muted">{page.name}</dd>
    {/each}
    <dt class="pt-2"><kbd>/</kbd></dt>
    <dd class="pt-2 text-fg-muted">Focus the search box</dd>
    <dt><kbd>←</kbd> <kbd>→</kbd></dt>
    <dd class="text-fg-muted">Previous or next range in the key space bar</dd>
    <dt><kbd>+</kbd> <kbd>-</kbd></dt>
    <dd class="text-fg-muted">Zoom the key space bar (or Shift + scroll)</dd>
    <dt><kbd>t</kbd></dt>
    <dd class="text-fg-muted">Toggle light or dark theme</dd>
    <dt><kbd>?</kbd></dt>
    <dd class="text-fg-muted">Show shortcuts</dd>
    <dt><kbd>Esc</kbd></dt>
    <dd class="text-fg-muted">Close or cancel</dd>
  </dl>
  <form method="dialog" class="flex justify-end pt-4"><button class="button">Close</button></form>
</dialog>

<style>
  kbd {
    display: inline-block;
    min-width: 1.4rem;
    padding: 0 0.3rem;
    border: 1px solid var(--line-strong);
    border-radius: 4px;
    text-align: center;
  }
</style>
