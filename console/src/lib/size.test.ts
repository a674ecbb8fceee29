import { expect, test } from 'vitest';
import { exactSize, parseSize } from './size.ts';

test.each([
  ['4096', 4096],
  ['0', 0],
  [' 64mib ', 64 << 20],
  ['4.1 MB', 4_100_000],
  ['1.5Gi', 1.5 * 2 ** 30],
  ['2k', 2000],
])('%j is %d bytes', (text, size) => expect(parseSize(text)).toBe(size));

test.each(['', 'GiB', '0.5', '-1MiB', '10s', '1,5 GB', '1e3', '1iB', '0.0001 KB', '9999 PiB'])(
  '%j is not a size',
  (text) => expect(parseSize(text)).toBeNull(),
);

test.each([
  [0, '0 B'],
  [1025, '1025 B'],
  [1.5 * 2 ** 30, '1536 MiB'],
  [5e9, '5 GB'],
  [10 * 2 ** 40, '10 TiB'],
])('%d bytes are formatted exactly as %j', (size, text) => {
  expect(exactSize(size)).toBe(text);
  expect(parseSize(text)).toBe(size);
});
