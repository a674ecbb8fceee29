<script lang="ts">
  import ProgressBar from '../components/ProgressBar.svelte';
  import Page from '../components/Page.svelte';
  import StatusBadge from '../components/StatusBadge.svelte';
  import StoreDetail from '../components/StoreDetail.svelte';
  import StoreName from '../components/StoreName.svelte';
  import StoreRanges from '../components/StoreRanges.svelte';
  import { runAction } from '../lib/feedback.svelte';
  import { addStore, decommission, drain, resume, start, stop } from '../lib/actions';
  import { bytes, count, duration, percent, plural } from '../lib/format';
  import { currentStores, hostNoun, storesUp } from '../lib/health';
  import { launcher } from '../lib/launcher.svelte';
  import { live } from '../lib/live.svelte';
  import { Poll } from '../lib/poll.svelte';
  import { revealOnPhone } from '../lib/reveal';
  import { route } from '../lib/route.svelte';
  import type { Store } from '../lib/types';
  import { session } from '../lib/session.svelte';
  import { UPGRADE_POLL_MS, isUpgrading, loadUpgrade, storeRelease } from '../lib/upgrade';

  const selected = $derived(live.store(Number(route.itemId)));
  const leaders = $derived(live.stores.reduce((sum, store) => sum + store.leaders, 0));
  const up = $derived(live.connection === 'lost' ? null : storesUp(live.stores));
  const hosts = $derived(currentStores(live.stores));
  const total = $derived(plural(hosts.length, hostNoun(live.cluster, hosts)));
  const description = $derived(
    up === null ? `The state of ${total} is not known yet.` : `${up} of ${total} up.`,
  );
  const poll = new Poll(loadUpgrade, UPGRADE_POLL_MS);
  const upgrade = $derived(poll.value && isUpgrading(poll.value) ? poll.value : null);
  const columns = $derived(upgrade ? 9 : 8);
  /** Processes of other roles, and of stores that are unregistered or removed. */
  const processes = $derived(
    launcher.nodes.filter(
      (node) => node.role !== 'store' || !live.stores.some((store) => store.name === node.node_id),
    ),
  );
  /** Peak remaining work of each drain or decommission: the total for its progress bar. */
  let peakRemaining = $state<Record<number, number>>({});

  $effect(() => {
    for (const store of live.stores) {
      const remaining = remainingWork(store);
      if (remaining === null) delete peakRemaining[store.id];
      else if (remaining > (peakRemaining[store.id] ?? 0)) peakRemaining[store.id] = remaining;
    }
  });

  function remainingWork(store: Store): number | null {
    if (!store.drain) return null;
    return store.state === 'decommissioning' ? store.drain.ranges_left : store.drain.leaders_left;
  }

  function diskUsage(store: Store): number {
    return store.capacity && store.capacity.total > 0
      ? 1 - store.capacity.available / store.capacity.total
      : 0;
  }
</script>

<Page title="Stores" {description}>
  {#snippet actions()}
    {#if launcher.isAvailable}
      <button class="button primary" {...session.adminAttrs} onclick={addStore}> Add store </button>
    {/if}
  {/snippet}

  <div class="flex min-w-0 flex-col gap-4">
    <div class="panel overflow-x-auto">
      <table class="data-table stacked">
        <thead>
          <tr>
            <th>Store</th>
            <th>State</th>
            {#if upgrade}<th>Release</th>{/if}
            <th class="max-[999px]:hidden">Labels</th>
            <th class="num"> Ranges </th>
            <th class="min-[1000px]:min-w-28">Leaders</th>
            <th class="min-w-24">Disk</th>
            <th class="num max-[999px]:hidden"> Last heartbeat </th>
            <th><span class="sr-only">Actions</span></th>
          </tr>
        </thead>
        <tbody>
          {#each hosts as store (store.id)}
            {@const remaining = remainingWork(store)}
            {@const node = launcher.node(store.name)}
            {@const usage = diskUsage(store)}
            <tr
              data-store={store.name}
              class={selected?.id === store.id ? 'bg-accent-soft/50' : ''}
            >
              <td data-label="Store" class="font-medium"><StoreName id={store.id} /></td>
              <td data-label="State">
                <StatusBadge
                  state={store.state}
                  title={node
                    ? `process ${node.state}${node.pid ? `, pid ${node.pid}` : ''}`
                    : undefined}
                />
              </td>
              {#if upgrade}<td data-label="Release">{storeRelease(upgrade, store.name)}</td>{/if}
              <td class="text-sm text-fg-subtle max-[999px]:hidden">
                {Object.entries(store.labels)
                  .map(([k, v]) => `${k}=${v}`)
                  .join(' ') || '–'}
              </td>
              <td data-label="Ranges" class="num"><StoreRanges {store} /></td>
              <td data-label="Leaders">
                <div class="flex items-center gap-2">
                  <span class="num shrink-0 min-[600px]:min-w-7">{count(store.leaders)}</span>
                  <div class="flex-1 max-[999px]:hidden">
                    <ProgressBar
                      fraction={leaders > 0 ? store.leaders / leaders : 0}
                      color="fg-subtle"
                      label="Share of leaders"
                    />
                  </div>
                </div>
              </td>
              <td data-label="Disk">
                <div
                  class="flex items-center gap-2"
                  title={store.capacity
                    ? `${bytes(store.capacity.used)} used by this store; ` +
                      `${bytes(store.capacity.available)} of ` +
                      `${bytes(store.capacity.total)} free`
                    : ''}
                >
                  <ProgressBar
                    fraction={usage}
                    color={usage > 0.9 ? 'error' : usage > 0.8 ? 'warn' : 'accent'}
                    label="Disk usage"
                  />
                  <span class="w-11 shrink-0 text-right text-sm text-fg-subtle">
                    {store.capacity ? percent(usage) : '–'}
                  </span>
                </div>
              </td>
              <td
                class="num text-sm max-[999px]:hidden
                  {store.state === 'up' ? 'text-fg-subtle' : ''}"
              >
                {store.last_heartbeat_age_ms === null
                  ? 'unknown'
                  : store.last_heartbeat_age_ms < 2200
                    ? 'just now'
                    : `${duration(store.last_heartbeat_age_ms)} ago`}
              </td>
              <td>
                <div class="flex justify-end gap-1.5">
                  {#if node?.state === 'running'}
                    <button
                      class="button small"
                      {...session.adminAttrs}
                      onclick={() => stop(store.name, store)}
                    >
                      Stop
                    </button>
                  {:else if node}
                    <button
                      class="button small primary"
                      {...session.adminAttrs}
                      onclick={() => runAction(() => start(store.name))}
                    >
                      Start
                    </button>
                  {/if}
                  {#if store.state === 'draining' || store.state === 'decommissioning'}
                    <button
                      class="button small"
                      {...session.adminAttrs}
                      onclick={() => runAction(() => resume(store))}
                    >
                      Resume
                    </button>
                  {:else}
                    <button
                      class="button small"
                      {...session.adminAttrs}
                      onclick={() => drain(store)}
                    >
                      Drain
                    </button>
                  {/if}
                  {#if store.state !== 'decommissioning'}
                    <button
                      class="button small danger"
                      {...session.adminAttrs}
                      onclick={() => decommission(store)}
                    >
                      Decommission
                    </button>
                  {/if}
                </div>
              </td>
            </tr>
            {#if remaining !== null && store.drain}
              {@const total = Math.max(peakRemaining[store.id] ?? remaining, 1)}
              <tr>
                <td colspan={columns} class="bg-inset/50">
                  <div class="flex flex-wrap items-center gap-x-4 gap-y-1">
                    <span class="font-medium">
                      {store.state === 'decommissioning' ? 'Decommissioning' : 'Draining'}
                    </span>
                    <div class="w-48">
                      <ProgressBar fraction={1 - remaining / total} label="Progress" />
                    </div>
                    <span class="text-fg-muted">
                      {#if store.state === 'decommissioning'}
                        {plural(store.drain.ranges_left, 'replica')} and
                        {bytes(store.drain.bytes_left)} remaining
                      {:else if remaining > 0}
                        {plural(store.drain.leaders_left, 'leader')} remaining
                      {:else}
                        Drained: the store has no leaders and can be stopped.
                      {/if}
                    </span>
                    {#each store.drain.problems as problem (problem)}
                      <span class="text-warn">
                        {problem}
                      </span>
                    {/each}
                  </div>
                </td>
              </tr>
            {/if}
          {:else}
            <tr><td colspan={columns} class="text-fg-subtle">No stores have joined yet.</td></tr>
          {/each}
        </tbody>
      </table>
    </div>

    {#if selected}
      <div class="scroll-mt-16" {@attach revealOnPhone(route.itemId)}>
        <StoreDetail store={selected} />
      </div>
    {/if}

    {#if processes.length > 0}
      <section class="panel overflow-x-auto">
        <h2 class="px-4 pt-3 pb-1">Other launcher processes</h2>
        <table class="data-table stacked">
          <thead>
            <tr>
              <th>Name</th>
              <th>Role</th>
              <th>State</th>
              <th>Address</th>
              <th class="num">PID</th>
              <th>
                <span class="sr-only">Actions</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {#each processes as node (node.node_id)}
              <tr data-process={node.node_id}>
                <td data-label="Name" class="font-medium">{node.node_id}</td>
                <td data-label="Role" class="text-fg-muted">{node.role}</td>
                <td data-label="State">
                  <StatusBadge state={node.state === 'running' ? 'online' : node.state} />
                </td>
                <td data-label="Address" class="mono col-span-2 text-fg-muted">
                  {node.http.replace('http://', '')}
                </td>
                <td data-label="PID" class="num text-fg-subtle">{node.pid ?? '–'}</td>
                <td>
                  <div class="flex justify-end">
                    {#if node.state === 'running'}
                      <button
                        class="button small"
                        {...session.adminAttrs}
                        onclick={() => stop(node.node_id)}
                      >
                        Stop
                      </button>
                    {:else}
                      <button
                        class="button small primary"
                        {...session.adminAttrs}
                        onclick={() => runAction(() => start(node.node_id))}
                      >
                        Start
                      </button>
                    {/if}
                  </div>
                </td>
              </tr>
            {/each}
          </tbody>
        </table>
      </section>
    {:else if !launcher.isAvailable}
      <p class="text-fg-subtle">
        This cluster is not managed by <code>holdfast up</code>. Start and stop processes on their
        hosts.
      </p>
    {/if}
    {#if launcher.error}
      <p class="text-warn" role="alert">
        Launcher unreachable: {launcher.error}
      </p>
    {/if}
  </div>
</Page>
