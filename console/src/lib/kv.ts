// Key-value client. The placement driver proxies these requests to a router.

import { request, type ProblemDetails, ApiError } from './api.ts';
import { toBytes, compareBytes, percentEncode } from './keys.ts';

const SEPARATOR = 0x2f;
/** Keys per scan request. */
const PAGE_SIZE = 100;
/** Maximum scan requests per listing. Each subdirectory can take a request of its own. */
const MAX_PAGES = 40;
/** Changes per history request. */
const HISTORY_PAGE_SIZE = 10;
/** Larger values are not displayed. */
export const MAX_DISPLAY_BYTES = 256 * 1024;

export interface DirectoryEntry {
  kind: 'directory';
  /** Common prefix of all keys in the directory. */
  prefix: Uint8Array;
}

export interface KeyEntry {
  kind: 'key';
  key: Uint8Array;
}

export type Entry = DirectoryEntry | KeyEntry;

export interface Listing {
  entries: Entry[];
  /** Start key of the next page, or null at the end. */
  next: Uint8Array | null;
}

interface ScanPage {
  items: { key?: string; key_base64?: string }[];
  next_cursor: string | null;
}

/** Returns the smallest key greater than all keys with `prefix`, or an empty key if none exists. */
export function prefixEnd(prefix: Uint8Array): Uint8Array {
  let end = prefix.length;
  while (end > 0 && prefix[end - 1] === 0xff) end--;
  const next = prefix.slice(0, end);
  if (end > 0) next[end - 1] = (next[end - 1] ?? 0) + 1;
  return next;
}

/** Returns the entry for `key` under `prefix`: the key itself or the subdirectory containing it. */
export function toEntry(key: Uint8Array, prefix: Uint8Array): Entry {
  const separator = key.indexOf(SEPARATOR, prefix.length);
  return separator < 0 || separator === key.length - 1
    ? { kind: 'key', key }
    : { kind: 'directory', prefix: key.slice(0, separator + 1) };
}

/**
 * Lists a directory from `start`, and stops scanning once it has `limit` entries. The contents of
 * subdirectories are skipped rather than read.
 */
export async function list(prefix: Uint8Array, start: Uint8Array, limit: number): Promise<Listing> {
  const entries: Entry[] = [];
  const end = prefixEnd(prefix);
  let from = compareBytes(start, prefix) > 0 ? start : prefix;
  for (let pages = 0; pages < MAX_PAGES && entries.length < limit; pages++) {
    const bounds = [
      from.length ? `start=${percentEncode(from)}` : '',
      end.length ? `end=${percentEncode(end)}` : '',
    ];
    const query = [...bounds, `limit=${PAGE_SIZE}`, 'keys_only=true'].filter(Boolean).join('&');
    const page = (await (await request(`/router/v1/kv?${query}`)).json()) as ScanPage;
    const keys = page.items.map((item) => toBytes(item.key ?? '', item.key_base64));
    let skipUntil: Uint8Array | null = null;
    for (const key of keys) {
      if (skipUntil && compareBytes(key, skipUntil) < 0) continue;
      skipUntil = null;
      const entry = toEntry(key, prefix);
      entries.push(entry);
      if (entry.kind === 'directory') skipUntil = prefixEnd(entry.prefix);
    }
    const last = keys.at(-1);
    if (!last || page.next_cursor === null) return { entries, next: null };
    from = skipUntil ?? Uint8Array.from([...last, 0]);
    if (from.length === 0) return { entries, next: null };
  }
  return { entries, next: from };
}

export interface KvRecord {
  value: Uint8Array;
  revision: string;
  /** True if the value is too large to display. `value` is then empty. */
  isTooLarge: boolean;
  size: number;
  /** Expiry time on the browser's clock, or null if the record has no TTL. */
  expires: number | null;
  /** ID of the lease that the key is attached to. */
  lease: string | null;
}

const keyUrl = (key: Uint8Array): string => `/router/v1/kv/${percentEncode(key)}`;

/** Returns the URL from which the browser downloads the value. */
export const downloadUrl = keyUrl;

/**
 * Returns a record's expiry time on the local clock, whose current time is `now`. The `date` header
 * is used to correct for skew against the cluster's clock.
 */
export function localExpiry(headers: Headers, now: number): number | null {
  const expires = headers.get('holdfast-expires-ms');
  if (expires === null) return null;
  const serverNow = Date.parse(headers.get('date') ?? '');
  return Number(expires) + (Number.isNaN(serverNow) ? 0 : now - serverNow);
}

/** Returns the remaining TTL in seconds, at least 1. */
export const secondsUntil = (expires: number, now: number): number =>
  Math.max(1, Math.round((expires - now) / 1000));

export async function getRecord(key: Uint8Array): Promise<KvRecord> {
  const response = await request(keyUrl(key));
  const revision = (response.headers.get('etag') ?? '').replaceAll('"', '');
  const expires = localExpiry(response.headers, Date.now());
  const lease = response.headers.get('holdfast-lease');
  const size = Number(response.headers.get('content-length') ?? 0);
  if (size > MAX_DISPLAY_BYTES) {
    await response.body?.cancel();
    return { value: new Uint8Array(), revision, isTooLarge: true, size, expires, lease };
  }
  const value = new Uint8Array(await response.arrayBuffer());
  return { value, revision, isTooLarge: false, size: value.length, expires, lease };
}

/** The new revision, or the key's current revision if the precondition failed. */
export type WriteResult =
  { revision: string } | { conflict: string | null; problem: ProblemDetails };

async function conditionalWrite(
  key: Uint8Array,
  init: RequestInit,
  query = '',
): Promise<WriteResult> {
  const response = await request(`${keyUrl(key)}${query}`, init, [412]);
  const etag = response.headers.get('etag')?.replaceAll('"', '') ?? null;
  if (response.status !== 412) return { revision: etag ?? '' };
  return { conflict: etag, problem: (await response.json()) as ProblemDetails };
}

/**
 * Writes a value if the key is still at `revision` (compare-and-set). With a null revision, writes
 * only if the key is absent. A lease takes the place of the TTL.
 */
export function put(
  key: Uint8Array,
  value: Uint8Array,
  revision: string | null,
  ttl: number | null,
  lease: string | null,
): Promise<WriteResult> {
  const condition: Record<string, string> =
    revision === null ? { 'if-none-match': '*' } : { 'if-match': `"${revision}"` };
  const init = { method: 'PUT', headers: condition, body: value as Uint8Array<ArrayBuffer> };
  if (lease !== null) return conditionalWrite(key, init, `?lease=${lease}`);
  return conditionalWrite(key, init, ttl === null ? '' : `?ttl=${ttl}`);
}

/** Deletes a key if it is still at `revision`. */
export function deleteRecord(key: Uint8Array, revision: string): Promise<WriteResult> {
  return conditionalWrite(key, { method: 'DELETE', headers: { 'if-match': `"${revision}"` } });
}

export const isNotFound = (error: unknown): boolean =>
  error instanceof ApiError && error.problem.status === 404;

export interface Change {
  type: 'put' | 'delete' | 'expire';
  revision: string;
  // Only a put has the remaining fields.
  create_revision?: string;
  version?: number;
  value?: string;
  value_base64?: string;
}

export interface HistoryPage {
  items: Change[];
  next_cursor: string | null;
}

/** Returns a page of a key's changes, newest first. A compacted cursor ends the history. */
export async function getHistory(key: Uint8Array, cursor: string | null): Promise<HistoryPage> {
  const query = `key=${percentEncode(key)}&limit=${HISTORY_PAGE_SIZE}`;
  const url = `/router/v1/history/?${query}`;
  const response = await (cursor ? request(`${url}&cursor=${cursor}`, {}, [410]) : request(url));
  return response.ok ? ((await response.json()) as HistoryPage) : { items: [], next_cursor: null };
}

/** An amount of live keys and values, before replication. */
export interface Usage {
  keys: number;
  bytes: number;
  estimated: boolean;
}

export interface PrefixUsage {
  children: (Usage & { name?: string; name_base64?: string })[];
  other: Usage;
  total: Usage;
}

/** Returns the largest children of a prefix, largest first. */
export async function getUsage(prefix: Uint8Array): Promise<PrefixUsage> {
  const response = await request(`/router/v1/du?prefix=${percentEncode(prefix)}`);
  return (await response.json()) as PrefixUsage;
}

/** Returns true if a child of `parent` is a prefix, rather than a single key. */
export const isChildPrefix = (name: Uint8Array, parent: Uint8Array): boolean =>
  name.length > parent.length && name.at(-1) === SEPARATOR;
