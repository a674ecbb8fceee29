<script lang="ts">
  import { storeColor } from '../lib/colors';
  import { live } from '../lib/live.svelte';

  let { id, link = true }: { id: number | null; link?: boolean } = $props();
</script>

{#if id === null}
  <span class="text-error">none</span>
{:else}
  <span class="inline-flex items-center gap-1.5 align-middle whitespace-nowrap">
    <span class="size-2 shrink-0 rounded-[2px]" style:background="var(--{storeColor(id)})"></span>
    {#if link}
      <a class="hover:underline" href="/stores/{id}">
        {live.storeName(id)}
      </a>
    {:else}{live.storeName(id)}{/if}
  </span>
{/if}
