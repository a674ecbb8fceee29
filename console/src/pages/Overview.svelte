<script lang="ts">
  import ProgressBar from '../components/ProgressBar.svelte';
  import BackupPanel from '../components/BackupPanel.svelte';
  import Chart from '../components/Chart.svelte';
  import EventList from '../components/EventList.svelte';
  import HealthPanel from '../components/HealthPanel.svelte';
  import SequencerPanel from '../components/SequencerPanel.svelte';
  import StatusBadge from '../components/StatusBadge.svelte';
  import StoreName from '../components/StoreName.svelte';
  import StoreRanges from '../components/StoreRanges.svelte';
  import TimeRangePicker from '../components/TimeRangePicker.svelte';
  import UpgradeNotice from '../components/UpgradeNotice.svelte';
  import KeySpaceBar from '../components/KeySpaceBar.svelte';
  import { EVENTS_POLL_MS, latestEvents } from '../lib/events';
  import { timeAgo, bytes, count, percent, plural, rate, seconds, humanize } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { Poll } from '../lib/poll.svelte';
  import { ChartData } from '../lib/timeline.svelte';
  import type { StatsSample } from '../lib/types';
  import { route } from '../lib/route.svelte';
  import { currentStores, hostNoun, storesUp } from '../lib/health';
  import { UPGRADE_POLL_MS, loadUpgrade } from '../lib/upgrade';

  const EVENTS_SHOWN = 5;

  const cluster = $derived(live.cluster!);
  const hosts = $derived(currentStores(live.stores));
  const noun = $derived(hostNoun(cluster, hosts) === 'server' ? 'Server' : 'Store');
  const isLost = $derived(live.connection === 'lost');
  const latest = $derived(isLost ? undefined : live.stats.at(-1));
  const health = $derived(live.health!);
  const upgrade = new Poll(loadUpgrade, UPGRADE_POLL_MS);
  const events = new Poll(() => latestEvents(EVENTS_SHOWN), EVENTS_POLL_MS);
  const charts = new ChartData();
  const latency = (operation: 'read' | 'write' | 'batch', quantile: 'p50' | 'p99') =>
    charts.samples.map((sample) => sample.latency[operation]?.[quantile] ?? null);
  /** Traffic is unknown, not zero, while no router reports. */
  const traffic = (select: (traffic: StatsSample['traffic']) => number) =>
    charts.samples.map((sample) => (sample.routers > 0 ? select(sample.traffic) : null));
  const capacity = $derived.by(() => {
    let [total, available, used] = [0, 0, 0];
    for (const { capacity } of hosts) {
      total += capacity?.total ?? 0;
      available += capacity?.available ?? 0;
      used += capacity?.used ?? 0;
    }
    return { total, available, used, usage: total > 0 ? 1 - available / total : 0 };
  });
  const dataBytes = $derived(live.ranges.reduce((sum, range) => sum + range.size_bytes, 0));
  const keys = $derived(live.ranges.reduce((sum, range) => sum + range.keys, 0));
  const up = $derived((isLost ? null : storesUp(live.stores)) ?? '–');
  const recent = $derived(live.operators.slice(0, 5));
</script>

<svelte:head>
  <title>{health.severity === 'ok' ? '' : `(${health.findings.length}) `}Overview · Holdfast</title>
</svelte:head>

<section class="pb-5" aria-live="polite">
  <HealthPanel {health}>
    {#if upgrade.value}
      <p class="mt-2 ml-auto shrink-0 text-sm text-fg-subtle">
        Cluster version {upgrade.value.cluster_version}
      </p>
    {/if}
  </HealthPanel>
  {#if upgrade.value && !isLost}<UpgradeNotice status={upgrade.value} />{/if}
</section>

<dl
  class="panel mb-4 grid grid-cols-2 gap-px overflow-hidden bg-line min-[600px]:grid-cols-3
    min-[1000px]:grid-cols-[2fr_2fr_3fr_2fr_2fr_2fr] [&>div]:bg-panel"
>
  <div class="px-4 py-3">
    <dt class="label">{noun}s up</dt>
    <dd class="text-xl font-semibold">
      {up}<span class="ml-1.5 text-base font-normal text-fg-subtle">of {hosts.length}</span>
    </dd>
  </div>
  <div class="px-4 py-3">
    <dt class="label">Ranges</dt>
    <dd class="text-xl font-semibold">
      {count(cluster.counts.ranges)}<span class="ml-1.5 text-base font-normal text-fg-subtle">
        {live.ranges.some((range) => range.rule) ? '' : `× ${cluster.replication_factor}`}
      </span>
    </dd>
  </div>
  <div class="px-4 py-3">
    <dt class="label">Approx. keys</dt>
    <dd class="text-xl font-semibold">
      {count(keys)}<span class="ml-1.5 inline-block text-base font-normal text-fg-subtle">
        {bytes(dataBytes)}
      </span>
    </dd>
  </div>
  <div class="px-4 py-3">
    <dt class="label">Reads/s</dt>
    <dd class="text-xl font-semibold">
      {latest?.routers ? rate(latest.traffic.reads + latest.traffic.scans) : '–'}
    </dd>
  </div>
  <div class="px-4 py-3">
    <dt class="label">Writes/s</dt>
    <dd class="text-xl font-semibold">{latest?.routers ? rate(latest.traffic.writes) : '–'}</dd>
  </div>
  <div class="px-4 py-3">
    <dt class="label">Disk capacity</dt>
    <dd class="text-xl font-semibold">
      {capacity.total > 0 ? percent(capacity.usage) : '–'}<span
        class="ml-1.5 text-base font-normal text-fg-subtle"
      >
        used
      </span>
    </dd>
  </div>
</dl>

<section class="panel mb-4" aria-label="Recent events">
  <div class="flex items-baseline justify-between px-4 pt-3 pb-1">
    <h2>Recent events</h2>
    <a class="link text-sm" href="/events">All events</a>
  </div>
  <EventList events={events.value} failure={events.failure} />
</section>

<div class="mb-2 flex items-center justify-end gap-4">
  {#if charts.history.failure}<p role="alert" class="text-error">{charts.history.failure}</p>{/if}
  <TimeRangePicker />
</div>
<div class="mb-4 grid grid-cols-1 gap-4 min-[1000px]:grid-cols-2">
  <div class="panel">
    <Chart
      name="Throughput"
      times={charts.times}
      formatValue={(v) => `${rate(v)}/s`}
      minAxisMax={10}
      lines={[
        {
          name: 'reads',
          color: 'series-0',
          values: traffic(({ reads, scans }) => reads + scans),
          filled: true,
        },
        {
          name: 'writes',
          color: 'series-2',
          values: traffic(({ writes }) => writes),
        },
        {
          name: 'failed',
          color: 'error',
          values: traffic(({ failed }) => failed),
          dashed: true,
        },
      ]}
    />
  </div>
  <div class="panel">
    <Chart
      name="Latency, p50 / p99"
      times={charts.times}
      formatValue={seconds}
      minAxisMax={0.001}
      lines={[
        { name: 'read', color: 'series-0', values: latency('read', 'p50') },
        { name: 'read p99', color: 'series-0', values: latency('read', 'p99'), dashed: true },
        { name: 'write', color: 'series-2', values: latency('write', 'p50') },
        { name: 'write p99', color: 'series-2', values: latency('write', 'p99'), dashed: true },
        { name: 'batch', color: 'series-3', values: latency('batch', 'p50') },
        { name: 'batch p99', color: 'series-3', values: latency('batch', 'p99'), dashed: true },
      ]}
    />
  </div>
</div>

<section class="panel mb-4 p-4">
  <div class="flex items-baseline justify-between pb-2.5">
    <h2>Key space</h2>
    <a class="link text-sm" href="/ranges">{plural(live.ranges.length, 'range')}</a>
  </div>
  <KeySpaceBar
    ranges={live.ranges}
    height={36}
    onSelect={(range) => route.navigate(`/ranges/${range.id}`)}
  />
</section>

<SequencerPanel />
<BackupPanel />

<div class="grid grid-cols-1 gap-4 min-[1000px]:grid-cols-[minmax(0,3fr)_minmax(0,2fr)]">
  <section class="panel overflow-x-auto">
    <div class="flex items-baseline justify-between px-4 pt-3 pb-1">
      <h2>{noun}s</h2>
      <a class="link text-sm" href="/stores">All {noun.toLowerCase()}s</a>
    </div>
    <table class="data-table">
      <thead>
        <tr>
          <th>{noun}</th>
          <th>State</th>
          <th class="num">Ranges</th>
          <th class="num">Leaders</th>
          <th class="min-[600px]:w-[30%]"> Disk </th>
        </tr>
      </thead>
      <tbody>
        {#each hosts as store (store.id)}
          {@const diskUsage =
            store.capacity && store.capacity.total > 0
              ? 1 - store.capacity.available / store.capacity.total
              : 0}
          <tr>
            <td class="font-medium"><StoreName id={store.id} /></td>
            <td><StatusBadge state={store.state} /></td>
            <td class="num"><StoreRanges {store} /></td>
            <td class="num">{count(store.leaders)}</td>
            <td>
              <div class="flex items-center gap-2">
                <div class="flex-1 max-[600px]:hidden">
                  <ProgressBar
                    fraction={diskUsage}
                    color={diskUsage > 0.9 ? 'error' : diskUsage > 0.8 ? 'warn' : 'accent'}
                    label="Disk usage of {store.name}"
                  />
                </div>
                <span class="shrink-0 text-right text-sm text-fg-subtle min-[600px]:w-10">
                  {store.capacity ? percent(diskUsage) : '–'}
                </span>
              </div>
            </td>
          </tr>
        {/each}
      </tbody>
    </table>
  </section>
  <section class="panel">
    <div class="flex items-baseline justify-between px-4 pt-3 pb-1">
      <h2>Recent operators</h2>
      <a class="link text-sm" href="/operators">All operators</a>
    </div>
    <ul class="divide-y divide-line">
      {#each recent as operator (operator.id)}
        <li class="flex flex-wrap items-baseline gap-x-3 px-4 py-1.5">
          <a href="/ranges/{operator.range_id}" class="min-w-0 flex-1 hover:underline">
            {humanize(operator.kind)}
            <span class="text-fg-subtle">range {operator.range_id}</span>
          </a>
          <span class="shrink-0 text-sm"><StatusBadge state={operator.state} /></span>
          <span class="w-16 shrink-0 text-right text-xs text-fg-subtle">
            {timeAgo(operator.ended_ms ?? operator.created_ms, live.now)}
          </span>
          <p class="w-full text-sm text-fg-subtle">{operator.why}</p>
        </li>
      {:else}
        <li class="px-4 py-3 text-fg-subtle">No operators yet.</li>
      {/each}
    </ul>
  </section>
</div>
