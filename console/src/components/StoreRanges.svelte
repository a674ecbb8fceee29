<script lang="ts">
  import { count } from '../lib/format';
  import type { Store } from '../lib/types';

  let { store }: { store: Store } = $props();
</script>

{count(store.ranges)}
{#if store.sequencer_replica}
  <span class="block text-sm text-fg-subtle" title="Every write needs a quorum of the sequencer">
    + sequencer
  </span>
{/if}
