// Heat map data from the placement driver, and its color scale. Performs no I/O.

import type { Heatmap } from './types.ts';

/** Returns the map indexed by time first, transposing it if necessary. */
export function toTimeMajor(map: Heatmap): Heatmap {
  const [rows, columns] = [map.values.length, map.values[0]?.length ?? 0];
  const isTimeMajor = rows === map.times.length && columns === map.buckets.length;
  if (isTimeMajor || rows !== map.buckets.length) return map;
  return { ...map, values: map.times.map((_, t) => map.values.map((row) => row[t] ?? 0)) };
}

/** Returns the column that covers each minute of the map, or -1 for a minute without data. */
export function columnsByMinute({ times, seconds }: Pick<Heatmap, 'times' | 'seconds'>): number[] {
  const columns: number[] = [];
  times.forEach((time, t) => {
    const first = (time - (times[0] ?? 0)) / 60;
    // A long column that is still being filled overlaps the short ones after it, which replace it.
    for (let i = 0; i < (seconds[t] ?? 0) / 60; i++) columns[first + i] = t;
  });
  return Array.from(columns, (t) => t ?? -1);
}

/**
 * Scales a value to 0..1. The scale is logarithmic because a hot range can have thousands of times
 * the load of the others.
 */
export function intensity(value: number, max: number): number {
  return value <= 0 || max <= 0 ? 0 : Math.log1p(value) / Math.log1p(max);
}

/** RGB color stops, from cold to hot. */
const LIGHT: [number, number, number][] = [
  [236, 234, 226],
  [200, 219, 205],
  [122, 178, 160],
  [214, 170, 78],
  [192, 92, 46],
  [128, 28, 22],
];
const DARK: [number, number, number][] = [
  [13, 14, 15],
  [22, 50, 46],
  [36, 105, 92],
  [176, 136, 52],
  [222, 108, 62],
  [255, 196, 168],
];

export function heatColor(intensity: number, isDark: boolean): [number, number, number] {
  const scale = isDark ? DARK : LIGHT;
  const position = Math.min(0.9999, Math.max(0, intensity)) * (scale.length - 1);
  const [low, high] = [
    scale[Math.floor(position)] ?? [0, 0, 0],
    scale[Math.floor(position) + 1] ?? [0, 0, 0],
  ];
  const fraction = position - Math.floor(position);
  return [0, 1, 2].map((i) =>
    Math.round((low[i] ?? 0) + ((high[i] ?? 0) - (low[i] ?? 0)) * fraction),
  ) as [number, number, number];
}
