<script lang="ts">
  import Chart, { type Series } from '../components/Chart.svelte';
  import Page from '../components/Page.svelte';
  import TimeRangePicker from '../components/TimeRangePicker.svelte';
  import { seriesColor, storeColor } from '../lib/colors';
  import { bytes, percent } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { ChartData } from '../lib/timeline.svelte';
  import type { ProcessUsage } from '../lib/types';

  const ROLES = [
    ['server', 'Server'],
    ['store', 'Store'],
    ['router', 'Router'],
    ['placement', 'Placement driver'],
  ] as const;

  const charts = new ChartData();
  const roles = $derived(
    ROLES.filter(([role]) =>
      charts.samples.some(({ processes }) => processes.some((it) => it.role === role)),
    ),
  );

  /** Returns a series for each process in the time range, including those that have stopped. */
  function series(role: ProcessUsage['role'], field: 'cpu_cores' | 'memory_bytes'): Series[] {
    const byId = new Map<ProcessUsage['id'], Series['values']>();
    charts.samples.forEach(({ processes }, i) => {
      for (const process of processes.filter((process) => process.role === role)) {
        const values: Series['values'] = byId.get(process.id) ?? charts.times.map(() => null);
        values[i] = process[field];
        byId.set(process.id, values);
      }
    });
    return [...byId].map(([id, values], i) => {
      const name = typeof id === 'number' ? live.storeName(id) : id;
      const store = live.stores.find((store) => store.name === name);
      return { name, color: store ? storeColor(store.id) : seriesColor(i), values };
    });
  }
</script>

<Page
  title="Processes"
  description="CPU usage and resident memory of each process. 100% is one core."
  failure={charts.history.failure}
>
  {#snippet actions()}<TimeRangePicker />{/snippet}
  <div class="grid grid-cols-1 gap-4 min-[1000px]:grid-cols-2">
    {#each roles as [role, title] (role)}
      <div class="panel min-w-0">
        <Chart
          name="{title} CPU"
          times={charts.times}
          formatValue={percent}
          minAxisMax={0.1}
          lines={series(role, 'cpu_cores')}
        />
      </div>
      <div class="panel min-w-0">
        <Chart
          name="{title} memory"
          times={charts.times}
          formatValue={bytes}
          lines={series(role, 'memory_bytes')}
        />
      </div>
    {:else}
      <p class="text-fg-subtle">No samples in this time range.</p>
    {/each}
  </div>
</Page>
