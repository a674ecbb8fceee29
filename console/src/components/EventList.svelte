<script lang="ts">
  import { dateTime, timeAgo } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import type { Event as ClusterEvent } from '../lib/types';

  // One row per event. `events` is null until the first response.
  let { events, failure }: { events: ClusterEvent[] | null; failure: string | null } = $props();

  const SEVERITY_CLASSES = {
    info: 'text-fg-subtle',
    warning: 'font-medium text-warn',
    critical: 'font-semibold text-error',
  };
</script>

<ul class="divide-y divide-line">
  {#each events ?? [] as event (event.at_ms)}
    <li class="flex flex-wrap items-baseline gap-x-3 px-4 py-1.5" data-event={event.kind}>
      <span class="w-14 shrink-0 text-sm {SEVERITY_CLASSES[event.severity]}">{event.severity}</span>
      <p class="min-w-0 flex-1 max-[600px]:order-last max-[600px]:basis-full">{event.message}</p>
      <span class="num ml-auto text-sm text-fg-subtle">{dateTime(event.at_ms)}</span>
      <span class="num w-20 text-sm text-fg-subtle">{timeAgo(event.at_ms, live.now)}</span>
    </li>
  {:else}
    <li class="px-4 py-3 text-fg-subtle">
      {events ? 'No events.' : failure ? 'Events are unavailable.' : 'Loading…'}
    </li>
  {/each}
</ul>
