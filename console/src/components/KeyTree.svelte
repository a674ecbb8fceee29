<script lang="ts">
  import KeyTree from './KeyTree.svelte';
  import { formatKey } from '../lib/keys';
  import { list, type Entry } from '../lib/kv';
  import { feedback } from '../lib/feedback.svelte';

  // Lists the keys under a prefix as a tree. Subdirectories are loaded when expanded.
  let {
    prefix,
    start,
    selected,
    onSelect,
    refreshCount,
    depth = 0,
  }: {
    prefix: Uint8Array;
    start: Uint8Array;
    /** The selected key, in display form. */
    selected: string | null;
    onSelect: (key: Uint8Array) => void;
    /** Incremented whenever the listing may have changed. */
    refreshCount: number;
    depth?: number;
  } = $props();

  const PAGE_SIZE = 200;
  let entries = $state.raw<Entry[]>([]);
  let next = $state.raw<Uint8Array | null>(null);
  let isLoading = $state(true);
  let expanded = $state<Record<string, boolean>>({});
  let latestRequest = 0;

  $effect(() => {
    void refreshCount;
    void load(prefix, start, PAGE_SIZE);
  });

  async function load(prefix: Uint8Array, start: Uint8Array, limit: number): Promise<void> {
    const requestId = ++latestRequest;
    isLoading = entries.length === 0;
    try {
      const listing = await list(prefix, start, limit);
      if (requestId === latestRequest) ({ entries, next } = listing);
    } catch (error) {
      if (requestId === latestRequest) feedback.showError(error);
    }
    if (requestId === latestRequest) isLoading = false;
  }

  async function loadMore(): Promise<void> {
    if (!next) return;
    const requestId = ++latestRequest;
    try {
      const listing = await list(prefix, next, PAGE_SIZE);
      if (requestId === latestRequest)
        [entries, next] = [[...entries, ...listing.entries], listing.next];
    } catch (error) {
      feedback.showError(error);
    }
  }

  const pathOf = (entry: Entry): Uint8Array =>
    entry.kind === 'directory' ? entry.prefix : entry.key;
  const nameOf = (entry: Entry): string =>
    formatKey(pathOf(entry).slice(prefix.length)) || '(exact match)';
</script>

<ul
  class={depth > 0 ? 'ml-3 border-l border-line pl-1' : ''}
  role={depth === 0 ? 'tree' : 'group'}
  aria-label={depth === 0 ? 'Keys' : undefined}
>
  {#each entries as entry (formatKey(pathOf(entry)) + entry.kind)}
    {#if entry.kind === 'directory'}
      {@const id = formatKey(entry.prefix)}
      <li role="treeitem" aria-expanded={expanded[id] === true} aria-selected="false">
        <button
          class="mono flex w-full cursor-pointer items-center gap-1.5 truncate rounded-[4px] px-1.5
            py-[3px] text-left hover:bg-inset"
          onclick={() => (expanded[id] = !expanded[id])}
        >
          <svg
            viewBox="0 0 8 8"
            class="size-2 shrink-0 text-fg-subtle transition-transform
              {expanded[id] ? 'rotate-90' : ''}"
            aria-hidden="true"
          >
            <path d="M2 .5 6 4 2 7.5Z" fill="currentColor" />
          </svg>
          {nameOf(entry)}
        </button>
        {#if expanded[id]}
          <KeyTree
            prefix={entry.prefix}
            start={entry.prefix}
            {selected}
            {onSelect}
            {refreshCount}
            depth={depth + 1}
          />
        {/if}
      </li>
    {:else}
      {@const id = formatKey(entry.key)}
      <li role="treeitem" aria-selected={selected === id}>
        <button
          class="mono w-full cursor-pointer truncate rounded-[4px] py-[3px] pr-1.5 pl-5 text-left
            {selected === id ? 'bg-accent-soft font-semibold' : 'hover:bg-inset'}"
          title={id}
          onclick={() => onSelect(entry.key)}
        >
          {nameOf(entry)}
        </button>
      </li>
    {/if}
  {:else}
    <li class="px-2 py-1 text-fg-subtle">{isLoading ? 'Loading…' : 'No keys.'}</li>
  {/each}
  {#if next}
    <li><button class="button small m-1" onclick={loadMore}>Load more</button></li>
  {/if}
</ul>
