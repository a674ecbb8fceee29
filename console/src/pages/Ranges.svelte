<script lang="ts">
  import KeyLabel from '../components/KeyLabel.svelte';
  import Page from '../components/Page.svelte';
  import RangeDetail from '../components/RangeDetail.svelte';
  import VirtualList from '../components/VirtualList.svelte';
  import SequencerPanel from '../components/SequencerPanel.svelte';
  import StatusBadge from '../components/StatusBadge.svelte';
  import StoreName from '../components/StoreName.svelte';
  import KeySpaceBar from '../components/KeySpaceBar.svelte';
  import { storeColor } from '../lib/colors';
  import { bytes, count, plural, rate } from '../lib/format';
  import { parseKey } from '../lib/keys';
  import { live, type DecodedRange } from '../lib/live.svelte';
  import { revealOnPhone } from '../lib/reveal';
  import { route } from '../lib/route.svelte';

  let sizeBy = $state<'ranges' | 'bytes' | 'traffic'>('ranges');
  let searchText = $state(route.query.get('key') ?? '');
  let stateFilter = $state(route.query.get('state') === 'unhealthy' ? 'unhealthy' : 'all');
  let leaderFilter = $state('any');

  const selected = $derived(live.range(Number(route.itemId)));
  const match = $derived(
    searchText === ''
      ? undefined
      : /^#\d+$/.test(searchText)
        ? live.range(Number(searchText.slice(1)))
        : live.rangeAt(parseKey(searchText)),
  );
  const filtered = $derived(
    live.ranges.filter((range) => {
      if (stateFilter === 'unhealthy' && range.state === 'ok') return false;
      if (stateFilter === 'busy' && range.operator_id === null) return false;
      return leaderFilter === 'any' || range.leader_store === Number(leaderFilter);
    }),
  );
  const selectedIndex = $derived(
    filtered.findIndex((range) => range.id === (selected ?? match)?.id),
  );
  const unhealthy = $derived(live.ranges.filter((range) => range.state !== 'ok').length);
  const description = $derived(
    `The key space is split into ` +
      `${plural(live.ranges.length, 'independently replicated range')}. ` +
      (unhealthy === 0
        ? 'All are healthy.'
        : `${unhealthy} ${unhealthy === 1 ? 'is' : 'are'} unhealthy.`),
  );

  function selectRange(range: DecodedRange): void {
    route.replace(`/ranges/${range.id}`);
  }

  function onSearch(event: SubmitEvent): void {
    event.preventDefault();
    if (match) selectRange(match);
  }
</script>

<Page title="Ranges" {description}>
  {#if Number(route.itemId) === live.cluster?.sequencer?.range_id}
    <SequencerPanel />
  {/if}
  <section class="panel mb-4 p-4">
    <div class="flex flex-wrap items-center gap-2 pb-3">
      <form class="flex min-w-0 flex-1 basis-72 items-center gap-2" onsubmit={onSearch}>
        <input
          class="field mono flex-1"
          type="search"
          placeholder="Key or range ID (#12)"
          aria-label="Search ranges"
          bind:value={searchText}
          spellcheck="false"
          autocomplete="off"
        />
        <span class="shrink-0 text-sm text-fg-subtle min-[600px]:w-28">
          {searchText === '' ? '' : match ? `in range ${match.id}` : 'no match'}
        </span>
      </form>
      <label class="flex items-center gap-1.5 text-sm text-fg-subtle">
        Width
        <select class="field" bind:value={sizeBy}>
          <option value="ranges">Equal</option>
          <option value="bytes">By size</option>
          <option value="traffic"> By traffic </option>
        </select>
      </label>
    </div>
    <KeySpaceBar
      ranges={live.ranges}
      selected={(selected ?? match)?.id ?? null}
      height={52}
      {sizeBy}
      onSelect={selectRange}
    />
    <div class="flex flex-wrap gap-x-4 gap-y-1 pt-2.5 text-sm">
      {#each live.stores as store (store.id)}
        <span class="text-fg-muted">
          <StoreName id={store.id} link={false} />
          <span class="text-fg-subtle">({plural(store.leaders, 'leader')})</span>
        </span>
      {/each}
    </div>
  </section>

  <div
    class="grid grid-cols-1 items-start gap-4 {selected
      ? 'min-[1200px]:grid-cols-[minmax(0,1fr)_23rem]'
      : ''}"
  >
    {#if selected}
      <div class="scroll-mt-16 min-[1200px]:order-2" {@attach revealOnPhone(route.itemId)}>
        <RangeDetail range={selected} />
      </div>
    {/if}
    <section class="panel @container min-w-0">
      <div class="flex flex-wrap items-center gap-3 px-4 pt-3 pb-2">
        <h2>
          {filtered.length === live.ranges.length ? 'All ranges' : plural(filtered.length, 'range')}
        </h2>
        <div class="ml-auto flex min-w-0 gap-2">
          <select class="field" bind:value={stateFilter} aria-label="Filter by state">
            <option value="all">All states</option>
            <option value="unhealthy"> Unhealthy </option>
            <option value="busy">Operator running</option>
          </select>
          <select class="field" bind:value={leaderFilter} aria-label="Filter by leader">
            <option value="any">All leaders</option>
            {#each live.stores as store (store.id)}
              <option value={String(store.id)}>
                Leader: {store.name}
              </option>
            {/each}
          </select>
        </div>
      </div>
      <div role="table" aria-label="Ranges" aria-rowcount={filtered.length}>
        <div
          class="range-row border-b border-line pb-1 text-xs font-medium text-fg-subtle"
          role="row"
        >
          <span role="columnheader" class="num">ID</span>
          <span role="columnheader"> Start key </span>
          <span role="columnheader" class="narrow-hidden">Leader</span>
          <span role="columnheader" class="wide-only"> Replicas </span>
          <span role="columnheader" class="num narrow-hidden">Size</span>
          <span role="columnheader" class="num wide-only"> Keys </span>
          <span role="columnheader" class="num narrow-hidden">Reads/s</span>
          <span role="columnheader" class="num narrow-hidden"> Writes/s </span>
          <span role="columnheader">State</span>
        </div>
        <VirtualList
          items={filtered}
          key={(range) => range.id}
          height={520}
          selected={selectedIndex}
        >
          {#snippet row(range)}
            <a
              href="/ranges/{range.id}"
              role="row"
              class="range-row h-full items-center border-b border-line/70 hover:bg-inset
                {selected?.id === range.id
                ? 'bg-accent-soft'
                : match?.id === range.id
                  ? 'bg-warn-soft'
                  : ''}"
              data-range={range.id}
            >
              <span role="cell" class="num text-fg-subtle">{range.id}</span>
              <span role="cell" class="truncate"><KeyLabel bytes={range.startKey} /></span>
              <span role="cell" class="narrow-hidden truncate">
                <StoreName id={range.leader_store} link={false} />
              </span>
              <span role="cell" class="wide-only flex gap-1">
                {#each range.replicas as replica (replica.id)}
                  <span
                    class="size-2.5 rounded-[2px]
                      {replica.live === false ? 'opacity-30' : ''}
                      {replica.role === 'voter'
                      ? ''
                      : 'outline outline-1 outline-offset-1 outline-fg-subtle'}"
                    style:background="var(--{storeColor(replica.store_id)})"
                    title="{live.storeName(replica.store_id)}, {replica.role}"
                  ></span>
                {/each}
              </span>
              <span role="cell" class="num narrow-hidden">{bytes(range.size_bytes)}</span>
              <span role="cell" class="num wide-only">{count(range.keys)}</span>
              <span role="cell" class="num narrow-hidden">{rate(range.reads_per_second)}</span>
              <span role="cell" class="num narrow-hidden">{rate(range.writes_per_second)}</span>
              <span role="cell" class="truncate">
                <StatusBadge
                  state={range.operator_id !== null && range.state === 'ok'
                    ? 'running'
                    : range.state}
                  title={range.operator_id === null ? undefined : `operator ${range.operator_id}`}
                />
              </span>
            </a>
          {/snippet}
        </VirtualList>
        {#if filtered.length === 0}
          <p class="px-4 py-3 text-fg-subtle">No matching ranges.</p>
        {/if}
      </div>
    </section>
  </div>
</Page>

<style>
  .range-row {
    display: grid;
    grid-template-columns: 3.25rem minmax(6rem, 1fr) 7rem 5rem 5.5rem 5rem 4.25rem 4.25rem 7.5rem;
    column-gap: 0.75rem;
    padding-inline: 1rem;
  }
  @container (max-width: 60rem) {
    .range-row {
      grid-template-columns: 2.5rem minmax(6rem, 1fr) 5rem 4.25rem 3rem 3rem 7.5rem;
      column-gap: 0.625rem;
    }
    .range-row .wide-only {
      display: none;
    }
  }
  @container (max-width: 37rem) {
    .range-row {
      grid-template-columns: 2.5rem minmax(0, 1fr) 7.5rem;
    }
    .range-row .narrow-hidden {
      display: none;
    }
  }
</style>
