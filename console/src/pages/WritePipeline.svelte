<script lang="ts">
  import Chart from '../components/Chart.svelte';
  import Page from '../components/Page.svelte';
  import StoreName from '../components/StoreName.svelte';
  import TimeRangePicker from '../components/TimeRangePicker.svelte';
  import { storeColor } from '../lib/colors';
  import { percent, rate, seconds } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { ChartData } from '../lib/timeline.svelte';

  /** Stages of a write on the leader's store, in order. */
  const STAGES: { name: string; title: string; description: string }[] = [
    {
      name: 'propose_wait',
      title: 'Propose wait',
      description: 'Queued in the range until proposed. Includes stage 2.',
    },
    {
      name: 'sequencer',
      title: 'Revision allocation',
      description: 'A batched round trip to the sequencer.',
    },
    {
      name: 'log_append',
      title: 'Log append',
      description: 'Until durable in the local Raft log. Includes stage 4.',
    },
    {
      name: 'fsync',
      title: 'WAL fsync',
      description: 'One fsync for all concurrent appends (group commit).',
    },
    {
      name: 'follower_ack',
      title: 'Follower ack',
      description: 'From sending entries until a follower has synced them.',
    },
    {
      name: 'log_commit',
      title: 'Commit',
      description: 'From proposal until a quorum has it. Spans stages 3 to 5.',
    },
    {
      name: 'apply_wait',
      title: 'Apply wait',
      description: 'Waiting for earlier entries to be applied.',
    },
    { name: 'apply', title: 'Apply', description: 'Evaluated and written to the storage engine.' },
  ];

  /** Covers a minute, so that a brief idle period does not empty the page. */
  const recent = $derived(live.stats.at(-1)?.last_minute);
  const stages = $derived(
    STAGES.map((stage) => ({ ...stage, summary: recent?.stages[stage.name] })),
  );
  const total = $derived(recent?.stages.write);
  const measured = $derived(stages.filter((stage) => stage.summary));
  const maxP99 = $derived(
    Math.max(...measured.map((stage) => stage.summary?.p99 ?? 0), total?.p99 ?? 0, 1e-6),
  );
  const perStore = $derived(
    live.stores.map((store) => {
      const stats = recent?.stores.find((entry) => entry.id === store.id);
      return {
        store,
        writes: stats?.writes,
        write: stats?.stages.write,
        fsync: stats?.stages.fsync,
        wait: stats?.stages.propose_wait,
        ack: stats?.stages.follower_ack,
      };
    }),
  );
  const slowest = $derived.by(() => {
    const candidates = perStore
      .filter((entry) => (entry.fsync?.count ?? 0) >= 5)
      .map((entry) => ({ id: entry.store.id, p99: entry.fsync?.p99 ?? 0 }));
    if (candidates.length < 2) return null;
    const sorted = [...candidates].sort((a, b) => b.p99 - a.p99);
    const [worst, median] = [sorted[0], sorted[Math.floor(sorted.length / 2)]];
    return worst && median && worst.p99 > 2.5 * median.p99 && worst.p99 > 0.005 ? worst : null;
  });
  const charts = new ChartData();
</script>

<Page
  title="Write pipeline"
  description="Write latency by stage over the last minute, from arrival at the leader to apply."
  failure={charts.history.failure}
>
  <section class="panel mb-4 p-4">
    <div class="flex flex-wrap items-baseline gap-x-6 gap-y-1 pb-4">
      <h2>
        {total
          ? `Write latency: p50 ${seconds(total.p50)}, p99 ${seconds(total.p99)}`
          : 'No writes in the last minute'}
      </h2>
      {#if typeof recent?.cross_zone_share === 'number'}
        <p
          class="text-fg-subtle"
          title="Their leaders are outside the sequencer's zone, which adds a round trip. A store
            without a zone label counts as a zone of its own."
        >
          {percent(recent.cross_zone_share)} of entries cross a zone for their revision
        </p>
      {/if}
      {#if slowest}
        <p class="text-warn">
          <StoreName id={slowest.id} /> is slow: fsync p99 is {seconds(slowest.p99)}, well above the
          other stores.
        </p>
      {/if}
      <p class="ml-auto flex gap-4 text-sm text-fg-subtle">
        <span class="flex items-center gap-1.5">
          <span class="h-2.5 w-3 rounded-[2px] bg-accent"></span>p50
        </span>
        <span class="flex items-center gap-1.5">
          <span class="h-2.5 w-3 rounded-[2px] bg-accent opacity-35"></span>p99
        </span>
      </p>
    </div>
    <ol class="flex flex-col gap-2.5">
      {#each stages as stage, i (stage.name)}
        <li
          class="grid grid-cols-[1.25rem_minmax(0,1fr)_7.5rem] items-center gap-x-3 gap-y-1
            min-[600px]:grid-cols-[1.25rem_minmax(9rem,20rem)_minmax(4rem,1fr)_8.5rem]
            {stage.summary ? '' : 'opacity-55'}"
        >
          <span class="text-right text-sm text-fg-subtle">{i + 1}</span>
          <div class="min-w-0 max-[600px]:col-span-2">
            <p class="truncate font-medium">{stage.title}</p>
            <p class="text-xs text-fg-subtle">
              {stage.description}
            </p>
          </div>
          <div
            class="relative h-5 rounded-[3px] bg-inset max-[600px]:col-start-2"
            aria-hidden="true"
          >
            {#if stage.summary}
              <div
                class="absolute inset-y-0 left-0 rounded-[3px] bg-accent opacity-35"
                style:width="{(stage.summary.p99 / maxP99) * 100}%"
              ></div>
              <div
                class="absolute inset-y-0 left-0 rounded-[3px] bg-accent"
                style:width="{(stage.summary.p50 / maxP99) * 100}%"
              ></div>
            {/if}
          </div>
          <p class="num text-sm">
            {#if stage.summary}{seconds(stage.summary.p50)}
              <span class="text-fg-subtle">/ {seconds(stage.summary.p99)}</span>
            {:else}
              <span class="text-fg-subtle"> no data </span>
            {/if}
          </p>
        </li>
      {/each}
    </ol>
  </section>

  <div class="mb-2 flex justify-end"><TimeRangePicker /></div>
  <div class="mb-4 grid grid-cols-1 gap-4 min-[1000px]:grid-cols-2">
    <div class="panel">
      <Chart
        name="fsync p99 by store"
        times={charts.times}
        formatValue={seconds}
        minAxisMax={0.001}
        lines={live.stores.map((store) => ({
          name: store.name,
          color: storeColor(store.id),
          values: charts.samples.map(
            (sample) =>
              sample.stores.find((entry) => entry.id === store.id)?.stages.fsync?.p99 ?? null,
          ),
        }))}
      />
    </div>
    <div class="panel">
      <Chart
        name="Write p99 by leader store"
        times={charts.times}
        formatValue={seconds}
        minAxisMax={0.001}
        lines={live.stores.map((store) => ({
          name: store.name,
          color: storeColor(store.id),
          values: charts.samples.map(
            (sample) =>
              sample.stores.find((entry) => entry.id === store.id)?.stages.write?.p99 ?? null,
          ),
        }))}
      />
    </div>
  </div>

  <section class="panel overflow-x-auto">
    <table class="data-table whitespace-nowrap">
      <thead>
        <tr>
          <th>Store</th>
          <th class="num">Leader writes/s, 1 min</th>
          <th class="num">Write p50</th>
          <th class="num"> Write p99 </th>
          <th class="num">Propose wait p99</th>
          <th class="num">fsync p50</th>
          <th class="num"> fsync p99 </th>
          <th class="num">Follower ack p99</th>
        </tr>
      </thead>
      <tbody>
        {#each perStore as entry (entry.store.id)}
          <tr class={slowest?.id === entry.store.id ? 'bg-warn-soft' : ''}>
            <td class="font-medium"><StoreName id={entry.store.id} /></td>
            <td class="num">{entry.writes === undefined ? '–' : rate(entry.writes)}</td>
            <td class="num">{seconds(entry.write?.p50)}</td>
            <td class="num">{seconds(entry.write?.p99)}</td>
            <td class="num">{seconds(entry.wait?.p99)}</td>
            <td class="num">{seconds(entry.fsync?.p50)}</td>
            <td class="num">{seconds(entry.fsync?.p99)}</td>
            <td class="num">{seconds(entry.ack?.p99)}</td>
          </tr>
        {/each}
      </tbody>
    </table>
  </section>
</Page>
