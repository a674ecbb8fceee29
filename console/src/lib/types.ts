// JSON types of the placement driver's API.

export type StoreState =
  'up' | 'suspect' | 'down' | 'draining' | 'decommissioning' | 'lost' | 'removed';
export type RangeState = 'ok' | 'over' | 'under' | 'down_replica' | 'no_leader';

export interface Member {
  id: number;
  name: string;
  role: 'leader' | 'follower' | 'learner' | 'joining' | 'leaving';
  /** True if the member responds to the placement leader. */
  reachable: boolean;
  rpc: string;
  http: string;
}

export interface Cluster {
  id: string;
  health: 'ok' | 'degraded' | 'critical';
  /** The failed health checks, most severe first. */
  problems: { check: string; severity: 'degraded' | 'critical'; reason: string }[];
  leader: string;
  members: Member[];
  routers: { address: string; state: 'up' | 'not_ready' | 'unknown' | 'down' }[];
  sequencer: Sequencer | null;
  /** The newest revision that a backup can restore. */
  backup: { revision: string; time_ms: number; continuous: boolean } | null;
  counts: { stores: number; ranges: number; replicas: number; operators: number };
  stores: Partial<Record<StoreState, number>>;
  ranges: Partial<Record<RangeState, number>>;
  under_replicated_ranges: number;
  unknown_spans: number;
  divergent_ranges: Divergence[];
  replication_factor: number;
  settled: boolean;
}

/** The system range that allocates revisions. */
export interface Sequencer {
  range_id: number;
  leader_store: number | null;
  replicas: Pick<Replica, 'id' | 'store_id' | 'role'>[];
  voters: number;
  target_voters: number;
  state: RangeState;
}

/** A range whose replicas failed a consistency check. */
export interface Divergence {
  range_id: number;
  index: number;
  replicas: { replica_id: number; store_id: number; suspect: boolean }[];
}

export interface DrainProgress {
  leaders_left: number;
  ranges_left: number;
  bytes_left: number;
  problems: string[];
}

export interface Store {
  id: number;
  name: string;
  state: StoreState;
  labels: Record<string, string>;
  rpc: string;
  http: string;
  capacity: { total: number; used: number; available: number } | null;
  ranges: number;
  leaders: number;
  operators: number;
  last_heartbeat_age_ms: number | null;
  drain: DrainProgress | null;
}

export interface Replica {
  id: number;
  store_id: number;
  role: 'voter' | 'learner' | 'outgoing';
  lag_entries: number | null;
  live: boolean | null;
}

export interface Range {
  id: number;
  start: string;
  start_base64?: string;
  end: string;
  end_base64?: string;
  epoch: { bounds: number; membership: number };
  replicas: Replica[];
  leader_store: number | null;
  size_bytes: number;
  keys: number;
  reads_per_second: number;
  writes_per_second: number;
  /** Name of the placement rule that applies. */
  rule: string | null;
  state: RangeState;
  operator_id: number | null;
}

export interface Step {
  name: string;
  state: 'done' | 'running' | 'pending';
  store_id?: number;
  replica_id?: number;
  key?: string;
  key_base64?: string;
}

export interface Operator {
  id: number;
  kind: string;
  change: Record<string, unknown>;
  range_id: number;
  source: string;
  /** Motivation for the change. `reason` explains a failure or rejection. */
  why: string;
  state: 'running' | 'done' | 'failed' | 'cancelled' | 'timed_out';
  reason: string | null;
  step: string | null;
  steps: Step[];
  progress: { done: number; total: number };
  created_ms: number;
  ended_ms: number | null;
}

export interface Decision {
  id: number;
  at_ms: number;
  count: number;
  scheduler: string;
  range_id: number;
  kind: string | null;
  change: Record<string, unknown> | null;
  /** Motivation for the change. `reason` explains a failure or rejection. */
  why: string;
  scores: { store_id: number; score: number }[];
  verdict: 'taken' | 'rejected';
  operator_id: number | null;
  reason: string | null;
}

export interface LatencySummary {
  count: number;
  mean: number;
  p50: number;
  p90: number;
  p99: number;
}

export interface ProcessUsage {
  role: 'router' | 'store' | 'placement';
  /** A router's address, a store's ID or a placement member's name. */
  id: string | number;
  cpu_cores: number;
  /** The largest resident set size in the interval. */
  memory_bytes: number;
}

/** An entry of the slow-request log. Durations are in microseconds. */
export interface SlowRequest {
  id: number;
  at_ms: number;
  router: string;
  request_id: string;
  trace_id: string | null;
  principal: string;
  op: string;
  status: number;
  key?: string;
  key_base64?: string;
  us: Record<'total' | 'router' | 'network' | 'store', number>;
  calls: number;
  failures: number;
  /** The longest calls, by start time. */
  attempts: {
    call: string;
    range_id: number | null;
    store_id: number | null;
    start_us: number;
    us: number;
    failed: string | null;
    store: Record<string, number> | null;
  }[];
}

/** Rates per second and latencies over an interval of `seconds`. */
export interface IntervalStats {
  seconds: number;
  routers: number;
  traffic: {
    reads: number;
    writes: number;
    scans: number;
    failed: number;
    bytes_in: number;
    bytes_out: number;
  };
  latency: Record<'read' | 'write' | 'batch' | 'scan' | 'other', LatencySummary | null>;
  stages: Record<string, LatencySummary | null>;
  stores: { id: number; writes: number; stages: Record<string, LatencySummary | null> }[];
  processes: ProcessUsage[];
}

export interface StatsSample extends IntervalStats {
  at_ms: number;
  /** The server sends this only with its newest sample. */
  last_minute?: IntervalStats;
}

export interface ServerInfo {
  version: string;
  has_launcher: boolean;
}

export type Config = Record<string, unknown>;

/** Payload of a `state` event: a snapshot chunk or an incremental update. */
export interface StateUpdate {
  first: boolean;
  more: boolean;
  at_ms: number;
  about?: ServerInfo;
  cluster?: Cluster;
  config?: Config;
  stores?: Store[];
  removed_stores?: number[];
  ranges?: Range[];
  removed_ranges?: number[];
  operators?: Operator[];
  removed_operators?: number[];
  decisions?: Decision[];
  removed_decisions?: number[];
}
