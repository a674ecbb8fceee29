<script lang="ts">
  import StatusBadge from './StatusBadge.svelte';
  import { dateTime, timeAgo } from '../lib/format';
  import { live } from '../lib/live.svelte';

  const backup = $derived(live.cluster?.backup);
  /** Matches the backup alerts in grafana/prometheus/alerts.yml. */
  const maxAgeMs = $derived(backup?.continuous ? 15 * 60_000 : 26 * 3_600_000);
</script>

<section
  class="panel mb-4 flex flex-wrap items-center gap-x-4 gap-y-1 px-4 py-3"
  aria-label="Backup"
>
  <h2>Backup</h2>
  {#if backup}
    <StatusBadge state={live.now - backup.time_ms > maxAgeMs ? 'overdue' : 'ok'} />
    <span title={dateTime(backup.time_ms)}>{timeAgo(backup.time_ms, live.now)}</span>
    <span class="text-sm text-fg-subtle">
      revision {backup.revision}{backup.continuous ? ', continuous' : ''}
    </span>
  {:else}
    <p class="text-fg-subtle">No backup yet. Run <code>holdfast backup create URL</code>.</p>
  {/if}
</section>
