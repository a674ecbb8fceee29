// Live cluster state. One SSE stream sends a full snapshot followed by incremental updates. The
// client reconnects if the stream fails.

import { toBytes, compareBytes } from './keys.ts';
import type {
  ServerInfo,
  Settings,
  Cluster,
  Decision,
  StatsSample,
  StateUpdate,
  Operator,
  Range,
  Store,
} from './types.ts';

/** Idle timeout of the stream. The server sends a heartbeat every four seconds. */
const IDLE_TIMEOUT_MS = 10_000;
const RETRY_BACKOFF_MS = [250, 500, 1_000, 2_000];
/** Number of stats samples retained for the charts. */
const MAX_SAMPLES = 450;

/** A range with its bounds decoded to bytes for comparison. */
export interface DecodedRange extends Range {
  startKey: Uint8Array;
  /** Exclusive. Empty at the end of the key space. */
  endKey: Uint8Array;
}

interface Entities {
  stores: Map<number, Store>;
  ranges: Map<number, DecodedRange>;
  operators: Map<number, Operator>;
  decisions: Map<number, Decision>;
}

const emptyEntities = (): Entities => ({
  stores: new Map(),
  ranges: new Map(),
  operators: new Map(),
  decisions: new Map(),
});

class LiveState {
  connection = $state<'connecting' | 'open' | 'lost'>('connecting');
  disconnectedAt = $state(0);
  /** Number of times the connection has been lost. */
  disconnects = $state(0);
  now = $state(Date.now());
  about = $state.raw<ServerInfo | null>(null);
  cluster = $state.raw<Cluster | null>(null);
  config = $state.raw<Settings | null>(null);
  /** Sorted by ID. Excludes removed stores. */
  stores = $state.raw<Store[]>([]);
  /** Sorted by start key. */
  ranges = $state.raw<DecodedRange[]>([]);
  /** Newest first. */
  operators = $state.raw<Operator[]>([]);
  decisions = $state.raw<Decision[]>([]);
  stats = $state.raw<StatsSample[]>([]);

  readonly heartbeatMs = $derived(Number(this.config?.heartbeat_interval_ms ?? 1_000));

  #entities = emptyEntities();
  /** The snapshot being received on a new connection, until its last chunk arrives. */
  #pendingSnapshot: Entities | null = null;
  /** True if ranges were added, removed or given a new start key since the last sort. */
  #needsSort = false;
  #source: EventSource | null = null;
  #lastEventAt = 0;
  #attempts = 0;
  #retryTimer: ReturnType<typeof setTimeout> | undefined;
  #isPaused = true;

  /** Starts monitoring the connection. Call `resume` to open it. */
  start(): void {
    setInterval(() => {
      this.now = Date.now();
      if (this.#source && this.now - this.#lastEventAt > IDLE_TIMEOUT_MS) this.#onDisconnect();
    }, 1_000);
    addEventListener('online', () => this.reconnect());
    document.addEventListener('visibilitychange', () => {
      if (!document.hidden && this.connection === 'lost') this.reconnect();
    });
  }

  /** Reconnects immediately, skipping the backoff. */
  reconnect(): void {
    if (this.#isPaused) return;
    clearTimeout(this.#retryTimer);
    this.#connect();
  }

  resume(): void {
    if (!this.#isPaused) return;
    this.#isPaused = false;
    this.connection = 'connecting';
    this.#connect();
  }

  /** Disconnects until `resume`, and clears the state because a different user may log in next. */
  pause(): void {
    this.#isPaused = true;
    clearTimeout(this.#retryTimer);
    this.#source?.close();
    this.#source = null;
    this.#entities = emptyEntities();
    this.#pendingSnapshot = null;
    [this.about, this.cluster, this.config] = [null, null, null];
    [this.stores, this.ranges, this.operators, this.decisions, this.stats] = [[], [], [], [], []];
  }

  store(id: number | null | undefined): Store | undefined {
    // The map is not reactive, so make callers depend on the list.
    void this.stores;
    return id === null || id === undefined ? undefined : this.#entities.stores.get(id);
  }

  storeName(id: number | null | undefined): string {
    const store = this.store(id);
    // Its replacement has the same name.
    if (store?.state === 'lost') return `${store.name} (lost)`;
    return store?.name ?? (id === null || id === undefined ? 'none' : `store ${id}`);
  }

  range(id: number): DecodedRange | undefined {
    void this.ranges;
    return this.#entities.ranges.get(id);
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

  #connect(): void {
    this.#source?.close();
    this.#lastEventAt = Date.now();
    const source = new EventSource('/v1/live');
    this.#source = source;
    source.addEventListener('state', (event) =>
      this.#onEvent(source, () => this.#onUpdate(JSON.parse(event.data as string) as StateUpdate)),
    );
    source.addEventListener('stats', (event) =>
      this.#onEvent(source, () => this.#addSample(JSON.parse(event.data as string) as StatsSample)),
    );
    source.addEventListener('beat', () => this.#onEvent(source, () => undefined));
    source.addEventListener('error', () => {
      if (this.#source === source) this.#onDisconnect();
    });
  }

  #onEvent(source: EventSource, handle: () => void): void {
    if (this.#source !== source) return;
    this.#lastEventAt = Date.now();
    handle();
  }

  #onDisconnect(): void {
    this.#source?.close();
    this.#source = null;
    if (this.connection !== 'lost') this.disconnectedAt = Date.now();
    this.connection = 'lost';
    this.disconnects++;
    const delay = RETRY_BACKOFF_MS[Math.min(this.#attempts++, RETRY_BACKOFF_MS.length - 1)];
    clearTimeout(this.#retryTimer);
    this.#retryTimer = setTimeout(() => this.#connect(), delay);
  }

  #onUpdate(update: StateUpdate): void {
    if (update.first) this.#pendingSnapshot = emptyEntities();
    const entities = this.#pendingSnapshot ?? this.#entities;
    if (this.#applyUpdate(entities, update)) this.#needsSort = true;
    if (update.about) this.about = update.about;
    if (update.config) this.config = update.config;
    if (update.cluster) this.cluster = update.cluster;
    if (update.more) return;
    const isSnapshot = this.#pendingSnapshot !== null;
    if (isSnapshot) {
      // Replace the previous state entirely: it may have come from a different placement leader.
      this.#entities = entities;
      this.#pendingSnapshot = null;
      this.connection = 'open';
      this.#attempts = 0;
    }
    const { stores, ranges, operators, decisions } = this.#entities;
    if (isSnapshot || update.stores || update.removed_stores) {
      this.stores = [...stores.values()]
        .filter((store) => store.state !== 'removed')
        .sort((a, b) => a.id - b.id);
    }
    if (isSnapshot || update.ranges || update.removed_ranges) {
      this.ranges =
        isSnapshot || this.#needsSort
          ? [...ranges.values()].sort((a, b) => compareBytes(a.startKey, b.startKey))
          : this.ranges.map((range) => ranges.get(range.id) ?? range);
      this.#needsSort = false;
    }
    if (isSnapshot || update.operators || update.removed_operators) {
      this.operators = [...operators.values()].sort((a, b) => b.id - a.id);
    }
    if (isSnapshot || update.decisions || update.removed_decisions) {
      this.decisions = [...decisions.values()].sort((a, b) => b.at_ms - a.at_ms || b.id - a.id);
    }
  }

  /** Applies an update. Returns true if the ranges need to be sorted again. */
  #applyUpdate(entities: Entities, update: StateUpdate): boolean {
    let needsSort = (update.removed_ranges?.length ?? 0) > 0;
    for (const store of update.stores ?? []) entities.stores.set(store.id, store);
    for (const range of update.ranges ?? []) {
      const previous = entities.ranges.get(range.id);
      const isSame = (bound: 'start' | 'end'): boolean =>
        previous?.[bound] === range[bound] &&
        previous[`${bound}_base64`] === range[`${bound}_base64`];
      const startKey =
        previous && isSame('start') ? previous.startKey : toBytes(range.start, range.start_base64);
      const endKey =
        previous && isSame('end') ? previous.endKey : toBytes(range.end, range.end_base64);
      needsSort ||= startKey !== previous?.startKey;
      entities.ranges.set(range.id, { ...range, startKey, endKey });
    }
    for (const operator of update.operators ?? []) entities.operators.set(operator.id, operator);
    for (const decision of update.decisions ?? []) entities.decisions.set(decision.id, decision);
    for (const id of update.removed_stores ?? []) entities.stores.delete(id);
    for (const id of update.removed_ranges ?? []) entities.ranges.delete(id);
    for (const id of update.removed_operators ?? []) entities.operators.delete(id);
    for (const id of update.removed_decisions ?? []) entities.decisions.delete(id);
    return needsSort;
  }

  #addSample(sample: StatsSample): void {
    const last = this.stats.at(-1);
    // After a reconnect, the server resends samples that the client already has.
    if (last && sample.at_ms <= last.at_ms) return;
    this.stats = [...this.stats, sample].slice(-MAX_SAMPLES);
  }
}

export const live = new LiveState();
