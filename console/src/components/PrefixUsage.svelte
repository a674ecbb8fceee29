<script lang="ts">
  import { bytes as formatBytes, count } from '../lib/format';
  import { toBytes } from '../lib/keys';
  import { getUsage, isChildPrefix, type PrefixUsage, type Usage } from '../lib/kv';
  import KeyLabel from './KeyLabel.svelte';
  import ProgressBar from './ProgressBar.svelte';

  // Lists the largest children of a prefix. It reads from every range, so it waits for a click.
  let { prefix, onOpen }: { prefix: Uint8Array; onOpen: (name: Uint8Array) => void } = $props();

  let isWanted = $state(false);
  const request = $derived(isWanted ? getUsage(prefix) : null);
</script>

{#snippet cells(usage: Usage, { total }: PrefixUsage)}
  {@const mark = usage.estimated ? '≈ ' : ''}
  <td class="num">{mark}{count(usage.keys)}</td>
  <td class="num">{mark}{formatBytes(usage.bytes)}</td>
  <td class="w-28">
    <ProgressBar fraction={usage.bytes / Math.max(1, total.bytes)} label="Share of the size" />
  </td>
{/snippet}

<section class="overflow-x-auto border-t border-line" aria-label="Space usage">
  {#await request}
    <p class="p-4 text-fg-subtle">Measuring…</p>
  {:then found}
    {#if found}
      <table class="data-table">
        <thead>
          <tr><th>Prefix</th><th class="num">Keys</th><th class="num">Size</th><th>Share</th></tr>
        </thead>
        <tbody>
          {#each found.children as child (child)}
            {@const name = toBytes(child.name ?? '', child.name_base64)}
            <tr>
              <td>
                {#if isChildPrefix(name, prefix)}
                  <button class="link cursor-pointer text-left" onclick={() => onOpen(name)}>
                    <KeyLabel bytes={name} />
                  </button>
                {:else}
                  <KeyLabel bytes={name} />
                {/if}
              </td>
              {@render cells(child, found)}
            </tr>
          {/each}
          {#if found.other.keys > 0 || found.other.bytes > 0}
            <tr><td class="text-fg-subtle">Other</td>{@render cells(found.other, found)}</tr>
          {/if}
          <tr class="font-semibold"><td>Total</td>{@render cells(found.total, found)}</tr>
        </tbody>
      </table>
      <p class="px-4 py-2 text-sm text-fg-subtle">
        Live keys and values, before replication. ≈ marks an estimate.
      </p>
    {:else}
      <button class="button m-4" onclick={() => (isWanted = true)}>Show usage by prefix</button>
    {/if}
  {:catch error}
    <p class="p-4 text-error">
      {error instanceof Error ? error.message : String(error)}
      <button class="link cursor-pointer" onclick={() => (isWanted = false)}>Dismiss</button>
    </p>
  {/await}
</section>
