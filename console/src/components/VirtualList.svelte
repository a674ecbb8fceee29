<script lang="ts" generics="T">
  import type { Snippet } from 'svelte';

  // Virtualized list with fixed-height rows. Renders only the rows in or near the viewport.
  let {
    items,
    key,
    row,
    rowHeight = 32,
    height = 480,
    selected = -1,
  }: {
    items: T[];
    key: (item: T) => number;
    row: Snippet<[T]>;
    rowHeight?: number;
    height?: number;
    /** Index of the row to scroll into view. */
    selected?: number;
  } = $props();

  const OVERSCAN_ROWS = 6;
  let container = $state<HTMLDivElement>();
  let scrollTop = $state(0);
  const first = $derived(Math.max(0, Math.floor(scrollTop / rowHeight) - OVERSCAN_ROWS));
  const visible = $derived(
    items.slice(first, first + Math.ceil(height / rowHeight) + 2 * OVERSCAN_ROWS),
  );

  $effect(() => {
    const [offset, viewport] = [selected * rowHeight, container];
    if (selected < 0 || !viewport) return;
    if (offset < viewport.scrollTop) viewport.scrollTop = offset;
    else if (offset + rowHeight > viewport.scrollTop + viewport.clientHeight)
      viewport.scrollTop = offset + rowHeight - viewport.clientHeight;
  });
</script>

<div
  bind:this={container}
  class="overflow-y-auto"
  style:max-height="{height}px"
  onscroll={() => (scrollTop = container?.scrollTop ?? 0)}
  role="rowgroup"
>
  <div class="relative" style:height="{items.length * rowHeight}px">
    {#each visible as item, i (key(item))}
      <div
        class="absolute inset-x-0"
        style:top="{(first + i) * rowHeight}px"
        style:height="{rowHeight}px"
      >
        {@render row(item)}
      </div>
    {/each}
  </div>
</div>
