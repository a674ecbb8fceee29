// Mock placement member with any number of ranges, for cluster sizes that one machine cannot run.
import { createServer } from 'node:http';
import { readFile } from 'node:fs/promises';
import { extname, join } from 'node:path';

const DIST = new URL('../dist/', import.meta.url).pathname;
const CONTENT_TYPES = {
  '.html': 'text/html',
  '.js': 'text/javascript',
  '.css': 'text/css',
  '.svg': 'image/svg+xml',
  '.woff2': 'font/woff2',
};
const STORES = 9;
const ANONYMOUS_SESSION = {
  required: false,
  insecure: false,
  name: null,
  role: null,
  prefixes: [],
  expires_ms: null,
  may: { read: true, write: true, administer: true },
};

const keyOf = (i, count) => (i === 0 || i === count ? '' : `table/${String(i).padStart(6, '0')}`);

function range(i, count) {
  const replicas = [0, 1, 2].map((n) => ({
    id: i * 4 + n + 2,
    store_id: ((i + n * 3) % STORES) + 1,
    role: 'voter',
    lag_entries: 0,
    live: true,
  }));
  return {
    id: i + 1,
    start: keyOf(i, count),
    end: keyOf(i + 1, count),
    epoch: { bounds: 3, membership: 7 },
    replicas,
    leader_store: replicas[0].store_id,
    size_bytes: ((i * 7919) % 96) << 20,
    keys: (i * 31) % 90_000,
    reads_per_second: (i * 13) % 400,
    writes_per_second: (i * 17) % 90,
    state: i === 2 ? 'under' : 'ok',
    operator_id: null,
  };
}

const OPERATORS = [
  ['transfer_leader', 'Leader imbalance: store-3 has 341, store-1 has 322'],
  ['move_replica', 'Load imbalance: store-3 has 41,200 units per second, and the mean is 22,800'],
].map(([kind, why], i) => ({
  id: 12_000 + i,
  kind,
  why,
  change: { from_store: 3, to_store: 1 },
  range_id: 1,
  source: 'balance_leaders',
  state: 'done',
  reason: null,
  steps: [],
  progress: { done: 1, total: 1 },
  created_ms: Date.now() - 2_700_250,
  ended_ms: Date.now() - 2_700_000,
}));

const decisionFor = (operator) => ({
  ...operator,
  at_ms: operator.created_ms,
  count: 1,
  scheduler: operator.source,
  scores: [1, 2, 3].map((store_id) => ({ store_id, score: 333 })),
  verdict: 'taken',
  operator_id: operator.id,
});

/** Returns statistics in which each latency has a different p50, in milliseconds from `firstMs`. */
function stats(seconds, firstMs) {
  const summaries = (...names) =>
    Object.fromEntries(
      names.map((name, i) => [
        name,
        { count: 7, p50: (firstMs + i) / 1000, p99: (firstMs + i) / 500 },
      ]),
    );
  const stages = summaries(
    'propose_wait',
    'log_append',
    'fsync',
    'follower_ack',
    'log_commit',
    'apply_wait',
    'apply',
    'write',
    'sequencer',
  );
  return {
    seconds,
    routers: 1,
    traffic: { reads: 123_000, scans: 400, writes: 1_000, failed: 0 },
    latency: summaries('read', 'write', 'batch'),
    stages,
    cross_zone_share: 0.25,
    stores: Array.from({ length: STORES }, (_, i) => ({ id: i + 1, writes: 111, stages })),
    processes: [
      { role: 'router', id: '10.0.1.1:7400', cpu_cores: 2.5, memory_bytes: 2 ** 28 },
      { role: 'store', id: 2, cpu_cores: firstMs / 100, memory_bytes: 2 ** 32 },
      { role: 'placement', id: 'placement-1', cpu_cores: 0.015, memory_bytes: 2 ** 25 },
    ],
  };
}

const RULE = {
  name: 'eu',
  prefix: 'customers/eu/',
  replicas: 7,
  require: ['zone=a', 'zone=b'],
  forbid: ['disk=hdd'],
  leader_preference: [],
  status: {
    state: 'unsatisfiable',
    replicas: 7,
    stores: [1, 2, 4, 5, 7, 8],
    ranges: 1_200,
    pending_ranges: 200,
    problems: ['7 replicas need 7 stores, but the rule allows 6'],
    warnings: [],
  },
};

/** Newest first, an hour apart. The console must also show kinds that it does not know. */
const EVENTS = [
  ['future_kind', 'info', 'an event of a later release'],
  ['quorum_restored', 'info', 'all ranges have a quorum again'],
  ['process_up', 'info', 'store store-2 is up'],
  ['quorum_lost', 'critical', '1,000 ranges have no quorum'],
  ['process_down', 'warning', 'store store-2 is down'],
  ['placement_leader', 'info', 'holdfast-0.holdfast.production.svc.cluster.local is the leader'],
].map(([kind, severity, message], i) => ({
  at_ms: Date.now() - (i + 2) * 3_600_000,
  kind,
  severity,
  message,
}));

/** Returns a request that ran `id` hours ago and spent `id` seconds in the router. */
const slowRequest = (id) => ({
  id,
  at_ms: Date.now() - id * 3_600_000,
  router: '10.0.1.1:7400',
  request_id: `request-${id}`,
  trace_id: 'f'.repeat(32),
  principal: 'orders',
  op: 'etcdserverpb.KV/DeleteRange',
  status: 200,
  key: `/registry/pods/kube-system/coredns-5d78c9869d-${id}`,
  us: { total: id * 1e6 + 800_000, router: id * 1e6, network: 200_000, store: 600_000 },
  calls: 2,
  failures: 1,
  attempts: [
    { store_id: 1, start_us: 0, us: 199_000, failed: 'not leader', store: {} },
    {
      store_id: 2,
      start_us: id * 1e6 + 199_000,
      us: 601_000,
      failed: null,
      store: { wait_us: 50, revision_us: 950, replicate_us: 598_000, apply_us: 1_000 },
    },
  ].map((attempt) => ({ call: 'write', range_id: 2_245, ...attempt })),
});

/** Returns five-minute samples for the requested time range. */
function history(query) {
  const items = [];
  for (let at = Number(query.get('from')); at <= Number(query.get('to')); at += 300)
    items.push({ ...stats(300, 77), at_ms: at * 1000 });
  return { items };
}

function rangePage(query, count) {
  const from = Number(query.get('cursor'));
  const to = Math.min(count, from + Number(query.get('limit')));
  return {
    items: Array.from({ length: to - from }, (_, i) => range(from + i, count)),
    next_cursor: to < count ? String(to) : null,
  };
}

const JSON_ENDPOINTS = {
  '/v1/cluster': (_query, count) => clusterState(count).cluster,
  '/v1/stores': (_query, count) => ({ items: clusterState(count).stores }),
  '/v1/ranges': rangePage,
  '/v1/operators': () => ({ items: OPERATORS }),
  '/v1/decisions': () => ({ items: OPERATORS.map(decisionFor) }),
  '/v1/events': (query) => ({ items: EVENTS.slice(0, Number(query.get('limit'))) }),
  '/v1/config': () => ({ replication_factor: 3 }),
  '/v1/stats/recent': (query, _count, recent) => ({
    items: recent.filter((sample) => sample.at_ms > Number(query.get('after_ms'))),
  }),
  '/v1/upgrade': () => ({ cluster_version: '0.3', state: 'current', processes: [] }),
  '/v1/session': () => ANONYMOUS_SESSION,
  '/v1/heatmap': (_query, count) => heatmap(count),
  '/v1/stats': history,
  '/v1/rules': () => ({ items: [RULE] }),
  '/v1/rules/eu': () => RULE,
  '/v1/slow-requests': (query) =>
    query.has('cursor')
      ? { items: [slowRequest(7)] }
      : { items: [slowRequest(2)], next_cursor: '2' },
};

function clusterState(count) {
  const stores = Array.from({ length: STORES }, (_, i) => ({
    id: i + 1,
    name: `store-${i + 1}`,
    state: 'up',
    labels: { zone: 'abc'[i % 3] },
    rpc: `10.0.0.${i + 1}:7460`,
    http: `10.0.0.${i + 1}:7420`,
    capacity: { total: 2 ** 40, used: 2 ** 38 + i * 2 ** 33, available: 2 ** 39 },
    ranges: Math.floor(count / 3),
    leaders: Math.floor(count / 9),
    operators: 0,
    last_heartbeat_age_ms: 200,
    sequencer_replica: true,
    sequencer_leader: false,
    drain: null,
  }));
  const cluster = {
    id: '42',
    health: 'degraded',
    problems: [
      {
        check: 'under_replicated',
        severity: 'degraded',
        reason: 'ranges with too few replicas: 1',
      },
    ],
    routers: [],
    leader: 'placement-1',
    version: '0',
    has_launcher: false,
    members: [
      { id: 1, name: 'placement-1', role: 'leader', reachable: true, rpc: 'a:1', http: 'a:2' },
    ],
    sequencer: {
      range_id: count + 1,
      leader_store: 1,
      replicas: [1, 2, 3].map((id) => ({ id, store_id: id, role: 'voter' })),
      voters: 3,
      target_voters: 3,
      state: 'ok',
    },
    backup: { revision: '9000', time_ms: Date.now() - 3_600_000, continuous: true },
    counts: { stores: STORES, ranges: count, replicas: 3 * count, operators: 0 },
    stores: { up: STORES },
    ranges: { ok: count - 1, under: 1 },
    under_replicated_ranges: 1,
    unknown_spans: 0,
    divergent_ranges: [],
    replication_factor: 3,
    settled: true,
  };
  return { cluster, stores };
}

/** Serves a cluster of `count` ranges. Its history has `samples` samples, two seconds apart. */
export async function serve(count, samples = 1) {
  const recent = Array.from({ length: samples }, (_, age) => ({
    ...stats(2, 21 + Math.min(age, 9)),
    at_ms: Date.now() - age * 2_000,
    last_minute: stats(20, 11),
  })).reverse();
  const server = createServer(async (request, response) => {
    const { pathname: path, searchParams } = new URL(request.url, 'http://x');
    if (path in JSON_ENDPOINTS)
      return response
        .writeHead(200, { 'content-type': 'application/json' })
        .end(JSON.stringify(JSON_ENDPOINTS[path](searchParams, count, recent)));
    const name = extname(path) ? path.slice(1) : 'index.html';
    try {
      const body = await readFile(join(DIST, name));
      response
        .writeHead(200, {
          'content-type': CONTENT_TYPES[extname(name)] ?? 'application/octet-stream',
        })
        .end(body);
    } catch {
      response.writeHead(404).end();
    }
  });
  await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
  return {
    url: `http://127.0.0.1:${server.address().port}`,
    close: () => (server.closeAllConnections(), server.close()),
  };
}

/** Generates a hotspot that moves through the key space, and one that stays in place. */
function heatmap(count) {
  const [rows, columns] = [96, 120];
  const now = Math.floor(Date.now() / 60_000) * 60;
  const bucketStart = (b) => keyOf(Math.floor((b * count) / rows), count);
  const heat = (t, b) =>
    Math.max(
      0,
      Math.round(
        4_000 * Math.exp(-(((b - 20 - t / 3) / 4) ** 2)) +
          (b === 70 ? 900 : 0) +
          (((b * 7 + t * 3) % 11) - 4) * 8,
      ),
    );
  return {
    metric: 'writes',
    unit: 'operations per second',
    buckets: Array.from({ length: rows }, (_, b) => ({
      start: bucketStart(b),
      end: b + 1 === rows ? '' : bucketStart(b + 1),
    })),
    times: Array.from({ length: columns }, (_, t) => now - (columns - t) * 60),
    seconds: Array(columns).fill(60),
    values: Array.from({ length: columns }, (_, t) =>
      Array.from({ length: rows }, (_, b) => heat(t, b)),
    ),
  };
}
