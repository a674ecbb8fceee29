// Ticks of time axes. Performs no I/O.

/** Tick intervals in seconds. Each is at most twice the previous one. */
const STEPS = [
  1, 2, 3, 5, 10, 15, 30, 60, 120, 180, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200,
];
const MIN_LABEL_SPACING_PX = 64;
const MAX_INTERVALS = 8;

/** Shortest time that an axis covers, in seconds. */
export const MIN_SPAN_SECONDS = 60;

/** Returns round times from `from` to `to`, in seconds, for an axis that is `width` pixels wide. */
export function timeTicks(from: number, to: number, width: number): number[] {
  const intervals = Math.max(2, Math.min(MAX_INTERVALS, width / MIN_LABEL_SPACING_PX));
  const minStep = (to - from) / intervals;
  const step = STEPS.find((step) => step >= minStep) ?? minStep;
  const first = Math.ceil(from / step);
  return Array.from({ length: Math.floor(to / step) - first + 1 }, (_, i) => (first + i) * step);
}
