import { expect, test } from 'vitest';
import { toBytes } from './keys.ts';
import {
  detectFormat,
  parseValue,
  formatValue,
  type ValueFormat,
  type FormattedValue,
} from './value.ts';

function mustFormat(value: string | Uint8Array, format: ValueFormat): FormattedValue {
  const formatted = formatValue(typeof value === 'string' ? toBytes(value) : value, format);
  if (!formatted) throw new Error(`cannot format as ${format}`);
  return formatted;
}

/** Returns the value that would be saved after replacing `from` with `to` in the editor. */
function edited(value: string, format: ValueFormat, from: string, to: string): string {
  const formatted = mustFormat(value, format);
  expect(formatted.text).toContain(from);
  const bytes = parseValue(formatted.text.replace(from, to), formatted);
  return typeof bytes === 'string'
    ? `rejected: ${bytes}`
    : new TextDecoder('utf-8', { ignoreBOM: true }).decode(bytes);
}

test('the most readable format is detected', () => {
  expect(detectFormat(toBytes('{"a":1}'))).toBe('json');
  expect(detectFormat(toBytes('{broken'))).toBe('text');
  expect(detectFormat(toBytes('12'))).toBe('text');
  expect(detectFormat(toBytes('a\r\nb\r\n'))).toBe('text');
  expect(detectFormat(toBytes('a\r\nb\n'))).toBe('hex');
  expect(detectFormat(Uint8Array.from([0xff, 0]))).toBe('hex');
});

test('hex round-trips regardless of whitespace', () => {
  const formatted = mustFormat(
    Uint8Array.from({ length: 40 }, (_, i) => i * 6),
    'hex',
  );
  expect(parseValue(`${formatted.text.replace(/ +/g, '')}\n`, formatted)).toEqual(formatted.bytes);
  expect(parseValue('0', formatted)).toMatch(/pairs/);
});

test('values that do not fit a format are rejected', () => {
  expect(formatValue(Uint8Array.from([0xff]), 'text')).toBeNull();
  expect(formatValue(toBytes('a\rb\n'), 'text')).toBeNull();
  expect(formatValue(toBytes('no'), 'json')).toBeNull();
  expect(typeof parseValue('{', mustFormat('{}', 'json'))).toBe('string');
});

test('JSON keeps its digits, duplicate members and minification', () => {
  const value = '{"user":1234567890123456789,"user":1.0e2,"list":[1,[],{}],"name":"a, \\"b\\": {"}';
  const text =
    '{\n  "user": 1234567890123456789,\n  "user": 1.0e2,\n' +
    '  "list": [\n    1,\n    [],\n    {}\n  ],\n' +
    '  "name": "a, \\"b\\": {"\n}';
  expect(mustFormat(value, 'json').text).toBe(text);
  expect(edited(value, 'json', '"a,', '"c d,')).toBe(value.replace('"a,', '"c d,'));
  const spaced = '{ "a" : 1 }';
  expect(edited(spaced, 'json', '1', '1')).toBe(spaced);
  expect(edited(spaced, 'json', '1', '2')).toBe('{\n  "a": 2\n}');
  expect(mustFormat('['.repeat(50_000) + ']'.repeat(50_000), 'json').text.length).toBeLessThan(
    10_000_000,
  );
});

test('edits preserve line endings and byte order marks', () => {
  expect(edited('a\r\nb\r\n', 'text', 'b\n', 'c\nd\n')).toBe('a\r\nc\r\nd\r\n');
  expect(edited('\ufeffa\n', 'text', 'a', 'b')).toBe('\ufeffb\n');
  expect(edited('', 'text', '', 'a\nb')).toBe('a\nb');
});
