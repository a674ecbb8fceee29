<script lang="ts">
  import { untrack } from 'svelte';
  import Page from '../parts/Page.svelte';
  import { get, Problem, type Document } from '../lib/api';
  import { bytes, clock, duration, rate } from '../lib/format';
  import { heatColour, upright, warmth, type HeatMap } from '../lib/heat';
  import { bytesOf, show } from '../lib/keys';
  import { live } from '../lib/live.svelte';
  import { place } from '../lib/place.svelte';
  import { theme } from '../lib/theme.svelte';

  const METRICS = [['reads', 'Reads'], ['writes', 'Writes'], ['read_bytes', 'Bytes read'], ['written_bytes', 'Bytes written']] as const;
  const SPANS = [[600, '10 min'], [3_600, '1 h'], [21_600, '6 h'], [86_400, '24 h']] as const;
  /** How old what is shown may be, milliseconds. */
  const FRESH_MS = 10_000;
  const HEIGHT = 440;

  let metric = $state<(typeof METRICS)[number][0]>('writes');
  let span = $state(3_600);
  let map = $state.raw<HeatMap | null>(null);
  let problem = $state.raw<Document | null>(null);
  let canvas = $state<HTMLCanvasElement>();
  let width = $state(0);
  let hover = $state<{ t: number; b: number; x: number; y: number } | null>(null);
  let asked = 0;
  let turn = 0;

  const most = $derived(map ? Math.max(0, ...map.values.map((row) => Math.max(0, ...row))) : 0);
  const labels = $derived.by(() => {
    const buckets = map?.buckets ?? [];
    const step = Math.max(1, Math.ceil(buckets.length / 14));
    return buckets.flatMap((bucket, i) => (i % step === 0 ? [{ at: i / buckets.length, text: show(bytesOf(bucket.start, bucket.start_base64)) || 'first key' }] : []));
  });

  // What it is asked for anew by: another question at once, the passing of time with the stream.
  $effect(() => {
    void [metric, span];
    untrack(() => void load());
  });
  $effect(() => {
    void live.figures;
    untrack(() => {
      if (Date.now() - asked > FRESH_MS && live.line === 'open') void load();
    });
  });

  async function load(): Promise<void> {
    asked = Date.now();
    const mine = ++turn;
    const to = Math.floor(asked / 1000);
    try {
      const got = await get<HeatMap>(`/v1/heatmap?metric=${metric}&from=${to - span}&to=${to}`);
      if (mine === turn) [map, problem] = [upright(got), null];
    } catch (error) {
      if (mine === turn && error instanceof Problem) problem = error.document;
    }
  }

  $effect(() => {
    if (canvas && map && width > 0) draw(canvas, map, most, theme.isDark);
  });

  function draw(canvas: HTMLCanvasElement, map: HeatMap, most: number, isDark: boolean): void {
    const [columns, rows] = [Math.max(1, map.times.length), Math.max(1, map.buckets.length)];
    // A pixel for each value; the browser enlarges them.
    [canvas.width, canvas.height] = [columns, rows];
    const context = canvas.getContext('2d');
    if (!context) return;
    const image = context.createImageData(columns, rows);
    for (let t = 0; t < columns; t++) {
      for (let b = 0; b < rows; b++) {
        const [red, green, blue] = heatColour(warmth(map.values[t]?.[b] ?? 0, most), isDark);
        image.data.set([red, green, blue, 255], (b * columns + t) * 4);
      }
    }
    context.putImageData(image, 0, 0);
  }

  function cell(event: MouseEvent): { t: number; b: number; x: number; y: number } | null {
    if (!map || !canvas) return null;
    const box = canvas.getBoundingClientRect();
    const t = Math.min(map.times.length - 1, Math.floor(((event.clientX - box.left) / box.width) * map.times.length));
    const b = Math.min(map.buckets.length - 1, Math.floor(((event.clientY - box.top) / box.height) * map.buckets.length));
    return t >= 0 && b >= 0 ? { t, b, x: event.clientX - box.left, y: event.clientY - box.top } : null;
  }

  function follow(event: MouseEvent): void {
    const bucket = map?.buckets[cell(event)?.b ?? -1];
    const range = bucket && live.rangeAt(bytesOf(bucket.start, bucket.start_base64));
    if (range) place.go(`/ranges/${range.id}`);
  }

  const shown = (value: number): string => (metric.endsWith('bytes') ? `${bytes(value)}/s` : `${rate(value)}/s`);
  const nameOf = (b: number): string => {
    const bucket = map?.buckets[b];
    if (!bucket) return '';
    const [from, to] = [show(bytesOf(bucket.start, bucket.start_base64)), show(bytesOf(bucket.end, bucket.end_base64))];
    return `${from || 'first key'} … ${to || 'last'}`;
  };
</script>

<Page title="Heat map" lede="Where in the key space the load is, and when. A click leads to the range.">
  {#snippet actions()}
    <select class="field" bind:value={metric} aria-label="What">{#each METRICS as [name, label] (name)}<option value={name}>{label}</option>{/each}</select>
    <select class="field" bind:value={span} aria-label="How far back">{#each SPANS as [seconds, label] (seconds)}<option value={seconds}>the last {label}</option>{/each}</select>
  {/snippet}

  <section class="panel p-4">
    {#if problem && !map}
      <p class="font-semibold">{problem.title}</p>
      <p class="text-ink-2">{problem.detail} <a class="link" href="/ranges">To the ranges</a></p>
    {:else if !map}
      <p class="text-ink-3">Asking …</p>
    {:else if map.times.length === 0 || map.buckets.length === 0}
      <p class="text-ink-3">Nothing was noted in the last {duration(span * 1000)}.</p>
    {:else}
      {#if problem}<p class="pb-2 text-warn">{problem.detail}</p>{/if}
      <div class="grid grid-cols-[8.5rem_minmax(0,1fr)] gap-x-2">
        <div class="relative" style:height="{HEIGHT}px" aria-hidden="true">
          {#each labels as label (label.at)}<span class="mono absolute right-0 max-w-full truncate !text-xs text-ink-3" style:top="{label.at * HEIGHT}px">{label.text}</span>{/each}
        </div>
        <div class="relative" bind:clientWidth={width}>
          <canvas
            bind:this={canvas}
            class="block w-full cursor-pointer rounded-[4px] [image-rendering:pixelated]"
            style:height="{HEIGHT}px"
            onmousemove={(event) => (hover = cell(event))}
            onmouseleave={() => (hover = null)}
            onclick={follow}
            aria-label="Heat map of {metric}: at most {shown(most)} in one place"
          ></canvas>
          {#if hover}
            <div
              class="pointer-events-none absolute z-20 w-60 rounded-md border border-line-strong bg-panel p-2.5 text-sm shadow-[0_6px_20px_rgb(0_0_0/0.15)]"
              style:left="{Math.min(hover.x + 12, Math.max(0, width - 244))}px"
              style:top="{Math.min(hover.y + 12, HEIGHT - 76)}px"
            >
              <p class="font-semibold">{shown(map.values[hover.t]?.[hover.b] ?? 0)}</p>
              <p class="mono truncate text-ink-2">{nameOf(hover.b)}</p>
              <p class="text-ink-3">{clock((map.times[hover.t] ?? 0) * 1000)}</p>
            </div>
          {/if}
        </div>
        <span></span>
        <div class="flex justify-between pt-1.5 text-xs text-ink-3">
          <span>{clock((map.times[0] ?? 0) * 1000)}</span>
          <span class="flex items-center gap-2" title="Logarithmic">0
            <span class="flex overflow-hidden rounded-[2px]">{#each Array.from({ length: 24 }, (_, i) => i) as i (i)}<span class="h-2 w-2" style:background="rgb({heatColour(i / 23, theme.isDark).join(' ')})"></span>{/each}</span>
            {shown(most)}</span>
          <span>{clock((map.times.at(-1) ?? 0) * 1000)}</span>
        </div>
      </div>
    {/if}
  </section>
</Page>
