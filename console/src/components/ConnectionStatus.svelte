<script lang="ts">
  import { duration } from '../lib/format';
  import { live } from '../lib/live.svelte';

  // Result of the last poll, which shows if the data on the page is current.
  let { compact = false }: { compact?: boolean } = $props();
  const isUnreachable = (member: string) =>
    live.readiness?.processes.some(({ name, ready }) => name === member && ready === null);
  const otherMembers = $derived(
    (live.cluster?.members ?? []).filter(
      (member) => member.http !== location.host && !isUnreachable(member.name),
    ),
  );
</script>

{#if live.connection === 'open'}
  <p class="flex items-center gap-2 text-sm text-fg-subtle" role="status">
    <span class="size-2 shrink-0 rounded-full bg-ok"></span>
    <span>Live{compact ? '' : ` from ${live.cluster?.leader ?? ''}`}</span>
  </p>
{:else if live.connection === 'connecting'}
  <p class="flex items-center gap-2 text-sm text-fg-subtle" role="status">
    <span class="size-2 shrink-0 animate-pulse rounded-full bg-warn"></span>Connecting…
  </p>
{:else}
  <div class="flex gap-1.5 text-sm {compact ? 'items-center' : 'flex-col'}" role="alert">
    <p class="flex items-center gap-2 font-semibold text-error">
      <span class="size-2 shrink-0 animate-pulse rounded-[1px] bg-error"></span>Connection lost
    </p>
    {#if !compact}
      <p class="text-fg-subtle">
        {#if live.cluster}Data is {duration(Math.max(0, live.now - live.updatedAt))} old.{/if}
        Reconnecting…
      </p>
      {#each otherMembers as member (member.id)}
        <a
          class="link"
          href="{location.protocol}//{member.http}{location.pathname}"
          data-external=""
        >
          Open on {member.name}
        </a>
      {/each}
    {/if}
    <button class="button small self-start max-[600px]:hidden" onclick={() => live.refresh()}>
      Retry now
    </button>
  </div>
{/if}
