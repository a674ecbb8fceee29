import { expect, test } from 'vitest';
import type { Cluster, Store } from './types.ts';
import { assessHealth, disconnected, liveVoters, storesUp } from './health.ts';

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
const failing = (check: string, severity: Cluster['health'] = 'degraded'): Cluster =>
  cluster({ health: severity, problems: [{ check, severity, reason: 'the reason' }] });
const stores = [store(1), store(2), store(3)];

test('a healthy cluster has no findings', () => {
  expect(assessHealth(cluster(), stores)).toMatchObject({
    severity: 'ok',
    findings: [],
  });
});

test('only the placement driver decides the health', () => {
  const stale = [store(1, { last_heartbeat_age_ms: 2_300 }), store(2, { state: 'suspect' })];
  expect(assessHealth(cluster(), stale)).toMatchObject({ title: 'Healthy', findings: [] });
  expect(assessHealth(failing('ranges_unavailable', 'critical'), stores)).toMatchObject({
    title: 'Critical',
    findings: [{ severity: 'error', title: 'Ranges are unavailable' }],
  });
  expect(assessHealth(cluster({ warnings: ['rule eu is risky'] }), stores)).toMatchObject({
    title: 'Healthy',
    findings: [{ detail: 'Rule eu is risky.' }],
  });
});

test('an outage without a placement leader is critical if the member says so', () => {
  const problems: Cluster['problems'] = [
    { check: 'no_router', severity: 'critical', reason: 'requests fail' },
    { check: 'process_unreachable', severity: 'degraded', reason: 'cannot reach server b' },
  ];
  const outage = disconnected({ processes: [], problems });
  expect(outage.title).toBe('Critical');
  expect(outage.findings[1]?.detail).toBe('Cannot reach server b.');
  expect(disconnected({ processes: [], problems: problems.slice(1) }).title).toBe('Health unknown');
  expect(disconnected(null).title).toBe('Health unknown');
});

test('a lost store is reported by name', () => {
  const result = assessHealth(failing('store_not_up'), [store(1, { state: 'lost' }), store(2)]);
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
    assessHealth(cluster({ health: 'critical', problems }), [store(1, { state: 'down' })]),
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
    assessHealth(degraded, stores).findings.map(({ title }) => title);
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
  expect(assessHealth(failing('store_not_up'), [decommissioning])).toMatchObject({
    severity: 'warn',
    findings: [{ detail: '4 ranges remaining.' }],
  });
});

test('stores that have yet to report are not counted as down', () => {
  expect(storesUp([store(1), store(2, { state: 'unknown' })])).toBeNull();
  expect(storesUp([store(1), store(2, { state: 'suspect' })])).toBe(1);
});

test('almost full disks form one warning', () => {
  const withFreeSpace = (available: number) => ({ capacity: { total: 100, used: 1, available } });
  const result = assessHealth(cluster(), [
    store(1, withFreeSpace(15)),
    store(2, withFreeSpace(12)),
    store(3),
  ]);
  expect(result.findings.map((finding) => [finding.severity, finding.title])).toEqual([
    ['warn', 'Disks on 2 stores are 88% full'],
  ]);
  expect(result.severity).toBe('ok');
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
    assessHealth(
      { ...failing('replicas_diverged', 'critical'), divergent_ranges: [divergence(suspects)] },
      stores,
    );
  expect(healthWith([3])).toMatchObject({
    severity: 'error',
    findings: [{ title: 'Range 7 has inconsistent replicas', href: '/ranges/7' }],
  });
  expect(healthWith([3]).findings[0]?.detail).toContain('The data on store-3 differs');
  expect(healthWith([]).findings[0]?.detail).toContain('No majority');
});
