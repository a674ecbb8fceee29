<script lang="ts">
  import { count } from '../lib/format';
  import type { Store } from '../lib/types';

  let { store }: { store: Store } = $props();
</script>

<span class="whitespace-nowrap">
  {count(store.ranges)}
  {#if store.sequencer_replica}
    <abbr class="text-fg-subtle" title="A replica of the sequencer, which every write needs">
      + seq
    </abbr>
  {/if}
</span>
