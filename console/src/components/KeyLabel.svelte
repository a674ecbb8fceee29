<script lang="ts">
  import { formatKey } from '../lib/keys';

  // Displays a key. An empty key is the start of the key space, or its end if `end` is set.
  let {
    bytes,
    end = false,
    maxLength = 40,
  }: { bytes: Uint8Array; end?: boolean; maxLength?: number } = $props();

  const text = $derived(formatKey(bytes));
  const truncated = $derived(text.length > maxLength ? `${text.slice(0, maxLength - 1)}…` : text);
</script>

{#if bytes.length === 0}
  <span class="text-fg-subtle italic">
    {end ? '(max)' : '(min)'}
  </span>
{:else}
  <span class="mono break-all" title={text}>{truncated}</span>
{/if}
