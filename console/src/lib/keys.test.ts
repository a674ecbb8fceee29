import { expect, test } from 'vitest';
import {
  toBytes,
  compareBytes,
  percentEncode,
  toQueryValue,
  toJsonKey,
  parseKey,
  formatKey,
  toBase64,
} from './keys.ts';

const bytes = (...numbers: number[]) => Uint8Array.from(numbers);

test('formatted keys parse back to the same bytes', () => {
  for (const key of [
    bytes(),
    bytes(0, 1, 0xff),
    toBytes('user/ada'),
    toBytes('a\\b'),
    toBytes('grüße/€'),
    toBytes('tab\there'),
    toBytes('\ufeffmarked'),
    bytes(0x5c, 0xff),
  ]) {
    expect([...parseKey(formatKey(key))]).toEqual([...key]);
  }
  expect(formatKey(bytes(0x61, 0xff))).toBe('a\\xff');
  expect(formatKey(toBytes('\ufeffa'))).toBe('\\xef\\xbb\\xbfa');
});

test('keys sort by bytes, not by UTF-16 code units', () => {
  const keys = ['b', 'a', 'ab', '\u{1f600}', '\uffee', '']
    .map((text) => toBytes(text))
    .sort(compareBytes);
  expect(keys.map(formatKey)).toEqual(['', 'a', 'ab', 'b', '\uffee', '\u{1f600}']);
});

test('percent encoding escapes URL delimiters and raw bytes', () => {
  expect(percentEncode(toBytes('a/b?c#d%.'))).toBe('a%2Fb%3Fc%23d%25%2E');
  expect(percentEncode(bytes(0, 0xff))).toBe('%00%FF');
});

test('JSON keys are text if valid UTF-8, otherwise base64', () => {
  expect(toJsonKey(toBytes('m'))).toEqual({ key: 'm' });
  expect(toJsonKey(bytes(0xff))).toEqual({ key_base64: toBase64(bytes(0xff)) });
});

test('keys round-trip through a console URL', () => {
  for (const key of [bytes(), bytes(0x80, 0x2b, 0x25), toBytes('a b+c&d=/€'), toBytes('%80\\')]) {
    const query = new URLSearchParams(`start=${toQueryValue(key)}`);
    expect([...parseKey(query.get('start') ?? '')]).toEqual([...key]);
  }
});
