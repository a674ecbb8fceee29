<script lang="ts">
  import { onMount } from 'svelte';
  import { bytes as formatBytes } from '../lib/format';
  import { toBytes } from '../lib/keys';
  import { getHistory, MAX_DISPLAY_BYTES, type Change } from '../lib/kv';
  import { detectFormat, formatValue } from '../lib/value';

  // Lists the retained changes to one key, newest first.
  let { key }: { key: Uint8Array } = $props();

  let rows = $state.raw<ReturnType<typeof toRow>[]>([]);
  let cursor = $state<string | null>(null);
  let isLoading = $state(true);
  let failure = $state<string | null>(null);

  onMount(loadMore);

  async function loadMore(): Promise<void> {
    [isLoading, failure] = [true, null];
    try {
      const page = await getHistory(key, cursor);
      [rows, cursor] = [[...rows, ...page.items.map(toRow)], page.next_cursor];
    } catch (error) {
      failure = error instanceof Error ? error.message : String(error);
    }
    isLoading = false;
  }

  function toRow({ value, value_base64, ...change }: Change) {
    const bytes = toBytes(value ?? '', value_base64);
    const size = bytes.length;
    const text = size > MAX_DISPLAY_BYTES ? null : formatValue(bytes, detectFormat(bytes))?.text;
    return { ...change, size, text };
  }
</script>

<section class="flex flex-col gap-2 border-t border-line px-4 py-3 text-sm" aria-label="History">
  <h3 class="font-semibold">History</h3>
  {#each rows as row (row.revision)}
    <div data-change={row.type}>
      <p class="text-fg-subtle">
        <span class="text-fg">Revision <span class="mono">{row.revision}</span></span> ·
        {#if row.type === 'put'}
          version {row.version} · created at revision
          <span class="mono">{row.create_revision}</span>
          · {formatBytes(row.size)}{row.text === null ? ', too large to display' : ''}
        {:else}
          {row.type === 'delete' ? 'deleted' : 'expired'}
        {/if}
      </p>
      {#if row.text}
        <pre
          class="mono mt-1 max-h-24 overflow-y-auto rounded-md bg-inset px-2 py-1 break-all
            whitespace-pre-wrap">{row.text}</pre>
      {/if}
    </div>
  {/each}
  {#if isLoading}
    <p class="text-fg-subtle">Loading…</p>
  {:else if failure}
    <p class="text-error">
      {failure} <button class="link cursor-pointer" onclick={loadMore}>Retry</button>
    </p>
  {:else if cursor}
    <button class="button small self-start" onclick={loadMore}>Load older changes</button>
  {:else}
    <p class="text-fg-subtle">No {rows.length > 0 ? 'older ' : ''}changes are retained.</p>
  {/if}
</section>
