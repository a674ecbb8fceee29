// Time ranges of charts and lists, and their form in a URL. Performs no I/O.

/** An interval in Unix seconds. */
export interface Interval {
  from: number;
  to: number;
}

/** The `last` seconds or a fixed interval. Null selects each page's default. */
export type TimeRange = { last: number } | Interval | null;

export const PRESETS = new Map([
  [300, 'Last 5 minutes'],
  [900, 'Last 15 minutes'],
  [3_600, 'Last hour'],
  [21_600, 'Last 6 hours'],
  [86_400, 'Last 24 hours'],
]);

/** Limits times to four-digit years. */
const MAX_SECONDS = 1e11;

/** Returns null unless both times are valid and `from` is before `to`. */
export function interval(from: number, to: number): Interval | null {
  const isValid = from > 0 && from < to && to < MAX_SECONDS;
  return isValid ? { from: Math.floor(from), to: Math.ceil(to) } : null;
}

export function fromQuery(query: URLSearchParams): TimeRange {
  const last = Number(query.get('last'));
  return PRESETS.has(last)
    ? { last }
    : interval(Number(query.get('from')), Number(query.get('to')));
}

export function toQuery(range: TimeRange): string {
  if (!range) return '';
  return 'last' in range ? `?last=${range.last}` : `?from=${range.from}&to=${range.to}`;
}

export function resolve(range: NonNullable<TimeRange>, nowMs: number): Interval {
  const to = Math.ceil(nowMs / 1000);
  return 'last' in range ? { from: to - range.last, to } : range;
}

export function within<T extends { at_ms: number }>(items: T[], span: Interval | null): T[] {
  if (!span) return items;
  return items.filter(({ at_ms }) => at_ms >= span.from * 1000 && at_ms <= span.to * 1000);
}

/** Returns the samples in `span`, preferring the finer `recent` ones if they go back as far. */
export function selectSamples<T extends { at_ms: number }>(
  recent: T[],
  downsampled: T[],
  span: Interval | null,
): T[] {
  const older = within(downsampled, span);
  const hasOlder = (older[0]?.at_ms ?? Infinity) < (recent[0]?.at_ms ?? Infinity);
  return span && hasOlder ? older : within(recent, span);
}
