// Key encoding. Keys are bytes; the API returns them as text, with an additional base64 field if
// they are not valid UTF-8.

const encoder = new TextEncoder();
// Keep a leading byte order mark: it is part of the data.
const strictDecoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

export function fromBase64(text: string): Uint8Array {
  return Uint8Array.from(atob(text), (c) => c.charCodeAt(0));
}

export function toBase64(bytes: Uint8Array): string {
  let text = '';
  for (const byte of bytes) text += String.fromCharCode(byte);
  return btoa(text);
}

/** Decodes a key from its JSON fields. The null bounds of the system range become empty. */
export function toBytes(text: string | null, base64?: string): Uint8Array {
  return base64 === undefined ? encoder.encode(text ?? '') : fromBase64(base64);
}

/** Decodes UTF-8, or returns null if the bytes are not valid UTF-8. */
export function decodeUtf8(bytes: Uint8Array): string | null {
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return null;
  }
}

/** Compares bytewise, which is the order of the key space. */
export function compareBytes(a: Uint8Array, b: Uint8Array): number {
  const commonLength = Math.min(a.length, b.length);
  for (let i = 0; i < commonLength; i++) {
    const difference = (a[i] ?? 0) - (b[i] ?? 0);
    if (difference !== 0) return difference;
  }
  return a.length - b.length;
}

/** Formats a key for display, escaping unprintable bytes as \xNN. Inverse of `parseKey`. */
export function formatKey(bytes: Uint8Array): string {
  const text = decodeUtf8(bytes);
  // eslint-disable-next-line no-control-regex
  if (text !== null && !/[\u0000-\u001f\u007f-\u009f\ufeff\\]/.test(text)) return text;
  let formatted = '';
  for (const byte of bytes) {
    if (byte === 0x5c) formatted += '\\\\';
    else if (byte >= 0x20 && byte < 0x7f) formatted += String.fromCharCode(byte);
    else formatted += `\\x${byte.toString(16).padStart(2, '0')}`;
  }
  return formatted;
}

/** Parses a key typed by the user: \xNN is a byte and \\ is a backslash. */
export function parseKey(text: string): Uint8Array {
  const bytes: number[] = [];
  for (let rest = text; rest.length > 0;) {
    const escape = /^\\(?:x([0-9a-fA-F]{2})|(\\))/.exec(rest);
    const char = String.fromCodePoint(rest.codePointAt(0) ?? 0);
    if (escape) {
      bytes.push(escape[1] === undefined ? 0x5c : parseInt(escape[1], 16));
      rest = rest.slice(escape[0].length);
    } else {
      bytes.push(...encoder.encode(char));
      rest = rest.slice(char.length);
    }
  }
  return Uint8Array.from(bytes);
}

/** Encodes a key for an API path or query, escaping every byte except [A-Za-z0-9_~-]. */
export function percentEncode(bytes: Uint8Array): string {
  let text = '';
  for (const byte of bytes) {
    const char = String.fromCharCode(byte);
    text += /[A-Za-z0-9_~-]/.test(char)
      ? char
      : `%${byte.toString(16).toUpperCase().padStart(2, '0')}`;
  }
  return text;
}

/**
 * Encodes a key for a console URL. Query parameters are decoded as text, not bytes, so the key is
 * passed in its display form.
 */
export const toQueryValue = (bytes: Uint8Array): string => encodeURIComponent(formatKey(bytes));

/** Encodes a key for a JSON request body. */
export function toJsonKey(bytes: Uint8Array): { key: string } | { key_base64: string } {
  const text = decodeUtf8(bytes);
  return text === null ? { key_base64: toBase64(bytes) } : { key: text };
}
