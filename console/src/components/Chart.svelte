<script lang="ts">
  import { untrack } from 'svelte';
  import uPlot from 'uplot';
  import { MIN_SPAN_SECONDS, timeTicks } from '../lib/axis';
  import { bytes, timeOfDay } from '../lib/format';
  import { themeColor, theme } from '../lib/theme.svelte';
  import { interval } from '../lib/time-range';
  import { timeline } from '../lib/timeline.svelte';

  export interface Series {
    name: string;
    /** Name of a theme color. */
    color: string;
    values: (number | null)[];
    /** A dashed series shares the legend entry of the preceding series if their colors match. */
    dashed?: boolean;
    filled?: boolean;
  }

  let {
    times,
    lines,
    formatValue,
    height = 150,
    minAxisMax = 1,
    name,
  }: {
    /** Milliseconds since the Unix epoch. */
    times: number[];
    lines: Series[];
    formatValue: (value: number) => string;
    height?: number;
    /** Lower bound for the top of the y-axis. */
    minAxisMax?: number;
    name: string;
  } = $props();

  let container = $state<HTMLDivElement>();
  let plot: uPlot | undefined;
  let cursorIndex = $state<number | null>(null);

  const data = $derived<uPlot.AlignedData>([
    times.map((ms) => ms / 1000),
    ...lines.map((line) => line.values),
  ]);
  const seriesKey = $derived(
    lines.map((line) => `${line.name}/${line.color}/${line.dashed}`).join(),
  );
  const legendIndex = $derived(cursorIndex ?? times.length - 1);
  const cursorTime = $derived(cursorIndex === null ? undefined : times[cursorIndex]);

  function legendValue(line: Series | undefined): string {
    const value = line?.values[legendIndex];
    return typeof value === 'number' ? formatValue(value) : '–';
  }

  $effect(() => {
    const target = container;
    void [seriesKey, theme.isDark];
    if (!target) return;
    const chart = untrack(() => new uPlot(options(target.clientWidth), data, target));
    plot = chart;
    const observer = new ResizeObserver(() => chart.setSize({ width: target.clientWidth, height }));
    observer.observe(target);
    return () => {
      observer.disconnect();
      chart.destroy();
      plot = undefined;
    };
  });

  $effect(() => {
    const latest = data;
    plot?.setData(latest);
  });

  function zoom(self: uPlot): void {
    const { left, width } = self.select;
    const selected = interval(self.posToVal(left, 'x'), self.posToVal(left + width, 'x'));
    self.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    if (selected) timeline.range = selected;
  }

  function options(width: number): uPlot.Options {
    const [textColor, gridColor] = [themeColor('fg-subtle'), themeColor('line')];
    const axis = {
      stroke: textColor,
      font: '10.5px Inter',
      ticks: { show: false },
      grid: { stroke: gridColor, width: 1 },
    };
    return {
      width,
      height,
      padding: [10, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { size: 5 }, drag: { x: true, setScale: false, dist: 8 } },
      hooks: { setCursor: [(self) => (cursorIndex = self.cursor.idx ?? null)], setSelect: [zoom] },
      scales: {
        x: {
          time: true,
          range: (self) => {
            if (timeline.interval) return [timeline.interval.from, timeline.interval.to];
            const last = self.data[0][self.data[0].length - 1] ?? Date.now() / 1000;
            return [Math.min(self.data[0][0] ?? last, last - MIN_SPAN_SECONDS), last];
          },
        },
        y: { range: (_self, _low, high) => [0, Math.max(high * 1.12, minAxisMax)] },
      },
      axes: [
        {
          ...axis,
          size: 22,
          gap: 4,
          grid: { show: false },
          splits: (self, _axis, from, to) => timeTicks(from, to, self.width - 80),
          values: (_self, splits) => splits.map((s) => timeOfDay(s * 1000)),
        },
        {
          ...axis,
          size: 58,
          gap: 6,
          space: 34,
          ...(formatValue === bytes && { incrs: Array.from({ length: 50 }, (_, i) => 2 ** i) }),
          values: (_self, splits) => splits.map((v) => formatValue(v)),
        },
      ],
      series: [
        {},
        ...lines.map((line) => ({
          label: line.name,
          stroke: themeColor(line.color),
          width: 1.5,
          points: { show: false },
          ...(line.dashed && { dash: [4, 3] }),
          ...(line.filled && { fill: `${themeColor(line.color)}1c` }),
        })),
      ],
    };
  }
</script>

<figure class="min-w-0">
  <figcaption class="flex flex-wrap items-baseline gap-x-3 gap-y-0.5 px-4 pt-3">
    <span class="flex w-full items-baseline justify-between">
      <span class="font-semibold">{name}</span>
      <span class="text-xs text-fg-subtle">
        {#if times.length === 0}
          No samples in this time range
        {:else if cursorTime !== undefined}
          {timeOfDay(cursorTime)}
        {/if}
      </span>
    </span>
    {#each lines as line, i (i)}
      {#if !(line.dashed && lines[i - 1]?.color === line.color)}
        <span class="flex items-baseline gap-1 text-xs text-fg-muted">
          <svg viewBox="0 0 12 4" class="w-3 self-center" aria-hidden="true">
            <path
              d="M0 2h12"
              stroke="var(--{line.color})"
              stroke-width="3"
              stroke-dasharray={line.dashed ? '3 2' : undefined}
            />
          </svg>
          {line.name}
          <b class="font-semibold text-fg">{legendValue(line)}</b>
          {#if lines[i + 1]?.dashed && lines[i + 1]?.color === line.color}
            <span class="text-fg-subtle">
              / {legendValue(lines[i + 1])}
            </span>
          {/if}
        </span>
      {/if}
    {/each}
  </figcaption>
  <div
    bind:this={container}
    class="mx-2 mb-1"
    style:height="{height}px"
    role="img"
    aria-label="{name}: {lines.map((line) => `${line.name} ${legendValue(line)}`).join(', ')}"
  ></div>
</figure>
