<script lang="ts">
  import { untrack } from 'svelte';
  import Page from '../components/Page.svelte';
  import TimeRangePicker from '../components/TimeRangePicker.svelte';
  import { get } from '../lib/api';
  import { bytes, timeOfDay, rate } from '../lib/format';
  import { timeTicks } from '../lib/axis';
  import { columnsByMinute, heatColor, toTimeMajor, intensity } from '../lib/heatmap';
  import { toBytes, formatKey } from '../lib/keys';
  import { live } from '../lib/live.svelte';
  import { Poll } from '../lib/poll.svelte';
  import { route } from '../lib/route.svelte';
  import { theme } from '../lib/theme.svelte';
  import { toQuery } from '../lib/time-range';
  import { timeline } from '../lib/timeline.svelte';
  import type { Heatmap } from '../lib/types';

  const METRICS = [
    ['reads', 'Reads'],
    ['writes', 'Writes'],
    ['read_bytes', 'Bytes read'],
    ['written_bytes', 'Bytes written'],
  ] as const;
  const REFRESH_MS = 10_000;
  const HEIGHT = 440;

  let metric = $state<(typeof METRICS)[number][0]>('writes');
  let canvas = $state<HTMLCanvasElement>();
  let width = $state(0);
  let hover = $state<{ t: number; b: number; x: number; y: number } | null>(null);

  const heat = new Poll(async () => {
    void [timeline.range, live.connection];
    const query = new URLSearchParams(toQuery(untrack(() => timeline.interval)));
    query.set('metric', metric);
    return toTimeMajor(await get<Heatmap>(`/v1/heatmap?${query}`));
  }, REFRESH_MS);
  const map = $derived(heat.value);
  const max = $derived(map ? Math.max(0, ...map.values.map((row) => Math.max(0, ...row))) : 0);
  const minutes = $derived(map ? columnsByMinute(map) : []);
  const start = $derived(map?.times[0] ?? 0);
  const span = $derived(minutes.length * 60);
  const labels = $derived.by(() => {
    const buckets = map?.buckets ?? [];
    const step = Math.max(1, Math.ceil(buckets.length / 14));
    return buckets.flatMap((bucket, i) =>
      i % step === 0
        ? [
            {
              offset: i / buckets.length,
              text: formatKey(toBytes(bucket.start, bucket.start_base64)) || '(min)',
            },
          ]
        : [],
    );
  });

  $effect(() => {
    if (canvas && map && width > 0) draw(canvas, map, max, theme.isDark);
  });

  function draw(canvas: HTMLCanvasElement, map: Heatmap, max: number, isDark: boolean): void {
    const [columns, rows] = [Math.max(1, minutes.length), Math.max(1, map.buckets.length)];
    // Draw one pixel per minute and bucket and let the browser scale the canvas.
    [canvas.width, canvas.height] = [columns, rows];
    const context = canvas.getContext('2d');
    if (!context) return;
    const image = context.createImageData(columns, rows);
    for (let t = 0; t < columns; t++) {
      for (let b = 0; b < rows; b++) {
        const value = map.values[minutes[t] ?? -1]?.[b] ?? 0;
        const [red, green, blue] = heatColor(intensity(value, max), isDark);
        image.data.set([red, green, blue, 255], (b * columns + t) * 4);
      }
    }
    context.putImageData(image, 0, 0);
  }

  function cellAt(event: MouseEvent): { t: number; b: number; x: number; y: number } | null {
    if (!map || !canvas) return null;
    const rect = canvas.getBoundingClientRect();
    const t =
      minutes[Math.floor(((event.clientX - rect.left) / rect.width) * minutes.length)] ?? -1;
    const b = Math.min(
      map.buckets.length - 1,
      Math.floor(((event.clientY - rect.top) / rect.height) * map.buckets.length),
    );
    return t >= 0 && b >= 0
      ? { t, b, x: event.clientX - rect.left, y: event.clientY - rect.top }
      : null;
  }

  function openRange(event: MouseEvent): void {
    const bucket = map?.buckets[cellAt(event)?.b ?? -1];
    const range = bucket && live.rangeAt(toBytes(bucket.start, bucket.start_base64));
    if (range) route.navigate(`/ranges/${range.id}`);
  }

  const formatLoad = (value: number): string =>
    metric.endsWith('bytes') ? `${bytes(value)}/s` : `${rate(value)}/s`;
  const bucketLabel = (b: number): string => {
    const bucket = map?.buckets[b];
    if (!bucket) return '';
    const [from, to] = [
      formatKey(toBytes(bucket.start, bucket.start_base64)),
      formatKey(toBytes(bucket.end, bucket.end_base64)),
    ];
    return `${from || '(min)'} … ${to || '(max)'}`;
  };
</script>

<Page
  title="Heat map"
  description="Load by key range over time. Click a cell to open its range."
  failure={heat.failure}
>
  {#snippet actions()}
    <select class="field" bind:value={metric} aria-label="Metric">
      {#each METRICS as [name, label] (name)}
        <option value={name}>{label}</option>
      {/each}
    </select>
    <TimeRangePicker />
  {/snippet}

  <section class="panel p-4">
    {#if !map}
      <p class="text-fg-subtle">Loading…</p>
    {:else if map.times.length === 0 || map.buckets.length === 0}
      <p class="text-fg-subtle">No data in this time range.</p>
    {:else}
      <div
        class="grid grid-cols-[5rem_minmax(0,1fr)] gap-x-2
          min-[600px]:grid-cols-[8.5rem_minmax(0,1fr)]"
      >
        <div class="relative" style:height="{HEIGHT}px" aria-hidden="true">
          {#each labels as label (label.offset)}
            <span
              class="mono absolute right-0 max-w-full truncate !text-xs text-fg-subtle"
              style:top="{label.offset * HEIGHT}px"
            >
              {label.text}
            </span>
          {/each}
        </div>
        <div class="relative" bind:clientWidth={width}>
          <canvas
            bind:this={canvas}
            class="block w-full cursor-pointer rounded-[4px] [image-rendering:pixelated]"
            style:height="{HEIGHT}px"
            onmousemove={(event) => (hover = cellAt(event))}
            onmouseleave={() => (hover = null)}
            onclick={openRange}
            aria-label="Heat map of {metric}, peak {formatLoad(max)}"
          ></canvas>
          {#if hover}
            <div
              class="pointer-events-none absolute z-20 w-60 max-w-full rounded-md border
                border-line-strong bg-panel p-2.5 text-sm shadow-[0_6px_20px_rgb(0_0_0/0.15)]"
              style:left="{Math.min(hover.x + 12, Math.max(0, width - 244))}px"
              style:top="{Math.min(hover.y + 12, HEIGHT - 76)}px"
            >
              <p class="font-semibold">{formatLoad(map.values[hover.t]?.[hover.b] ?? 0)}</p>
              <p class="mono truncate text-fg-muted">{bucketLabel(hover.b)}</p>
              <p class="text-fg-subtle">{timeOfDay((map.times[hover.t] ?? 0) * 1000)}</p>
            </div>
          {/if}
        </div>
        <span></span>
        <div class="relative h-6 text-xs text-fg-subtle">
          {#each timeTicks(start, start + span, width) as tick (tick)}
            {@const percent = ((tick - start) / span) * 100}
            <time class="absolute top-1.5" style:left="{percent}%" style:translate="-{percent}%">
              {timeOfDay(tick * 1000)}
            </time>
          {/each}
        </div>
        <div
          class="col-[1/-1] flex justify-center pt-1.5 text-xs text-fg-subtle min-[600px]:col-[2]"
        >
          <span class="flex items-center gap-2" title="Logarithmic scale">
            0
            <span class="flex overflow-hidden rounded-[2px]">
              {#each Array.from({ length: 24 }, (_, i) => i) as i (i)}
                <span
                  class="h-2 w-1.5 min-[600px]:w-2"
                  style:background="rgb({heatColor(i / 23, theme.isDark).join(' ')})"
                ></span>
              {/each}
            </span>
            {formatLoad(max)}
          </span>
        </div>
      </div>
    {/if}
  </section>
</Page>
