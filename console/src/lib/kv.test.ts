import { expect, test } from 'vitest';
import { toBytes } from './keys.ts';
import { prefixEnd, toEntry, localExpiry, secondsUntil } from './kv.ts';

test('the prefix end is greater than every key with the prefix', () => {
  expect([...prefixEnd(toBytes('a/'))]).toEqual([...toBytes('a0')]);
  expect([...prefixEnd(Uint8Array.from([1, 0xff, 0xff]))]).toEqual([2]);
  expect(prefixEnd(Uint8Array.from([0xff])).length).toBe(0);
});

test('keys are grouped into directories at the next slash', () => {
  const prefix = toBytes('a/');
  expect(toEntry(toBytes('a/b'), prefix)).toEqual({ kind: 'key', key: toBytes('a/b') });
  expect(toEntry(toBytes('a/b/c'), prefix)).toEqual({ kind: 'directory', prefix: toBytes('a/b/') });
  expect(toEntry(toBytes('a/b/'), prefix)).toEqual({ kind: 'key', key: toBytes('a/b/') });
});

test('expiry times are corrected for browser clock skew', () => {
  const now = Date.parse('2026-01-01T12:00:00Z');
  const headers = new Headers({
    date: 'Thu, 01 Jan 2026 12:05:00 GMT',
    'holdfast-expires-ms': String(now + 900_000),
  });
  const expires = localExpiry(headers, now) ?? 0;
  expect(secondsUntil(expires, now)).toBe(600);
  expect(secondsUntil(expires, now + 540_000)).toBe(60);
  expect(secondsUntil(expires, now + 700_000)).toBe(1);
  headers.delete('date');
  expect(localExpiry(headers, now)).toBe(now + 900_000);
  headers.delete('holdfast-expires-ms');
  expect(localExpiry(headers, now)).toBeNull();
});
