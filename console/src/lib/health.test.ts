import { expect, test } from 'vitest';
import type { Cluster, Range, Store } from './types.ts';
import { assessHealth, liveVoters } from './health.ts';

const cluster = (overrides: Partial<Cluster> = {}): Cluster => ({
  id: '1',
  health: 'ok',
  leader: 'p1',
  version: '0',
  has_launcher: false,
  members: [],
  routers: [],
  problems: [],
  sequencer: null,
  counts: { stores: 3, ranges: 1, replicas: 3, operators: 0 },
  stores: { up: 3 },
  ranges: { ok: 1 },
  under_replicated_ranges: 0,
  unknown_spans: 0,
  divergent_ranges: [],
  replication_factor: 3,
  settled: true,
  ...overrides,
});
const store = (id: number, overrides: Partial<Store> = {}): Store => ({
  id,
  name: `store-${id}`,
  state: 'up',
  labels: {},
  rpc: '',
  http: '',
  capacity: { total: 100, used: 1, available: 60 },
  ranges: 1,
  leaders: 0,
  operators: 0,
  last_heartbeat_age_ms: 100,
  sequencer_replica: false,
  sequencer_leader: false,
  drain: null,
  ...overrides,
});
const range = (state: Range['state']): Range => ({
  id: 1,
  start: '',
  end: '',
  epoch: { bounds: 1, membership: 1 },
  replicas: [],
  leader_store: state === 'no_leader' ? null : 1,
  size_bytes: 0,
  keys: 0,
  reads_per_second: 0,
  writes_per_second: 0,
  state,
  operator_id: null,
});
const stores = [store(1), store(2), store(3)];

test('a healthy cluster has no findings', () => {
  expect(assessHealth(cluster(), stores, [range('ok')], [])).toMatchObject({
    severity: 'ok',
    findings: [],
  });
});

test('a leaderless range ranks above a down store', () => {
  const result = assessHealth(
    cluster(),
    [store(1, { state: 'down' }), store(2), store(3)],
    [range('no_leader')],
    [],
  );
  expect(result.severity).toBe('error');
  expect(result.findings.map((finding) => finding.severity)).toEqual(['error', 'warn']);
});

test('missed heartbeats are reported before the store is suspect', () => {
  const severityAt = (age: number) =>
    assessHealth(cluster(), [store(1, { last_heartbeat_age_ms: age })], [range('ok')], []).severity;
  expect([severityAt(2_100), severityAt(2_300)]).toEqual(['ok', 'warn']);
});

test('a lost store is reported by name', () => {
  const result = assessHealth(
    cluster(),
    [store(1, { state: 'lost' }), store(2), store(3), store(4)],
    [range('ok')],
    [],
  );
  expect(result).toMatchObject({
    severity: 'warn',
    findings: [{ title: 'store-1 is lost', href: '/stores/1' }],
  });
});

test('every problem that the placement driver reports is shown once', () => {
  const problems: Cluster['problems'] = [
    { check: 'no_router', severity: 'critical', reason: 'no router is serving requests' },
    { check: 'store_not_up', severity: 'degraded', reason: 'store store-1 is down' },
    { check: 'future_check', severity: 'degraded', reason: 'something else' },
  ];
  expect(
    assessHealth(cluster({ problems }), [store(1, { state: 'down' })], [range('ok')], []),
  ).toMatchObject({
    title: 'Critical',
    findings: [
      { detail: 'No router is serving requests.' },
      { title: 'store-1 is down' },
      { title: 'Future check' },
    ],
  });
});

test('a dead or replaced server is one finding', () => {
  const degraded = cluster({
    members: [
      {
        id: 1,
        name: 'store-1',
        role: 'follower',
        reachable: false,
        rpc: '',
        http: '',
        server: true,
      },
    ],
    problems: [{ check: 'server_not_up', severity: 'degraded', reason: '' }],
  });
  const titles = (...stores: Store[]) =>
    assessHealth(degraded, stores, [range('down_replica')], []).findings.map(({ title }) => title);
  expect(titles(store(1, { state: 'down' }))).toEqual(['store-1 is down']);
  expect(titles(store(1, { state: 'lost' }), store(4, { name: 'store-1' }))).toEqual([
    'store-1 is being rebuilt',
  ]);
});

test('a voter counts only while its store responds', () => {
  const replicas = [1, 2, 3].map((id) => ({ id, store_id: id, role: 'voter' as const }));
  expect(liveVoters({ replicas }, [store(1, { state: 'suspect' }), store(2), store(3)])).toBe(2);
});

test('decommissioning is reported with its progress', () => {
  const decommissioning = store(1, {
    state: 'decommissioning',
    drain: { leaders_left: 0, ranges_left: 4, bytes_left: 9, problems: [] },
  });
  expect(assessHealth(cluster(), [decommissioning], [range('ok')], [])).toMatchObject({
    severity: 'warn',
    findings: [{ detail: '4 ranges remaining.' }],
  });
});

test('health is degraded until a new placement leader has settled', () => {
  const problems: Cluster['problems'] = [
    { check: 'not_settled', severity: 'degraded', reason: '' },
  ];
  expect(
    assessHealth(cluster({ settled: false, problems }), stores, [range('no_leader')], []).severity,
  ).toBe('warn');
});

test('almost full disks form one finding, and a full disk is critical', () => {
  const withFreeSpace = (available: number) => ({ capacity: { total: 100, used: 1, available } });
  const result = assessHealth(
    cluster(),
    [store(1, withFreeSpace(15)), store(2, withFreeSpace(12)), store(3)],
    [range('ok')],
    [],
  );
  expect(result.findings.map((finding) => [finding.severity, finding.title])).toEqual([
    ['warn', 'Disks on 2 stores are 88% full'],
  ]);
  expect(assessHealth(cluster(), [store(1, withFreeSpace(5))], [range('ok')], []).severity).toBe(
    'error',
  );
});

test('inconsistent replicas are reported with the minority stores', () => {
  const divergence = (suspects: number[]) => ({
    range_id: 7,
    index: 40,
    replicas: [1, 2, 3].map((id) => ({
      replica_id: id,
      store_id: id,
      suspect: suspects.includes(id),
    })),
  });
  const healthWith = (suspects: number[]) =>
    assessHealth(cluster({ divergent_ranges: [divergence(suspects)] }), stores, [range('ok')], []);
  expect(healthWith([3])).toMatchObject({
    severity: 'error',
    findings: [{ title: 'Range 7 has inconsistent replicas', href: '/ranges/7' }],
  });
  expect(healthWith([3]).findings[0]?.detail).toContain('The data on store-3 differs');
  expect(healthWith([]).findings[0]?.detail).toContain('No majority');
});
