// Sizes with units in input fields. As in the CLI, `GB` is 10^9 bytes and `GiB` is 2^30.

const PREFIXES = 'KMGTP';

/** Returns the bytes in a size such as `4096`, `64MiB` or `1.5 GB`, or null if it is invalid. */
export function parseSize(text: string): number | null {
  const match = /^(\d+)(?:\.(\d+))? *(?:([KMGTP])(I?))?B?$/.exec(text.trim().toUpperCase());
  if (!match) return null;
  const [, whole = '', fraction = '', prefix, binary] = match;
  if (fraction && !prefix) return null;

  // With floating point, 4.1 MB would be one byte short.
  const unit = (binary ? 1024n : 1000n) ** BigInt(prefix ? PREFIXES.indexOf(prefix) + 1 : 0);
  const size = Number((BigInt(whole + fraction) * unit) / 10n ** BigInt(fraction.length));

  // Callers take 0 to mean unlimited, so a small size must not round to it.
  if (size === 0 && Number(fraction) > 0) return null;
  return Number.isSafeInteger(size) ? size : null;
}

/** Formats a size without rounding, so that `parseSize` returns the same number. */
export function exactSize(size: number): string {
  const units = [...PREFIXES].flatMap((prefix, i): [string, number][] => [
    [`${prefix}B`, 1000 ** (i + 1)],
    [`${prefix}iB`, 1024 ** (i + 1)],
  ]);
  const [name, unit] = units.reverse().find(([, it]) => size >= it && size % it === 0) ?? ['B', 1];
  return `${size / unit} ${name}`;
}

/** Parses the field `label`, which holds a limit in bytes. Returns 0 for no limit. */
export function parseByteLimit(label: string, text: string): number {
  const size = text.trim() === '' ? 0 : parseSize(text);
  if (size === null)
    throw new Error(`${label} must be a size such as 500 MB or 10 GiB, got "${text}".`);
  return size;
}
