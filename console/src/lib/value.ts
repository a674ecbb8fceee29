// Converts values to and from text, JSON and hex. Performs no I/O.

import { decodeUtf8 } from './keys.ts';

export type ValueFormat = 'text' | 'json' | 'hex';

/** A value formatted for display and editing, with its original bytes. */
export interface FormattedValue {
  format: ValueFormat;
  text: string;
  bytes: Uint8Array;
}

const encoder = new TextEncoder();
/** Maximum indentation depth. Bounds the output for a value that is only nested brackets. */
const MAX_INDENT = 40;

/** Returns the most readable format for a value. */
export function detectFormat(bytes: Uint8Array): ValueFormat {
  const text = decodeUtf8(bytes);
  // eslint-disable-next-line no-control-regex
  if (text === null || /[\u0000-\u0008\u000e-\u001f]/.test(text)) return 'hex';
  const firstChar = text.trimStart()[0];
  if ((firstChar === '{' || firstChar === '[') && isJson(text)) return 'json';
  return lineEnding(text) === null ? 'hex' : 'text';
}

/** Formats a value, or returns null if it cannot be represented in `format`. */
export function formatValue(bytes: Uint8Array, format: ValueFormat): FormattedValue | null {
  if (format === 'hex') return { format, text: formatHex(bytes), bytes };
  const text = decodeUtf8(bytes);
  if (text === null) return null;
  if (format === 'json') return isJson(text) ? { format, text: prettyPrint(text), bytes } : null;
  return lineEnding(text) === null ? null : { format, text: text.replaceAll('\r\n', '\n'), bytes };
}

/**
 * Converts edited text to bytes, or returns an error message. Unedited text yields the original
 * bytes. An edit preserves the line endings, and minified JSON stays minified.
 */
export function parseValue(text: string, original: FormattedValue): Uint8Array | string {
  if (text === original.text) return original.bytes;
  if (original.format === 'hex') return parseHex(text);
  const previous = decodeUtf8(original.bytes) ?? '';
  if (original.format === 'json') {
    try {
      JSON.parse(text);
    } catch (error) {
      return error instanceof Error ? error.message : 'Invalid JSON';
    }
    if (previous !== '' && tokenize(previous).join('') === previous)
      return encoder.encode(tokenize(text).join(''));
  }
  return encoder.encode(lineEnding(previous) === '\r\n' ? text.replaceAll('\n', '\r\n') : text);
}

function isJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Returns the line ending in use, or null for mixed endings, which a textarea would normalize. */
function lineEnding(text: string): '\n' | '\r\n' | null {
  if (!text.includes('\r')) return '\n';
  return /[\r\n]/.test(text.replaceAll('\r\n', '')) ? null : '\r\n';
}

/** Splits JSON into tokens, dropping the whitespace between them. */
const tokenize = (json: string): string[] =>
  json.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];

/** Pretty-prints JSON token by token. Parsing it would lose precision in large numbers. */
function prettyPrint(json: string): string {
  let [output, depth, previous] = ['', 0, ''];
  for (const token of tokenize(json)) {
    const [isFirst, isEnd] = [previous === '{' || previous === '[', token === '}' || token === ']'];
    if (isEnd) depth--;
    if (isFirst !== isEnd || previous === ',')
      output += `\n${'  '.repeat(Math.min(depth, MAX_INDENT))}`;
    output += token === ':' ? ': ' : token;
    if (token === '{' || token === '[') depth++;
    previous = token;
  }
  return output;
}

function formatHex(bytes: Uint8Array): string {
  const lines: string[] = [];
  for (let i = 0; i < bytes.length; i += 16) {
    const line = [...bytes.subarray(i, i + 16)].map((byte) => byte.toString(16).padStart(2, '0'));
    lines.push([line.slice(0, 8).join(' '), line.slice(8).join(' ')].filter(Boolean).join('  '));
  }
  return lines.join('\n');
}

function parseHex(text: string): Uint8Array | string {
  const digits = text.replace(/\s+/g, '');
  if (!/^([0-9a-fA-F]{2})*$/.test(digits))
    return 'Invalid hex: expected pairs of digits 0-9 and a-f.';
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}
