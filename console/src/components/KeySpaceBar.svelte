<script lang="ts">
  import { bytes, plural, rate, humanize } from '../lib/format';
  import { live, type DecodedRange } from '../lib/live.svelte';
  import { formatKey } from '../lib/keys';
  import { storeColor } from '../lib/colors';
  import { themeColor, theme } from '../lib/theme.svelte';

  // The key space as a zoomable bar, with each range colored by its leader's store.
  let {
    ranges,
    selected = null,
    height = 44,
    sizeBy = 'ranges',
    onSelect,
  }: {
    ranges: DecodedRange[];
    selected?: number | null;
    height?: number;
    sizeBy?: 'ranges' | 'bytes' | 'traffic';
    onSelect: (range: DecodedRange) => void;
  } = $props();

  let canvas = $state<HTMLCanvasElement>();
  let width = $state(0);
  let view = $state<[number, number]>([0, 1]);
  let hover = $state<{ range: DecodedRange; x: number } | null>(null);
  let drag: { x: number; view: [number, number]; moved: boolean } | null = null;

  /** Start of each range as a fraction of the full width, followed by the end of the last range. */
  const edges = $derived.by(() => {
    const minFraction = 0.15 / Math.max(1, ranges.length);
    const weights = ranges.map((range) =>
      sizeBy === 'ranges'
        ? 1
        : sizeBy === 'bytes'
          ? range.size_bytes
          : range.reads_per_second + range.writes_per_second,
    );
    const total = weights.reduce((sum, weight) => sum + weight, 0) || 1;
    const paddedTotal = total + minFraction * total * ranges.length;
    const edges = new Float64Array(ranges.length + 1);
    weights.forEach(
      (weight, i) =>
        (edges[i + 1] = (edges[i] ?? 0) + (weight + minFraction * total) / paddedTotal),
    );
    if (ranges.length > 0 && weights.every((weight) => weight === 0))
      edges.forEach((_, i) => (edges[i] = i / ranges.length));
    return edges;
  });

  $effect(() => {
    if (canvas && width > 0) draw(canvas, ranges, edges, selected, view, theme.isDark);
  });

  function draw(
    canvas: HTMLCanvasElement,
    ranges: DecodedRange[],
    edges: Float64Array,
    selected: number | null,
    view: [number, number],
    _dark: boolean,
  ): void {
    const scale = devicePixelRatio || 1;
    [canvas.width, canvas.height] = [Math.round(width * scale), Math.round(height * scale)];
    const context = canvas.getContext('2d');
    if (!context) return;
    context.scale(scale, scale);
    context.clearRect(0, 0, width, height);
    const [errorColor, warnColor, textColor, panelColor] = [
      themeColor('error'),
      themeColor('warn'),
      themeColor('fg'),
      themeColor('panel'),
    ];
    const x = (fraction: number): number => ((fraction - view[0]) / (view[1] - view[0])) * width;
    const storeColors = new Map(
      live.stores.map((store) => [store.id, themeColor(storeColor(store.id))]),
    );
    ranges.forEach((range, i) => {
      const [left, right] = [x(edges[i] ?? 0), x(edges[i + 1] ?? 1)];
      if (right < 0 || left > width) return;
      const gap = right - left > 4 ? 1 : 0;
      context.fillStyle =
        range.leader_store === null
          ? errorColor
          : (storeColors.get(range.leader_store) ?? textColor);
      context.globalAlpha = range.operator_id === null ? 0.85 : 0.5;
      context.fillRect(left, 0, Math.max(right - left - gap, 0.7), height);
      context.globalAlpha = 1;
      if (range.state !== 'ok') {
        context.fillStyle = range.state === 'no_leader' ? errorColor : warnColor;
        context.fillRect(left, height - 6, Math.max(right - left - gap, 1.5), 6);
        context.fillStyle = panelColor;
        context.fillRect(left, height - 7, Math.max(right - left - gap, 1.5), 1);
      }
      if (range.id === selected) {
        context.strokeStyle = textColor;
        context.lineWidth = 2;
        context.strokeRect(left + 0.5, 1, Math.max(right - left - gap - 1, 2), height - 2);
      }
    });
  }

  function fractionAt(event: { clientX: number }): number {
    const rect = canvas?.getBoundingClientRect();
    return rect ? view[0] + ((event.clientX - rect.left) / rect.width) * (view[1] - view[0]) : 0;
  }

  function rangeAt(fraction: number): DecodedRange | undefined {
    let [low, high] = [0, ranges.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if ((edges[middle + 1] ?? 1) <= fraction) low = middle + 1;
      else high = middle;
    }
    return ranges[low];
  }

  function zoom(center: number, factor: number): void {
    const size = Math.min(
      1,
      Math.max(4 / Math.max(4, ranges.length), (view[1] - view[0]) * factor),
    );
    const fraction = (center - view[0]) / (view[1] - view[0]);
    const from = Math.min(1 - size, Math.max(0, center - fraction * size));
    view = [from, from + size];
  }

  function onwheel(event: WheelEvent): void {
    if (ranges.length < 8 || !(event.ctrlKey || event.metaKey || event.shiftKey)) return;
    event.preventDefault();
    zoom(fractionAt(event), (event.deltaY || event.deltaX) > 0 ? 1.3 : 1 / 1.3);
  }

  function onpointerdown(event: PointerEvent): void {
    drag = { x: event.clientX, view, moved: false };
    canvas?.setPointerCapture(event.pointerId);
  }

  function onpointermove(event: PointerEvent): void {
    if (drag) {
      const delta = ((drag.x - event.clientX) / width) * (drag.view[1] - drag.view[0]);
      if (Math.abs(drag.x - event.clientX) > 3) drag.moved = true;
      const size = drag.view[1] - drag.view[0];
      const from = Math.min(1 - size, Math.max(0, drag.view[0] + delta));
      if (drag.moved) view = [from, from + size];
    }
    const range = rangeAt(fractionAt(event));
    hover = range ? { range, x: event.offsetX } : null;
  }

  function onpointerup(event: PointerEvent): void {
    const wasDragged = drag?.moved ?? true;
    drag = null;
    const range = rangeAt(fractionAt(event));
    if (!wasDragged && range) onSelect(range);
  }

  function onkeydown(event: KeyboardEvent): void {
    const delta = {
      ArrowRight: 1,
      ArrowLeft: -1,
      PageDown: 20,
      PageUp: -20,
      Home: -Infinity,
      End: Infinity,
    }[event.key];
    if (event.key === '+' || event.key === '-')
      zoom((view[0] + view[1]) / 2, event.key === '+' ? 0.7 : 1.4);
    if (delta === undefined) return;
    event.preventDefault();
    const currentIndex = ranges.findIndex((range) => range.id === selected);
    const next = ranges[Math.min(ranges.length - 1, Math.max(0, currentIndex + delta))];
    if (next) onSelect(next);
  }
</script>

<div class="relative" bind:clientWidth={width}>
  <div
    class="rounded-[4px]"
    role="slider"
    tabindex="0"
    aria-label="Key space: {plural(
      ranges.length,
      'range',
    )}. Use the arrow keys to select, plus and minus to zoom."
    aria-valuemin={0}
    aria-valuemax={Math.max(0, ranges.length - 1)}
    aria-valuenow={Math.max(
      0,
      ranges.findIndex((range) => range.id === selected),
    )}
    aria-valuetext={selected === null ? 'no range selected' : `range ${selected}`}
    {onkeydown}
  >
    <canvas
      bind:this={canvas}
      class="block w-full cursor-pointer rounded-[4px]"
      style:height="{height}px"
      {onwheel}
      {onpointerdown}
      {onpointermove}
      {onpointerup}
      onpointerleave={() => (hover = null)}
    ></canvas>
  </div>
  {#if hover}
    <div
      class="pointer-events-none absolute top-full z-20 mt-1.5 w-64 rounded-md border
        border-line-strong bg-panel p-2.5 text-sm shadow-[0_6px_20px_rgb(0_0_0/0.15)]"
      style:left="{Math.min(Math.max(0, hover.x - 60), Math.max(0, width - 256))}px"
    >
      <p class="font-semibold">Range {hover.range.id}</p>
      <p class="mono truncate text-fg-muted">
        {hover.range.startKey.length ? formatKey(hover.range.startKey) : '(min)'} … {hover.range
          .endKey.length
          ? formatKey(hover.range.endKey)
          : '(max)'}
      </p>
      <p class="text-fg-muted">
        Leader: {live.storeName(hover.range.leader_store)}{hover.range.state === 'ok'
          ? ''
          : ` · ${humanize(hover.range.state)}`}
      </p>
      <p class="text-fg-subtle">
        {bytes(hover.range.size_bytes)} · {rate(hover.range.reads_per_second)} reads/s · {rate(
          hover.range.writes_per_second,
        )} writes/s
      </p>
    </div>
  {/if}
  {#if view[1] - view[0] < 1}
    <button class="button small absolute top-1.5 right-1.5" onclick={() => (view = [0, 1])}>
      Reset zoom
    </button>
  {/if}
</div>
