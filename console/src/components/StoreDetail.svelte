<script lang="ts">
  import KeySpaceBar from './KeySpaceBar.svelte';
  import { removeStore } from '../lib/actions';
  import { bytes, count, plural, rate, seconds } from '../lib/format';
  import { launcher } from '../lib/launcher.svelte';
  import { live } from '../lib/live.svelte';
  import { route } from '../lib/route.svelte';
  import type { Store } from '../lib/types';
  import { session } from '../lib/session.svelte';

  let { store }: { store: Store } = $props();

  const hostedRanges = $derived(
    live.ranges.filter((range) => range.replicas.some((replica) => replica.store_id === store.id)),
  );
  const leaderRanges = $derived(hostedRanges.filter((range) => range.leader_store === store.id));
  const node = $derived(launcher.node(store.name));
  const stages = $derived(
    live.stats.at(-1)?.last_minute?.stores.find((sample) => sample.id === store.id)?.stages,
  );
  const writes = $derived(leaderRanges.reduce((sum, range) => sum + range.writes_per_second, 0));
  const reads = $derived(leaderRanges.reduce((sum, range) => sum + range.reads_per_second, 0));
</script>

<aside class="panel flex flex-col gap-4 p-4" aria-label="Details of {store.name}">
  <div class="flex items-baseline justify-between">
    <h2 class="text-lg">{store.name}</h2>
    <a class="text-fg-subtle hover:text-fg" href="/stores" aria-label="Close">×</a>
  </div>
  <dl
    class="grid grid-cols-[6.5rem_1fr] gap-x-2 gap-y-1
      min-[900px]:grid-cols-[5.5rem_1fr_5.5rem_1fr]"
  >
    <dt class="text-fg-subtle">ID</dt>
    <dd>{store.id}</dd>
    <dt class="text-fg-subtle">RPC</dt>
    <dd class="mono">{store.rpc}</dd>
    <dt class="text-fg-subtle">HTTP</dt>
    <dd class="mono">{store.http}</dd>
    {#if node}
      <dt class="text-fg-subtle">Process</dt>
      <dd>{node.state}{node.pid ? `, pid ${node.pid}` : ''}</dd>
      {#if node.data_dir}
        <dt class="text-fg-subtle">Directory</dt>
        <dd class="mono break-all">{node.data_dir}</dd>
      {/if}
    {/if}
    {#if store.capacity}
      <dt class="text-fg-subtle">Disk used</dt>
      <dd>{bytes(store.capacity.used)}</dd>
      <dt class="text-fg-subtle">Disk</dt>
      <dd>{bytes(store.capacity.available)} of {bytes(store.capacity.total)} free</dd>
    {/if}
    <dt class="text-fg-subtle">Replicas</dt>
    <dd>{count(hostedRanges.length)} ({plural(leaderRanges.length, 'leader')})</dd>
    <dt class="text-fg-subtle">Traffic</dt>
    <dd>{rate(reads)} reads/s, {rate(writes)} writes/s</dd>
    <dt class="text-fg-subtle">Write p99</dt>
    <dd>{seconds(stages?.write?.p99)} (fsync {seconds(stages?.fsync?.p99)})</dd>
  </dl>
  {#if leaderRanges.length > 0}
    <div>
      <p class="label pb-1.5">Leader of {plural(leaderRanges.length, 'range')}</p>
      <KeySpaceBar
        ranges={leaderRanges}
        height={22}
        onSelect={(range) => route.navigate(`/ranges/${range.id}`)}
      />
    </div>
  {/if}
  {#if node}
    <div class="border-t border-line pt-3">
      <button class="button danger" {...session.adminAttrs} onclick={() => removeStore(store)}>
        Remove store and data
      </button>
      <p class="pt-1.5 text-xs text-fg-subtle">
        Decommissions the store, stops its process and deletes its data directory.
      </p>
    </div>
  {/if}
</aside>
