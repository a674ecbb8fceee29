// Human-readable formatting of numbers, sizes and times.

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

export function bytes(n: number): string {
  let unit = 0;
  while (n >= 1024 && unit < UNITS.length - 1) {
    n /= 1024;
    unit++;
  }
  return `${unit === 0 || n >= 100 ? Math.round(n) : n.toFixed(1)} ${UNITS[unit]}`;
}

export function count(n: number): string {
  return Math.round(n).toLocaleString('en-US');
}

/** Formats a rate compactly: 0, 4.2, 1,234, 12.3k, 1.2M. */
export function rate(n: number): string {
  if (n === 0) return '0';
  if (n < 10) return n.toFixed(1);
  if (n < 10_000) return count(n);
  return n < 1e6 ? `${(n / 1e3).toFixed(1)}k` : `${(n / 1e6).toFixed(1)}M`;
}

export function seconds(s: number | null | undefined): string {
  if (s === null || s === undefined) return '–';
  // Quantiles within the smallest histogram bucket are not measurements.
  if (s > 0 && s < 1e-4) return '<100 µs';
  if (s < 1e-3) return `${Math.round(s * 1e6)} µs`;
  if (s < 0.1) return `${(s * 1e3).toFixed(s < 0.01 ? 2 : 1)} ms`;
  if (s < 1) return `${Math.round(s * 1e3)} ms`;
  return `${s.toFixed(1)} s`;
}

export function microseconds(us: number): string {
  return us < 1_000 ? `${us} µs` : seconds(us / 1e6);
}

export function duration(ms: number): string {
  const s = Math.max(0, ms) / 1000;
  if (s < 1) return `${Math.round(s * 1000)} ms`;
  if (s < 10) return `${s.toFixed(1)} s`;
  if (s < 90) return `${Math.round(s)} s`;
  if (s < 5400) return `${Math.round(s / 60)} min`;
  if (s < 129_600) return `${Math.round(s / 3600)} h`;
  return `${Math.round(s / 86_400)} days`;
}

export function timeAgo(ms: number, now: number): string {
  const elapsed = now - ms;
  return elapsed < 2_000 ? 'just now' : `${duration(elapsed)} ago`;
}

export function timeOfDay(ms: number): string {
  return new Date(ms).toLocaleTimeString('en-GB');
}

/** Formats a local time as 2026-01-31 23:59:59. */
export function dateTime(ms: number): string {
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000);
  return local.toISOString().slice(0, 19).replace('T', ' ');
}

export function percent(fraction: number): string {
  const value = fraction * 100;
  return `${fraction > 0 && fraction < 0.1 ? value.toFixed(1) : Math.round(value)}%`;
}

export function plural(n: number, one: string, many = `${one}s`): string {
  return `${count(n)} ${n === 1 ? one : many}`;
}

/** `transfer_leader` → `transfer leader` */
export function humanize(name: string): string {
  return name.replaceAll('_', ' ');
}
