<script lang="ts">
  import { humanize } from '../lib/format';
  import { live } from '../lib/live.svelte';

  // Status label with an icon whose shape conveys severity without relying on color alone.
  let { state: lastKnown, title }: { state: string; title?: string } = $props();
  const state = $derived(live.connection === 'lost' ? 'unknown' : lastKnown);

  const severities: Record<string, 'ok' | 'warn' | 'error' | 'busy' | 'idle'> = {
    up: 'ok',
    ok: 'ok',
    done: 'ok',
    running: 'busy',
    taken: 'ok',
    leader: 'ok',
    online: 'ok',
    suspect: 'warn',
    unreachable: 'warn',
    not_ready: 'warn',
    over: 'warn',
    under: 'warn',
    down_replica: 'warn',
    lagging_replica: 'warn',
    zone_majority: 'warn',
    draining: 'busy',
    decommissioning: 'busy',
    timed_out: 'error',
    down: 'error',
    lost: 'error',
    no_leader: 'error',
    failed: 'error',
    cancelled: 'idle',
    removed: 'idle',
    rejected: 'idle',
    stopped: 'idle',
    exited: 'error',
    follower: 'ok',
    learner: 'busy',
    joining: 'busy',
    overdue: 'warn',
    satisfied: 'ok',
    converging: 'busy',
    blocked: 'warn',
    unsatisfiable: 'error',
  };
  const labels: Record<string, string> = {
    down_replica: 'replica down',
    under: 'under-replicated',
    over: 'over-replicated',
  };
  const severity = $derived(severities[state] ?? 'idle');
  const colorClass = $derived(
    {
      ok: 'text-ok',
      warn: 'text-warn',
      error: 'text-error',
      busy: 'text-accent',
      idle: 'text-fg-subtle',
    }[severity],
  );
</script>

<span
  class="inline-flex items-center gap-1.5 align-middle whitespace-nowrap
    {severity === 'ok' ? '' : colorClass}"
  {title}
>
  <svg viewBox="0 0 10 10" class="size-2 shrink-0 {colorClass}" aria-hidden="true">
    {#if severity === 'ok'}
      <circle cx="5" cy="5" r="4" fill="currentColor" />
    {:else if severity === 'warn'}
      <path d="M5 .6 9.6 9.2H.4Z" fill="currentColor" />
    {:else if severity === 'error'}
      <rect x=".8" y=".8" width="8.4" height="8.4" fill="currentColor" />
    {:else if severity === 'busy'}
      <circle
        cx="5"
        cy="5"
        r="3.4"
        fill="none"
        stroke="currentColor"
        stroke-width="2.2"
        stroke-dasharray="5 3"
      />
    {:else}
      <circle cx="5" cy="5" r="3.6" fill="none" stroke="currentColor" stroke-width="1.6" />
    {/if}
  </svg>
  {labels[state] ?? humanize(state)}
</span>
