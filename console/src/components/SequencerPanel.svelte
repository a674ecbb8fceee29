<script lang="ts">
  import StatusBadge from './StatusBadge.svelte';
  import StoreName from './StoreName.svelte';
  import { plural } from '../lib/format';
  import { liveVoters, storesUp } from '../lib/health';
  import { live } from '../lib/live.svelte';

  const sequencer = $derived(live.cluster?.sequencer);
  const isKnown = $derived(live.connection !== 'lost' && storesUp(live.stores) !== null);
</script>

{#if sequencer}
  {@const up = liveVoters(sequencer, live.stores)}
  {@const voters = plural(Math.max(sequencer.voters, sequencer.target_voters), 'voter')}
  <section
    class="panel mb-4 flex flex-wrap items-center gap-x-4 gap-y-1 px-4 py-3"
    aria-label="Sequencer"
  >
    <h2 title="The system range that allocates a revision for every write">Sequencer</h2>
    <StatusBadge state={sequencer.state} />
    <span class="mr-auto text-sm text-fg-subtle">
      range {sequencer.range_id}, {isKnown ? `${up} of ${voters} up` : voters}
    </span>
    {#each sequencer.replicas as replica (replica.id)}
      {@const role = replica.store_id === sequencer.leader_store ? 'leader' : replica.role}
      <span class="flex items-center gap-1.5">
        <StoreName id={replica.store_id} />
        {#if role !== 'voter'}<span class="text-sm text-fg-subtle">{role}</span>{/if}
      </span>
    {/each}
  </section>
{/if}
