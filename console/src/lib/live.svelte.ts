// The cluster state that all pages share. One loop polls the admin API, so polls never overlap.

import { get, listAll } from './api.ts';
import { assessHealth, disconnected } from './health.ts';
import { toBytes, compareBytes } from './keys.ts';
import { whenVisible } from './poll.svelte.ts';
import type { Settings, Cluster, StatsSample, Operator, Range, Readiness, Store } from './types.ts';

/** Delay between the end of a poll and the start of the next. */
const POLL_INTERVAL_MS = 1_000;
const REQUEST_TIMEOUT_MS = 10_000;
/** A list is reloaded only after this delay per item, which bounds the load on the leader. */
const DELAY_PER_RANGE_MS = 1;
const DELAY_PER_OPERATOR_MS = 5;
/** Number of stats samples retained for the charts. */
const MAX_SAMPLES = 450;

/** A range with its bounds decoded to bytes for comparison. */
export interface DecodedRange extends Range {
  startKey: Uint8Array;
  /** Exclusive. Empty at the end of the key space. */
  endKey: Uint8Array;
}

const decode = (range: Range): DecodedRange => ({
  ...range,
  startKey: toBytes(range.start, range.start_base64),
  endKey: toBytes(range.end, range.end_base64),
});

const byId = <T extends { id: number }>(items: T[]): Map<number, T> =>
  new Map(items.map((item) => [item.id, item]));

const withTimeout = (): RequestInit => ({ signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });

class LiveState {
  connection = $state<'connecting' | 'open' | 'lost'>('connecting');
  /** Time of the last successful poll. */
  updatedAt = $state(Date.now());
  /** Number of polls that have failed. */
  failures = $state(0);
  /** While the connection is lost: the state of the processes, if this member responds. */
  readiness = $state.raw<Readiness | null>(null);
  now = $state(Date.now());
  cluster = $state.raw<Cluster | null>(null);
  config = $state.raw<Settings | null>(null);
  /** Newest first. */
  operators = $state.raw<Operator[]>([]);
  stats = $state.raw<StatsSample[]>([]);
  #stores = $state.raw(new Map<number, Store>());
  #ranges = $state.raw(new Map<number, DecodedRange>());

  /** Sorted by ID. Excludes removed stores. */
  readonly stores = $derived(
    [...this.#stores.values()].filter((store) => store.state !== 'removed'),
  );
  /** Sorted by start key. */
  readonly ranges = $derived([...this.#ranges.values()]);
  /** Null until the first poll has ended. */
  readonly health = $derived(
    this.connection === 'lost'
      ? disconnected(this.readiness)
      : this.cluster && assessHealth(this.cluster, this.stores, this.stats.at(-1)),
  );

  #rangesDueAt = 0;
  #operatorsDueAt = 0;
  #isPaused = true;
  /** Number of calls to `pause`. A poll discards its result if this has changed. */
  #pauses = 0;
  #needsRefresh = false;
  #wake = (): void => undefined;

  /** Runs the loop, which polls from the first call to `resume`. */
  async run(): Promise<never> {
    setInterval(() => (this.now = Date.now()), 1_000);
    for (;;) {
      await whenVisible();
      const reloadAll = this.#needsRefresh || this.connection !== 'open';
      this.#needsRefresh = false;
      if (!this.#isPaused) await this.#poll(reloadAll);
      if (this.#needsRefresh) continue;
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
        setTimeout(resolve, POLL_INTERVAL_MS);
      });
    }
  }

  /** Reloads everything as soon as the running poll has ended. */
  refresh(): void {
    this.#needsRefresh = true;
    this.#wake();
  }

  resume(): void {
    if (!this.#isPaused) return;
    this.#isPaused = false;
    this.connection = 'connecting';
    this.refresh();
  }

  /** Stops polling until `resume`, and clears the state because another user may log in next. */
  pause(): void {
    this.#isPaused = true;
    this.#pauses++;
    this.cluster = null;
    this.config = null;
    this.readiness = null;
    this.operators = [];
    this.stats = [];
    this.#stores = new Map();
    this.#ranges = new Map();
  }

  store(id: number | null | undefined): Store | undefined {
    return id === null || id === undefined ? undefined : this.#stores.get(id);
  }

  storeName(id: number | null | undefined): string {
    const store = this.store(id);
    // Its replacement has the same name.
    if (store?.state === 'lost') return `${store.name} (lost)`;
    return store?.name ?? (id === null || id === undefined ? 'none' : `store ${id}`);
  }

  range(id: number): DecodedRange | undefined {
    return this.#ranges.get(id);
  }

  /** Returns the range that contains `key`. */
  rangeAt(key: Uint8Array): DecodedRange | undefined {
    let [low, high] = [0, this.ranges.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      const range = this.ranges[middle];
      if (range && compareBytes(range.startKey, key) <= 0) low = middle + 1;
      else high = middle;
    }
    const range = this.ranges[low - 1];
    return range && (range.endKey.length === 0 || compareBytes(key, range.endKey) < 0)
      ? range
      : undefined;
  }

  async #poll(reloadAll: boolean): Promise<void> {
    const pauses = this.#pauses;
    try {
      const [cluster, config, stores, stats, ranges, operators] = await this.#load(reloadAll);
      if (pauses !== this.#pauses) return;

      this.cluster = cluster;
      this.config = config;
      this.#stores = byId(stores);
      if (stats.items.length > 0) this.stats = [...this.stats, ...stats.items].slice(-MAX_SAMPLES);
      if (ranges) {
        this.#ranges = byId(ranges.map(decode));
        this.#rangesDueAt = performance.now() + ranges.length * DELAY_PER_RANGE_MS;
      }
      if (operators) {
        this.operators = operators;
        this.#operatorsDueAt = performance.now() + operators.length * DELAY_PER_OPERATOR_MS;
      }
      this.connection = 'open';
      this.readiness = null;
      this.updatedAt = Date.now();
    } catch {
      if (pauses !== this.#pauses) return;
      this.connection = 'lost';
      this.failures++;

      // A member can check the other processes without a leader.
      const readiness = await get<Readiness>('/v1/readiness', withTimeout()).catch(() => null);
      if (pauses !== this.#pauses) return;
      this.readiness = readiness;
    }
  }

  async #load(reloadAll: boolean) {
    // This request goes first, so that a poll during an outage skips the others.
    const cluster = await get<Cluster>('/v1/cluster', withTimeout());

    const isDue = (at: number): boolean => reloadAll || performance.now() >= at;
    const afterMs = this.stats.at(-1)?.at_ms ?? 0;
    const requests = [
      get<Settings>('/v1/config', withTimeout()),
      listAll<Store>('/v1/stores', withTimeout),
      get<{ items: StatsSample[] }>(`/v1/stats/recent?after_ms=${afterMs}`, withTimeout()),
      isDue(this.#rangesDueAt) ? listAll<Range>('/v1/ranges', withTimeout) : null,
      isDue(this.#operatorsDueAt) ? listAll<Operator>('/v1/operators', withTimeout) : null,
    ] as const;

    // If one request fails, the others must still end before the next poll.
    await Promise.allSettled(requests);
    return [cluster, ...(await Promise.all(requests))] as const;
  }
}

export const live = new LiveState();
