<script lang="ts">
  import StatusBadge from './StatusBadge.svelte';
  import StoreName from './StoreName.svelte';
  import { plural } from '../lib/format';
  import { live } from '../lib/live.svelte';

  const sequencer = $derived(live.cluster?.sequencer);
</script>

{#if sequencer}
  <section
    class="panel mb-4 flex flex-wrap items-center gap-x-4 gap-y-1 px-4 py-3"
    aria-label="Sequencer"
  >
    <h2 title="The system range that allocates a revision for every write">Sequencer</h2>
    <StatusBadge state={sequencer.state} />
    <span class="mr-auto text-sm text-fg-subtle">
      range {sequencer.range_id}, {sequencer.voters} of {plural(sequencer.target_voters, 'voter')}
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
