// Cluster health summary for the overview page. Performs no I/O.
//
// The summary is never better than the health that the placement driver reports. The console adds
// links, progress and early warnings.

import { count, duration, humanize, plural } from './format.ts';
import type { Cluster, StatsSample, Operator, Range, Sequencer, Store } from './types.ts';

export type Severity = 'ok' | 'warn' | 'error';

export interface Finding {
  severity: Severity;
  /** The problem. */
  title: string;
  /** Its impact, or the repair in progress. */
  detail: string;
  /** Link to the relevant page. */
  href: string;
  /** The placement driver's health check that this finding describes in more detail. */
  check?: string;
}

export interface HealthSummary {
  severity: Severity;
  title: string;
  detail: string;
  findings: Finding[];
}

const DISK_CRITICAL_FRACTION = 0.9;
const DISK_WARNING_FRACTION = 0.8;

/** The summary while the console has no connection, when the last known health may be outdated. */
export const disconnected = (unreachable: string[]): HealthSummary => ({
  severity: 'warn',
  title: 'Health unknown',
  detail: 'The data on this page is out of date.',
  findings: [
    ...unreachable.map((process) => ({
      severity: 'warn' as const,
      title: `Cannot reach ${process}`,
      detail: 'Start it, or check its network.',
      href: '/stores',
    })),
    {
      severity: 'warn',
      title: 'The placement driver is unreachable',
      detail: 'This member is down or has no leader. Run holdfast status to check the processes.',
      href: '/settings',
    },
  ],
});

/** Title and page of the placement driver's health checks. */
const CHECKS: Record<string, [string, string]> = {
  no_range_map: ['The range map is incomplete', '/stores'],
  sequencer_unavailable: ['The sequencer is unavailable', '/stores'],
  sequencer_under_replicated: ['The sequencer is under-replicated', '/stores'],
  ranges_unavailable: ['Ranges are unavailable', '/stores'],
  puts_rejected: ['Puts are rejected', '/stores'],
  no_router: ['Clients cannot reach the cluster', '/settings'],
  server_not_up: ['A server needs attention', '/stores'],
  store_not_up: ['A store needs attention', '/stores'],
  no_redundancy: ['Too few hosts', '/stores'],
  not_settled: ['Waiting for store heartbeats', '/stores'],
  replicas_lagging: ['Replicas are not keeping up', '/ranges'],
  disk_full: ['A disk is full', '/stores'],
  link_broken: ['A network link is broken', '/stores'],
  disk_slow: ['A disk is slow', '/stores'],
  router_not_up: ['A router needs attention', '/settings'],
  rule_violated: ['A placement rule is not met', '/rules'],
  restore_unfinished: ['A restore has not finished', '/ranges'],
  repair_disabled: ['Repair is off', '/settings'],
  placement_member_not_up: ['A placement member needs attention', '/settings'],
};

export function assessHealth(
  cluster: Cluster,
  stores: Store[],
  ranges: Range[],
  operators: Operator[],
  sample?: StatsSample,
  heartbeatMs = 1_000,
): HealthSummary {
  // A longer silence means a missed heartbeat. With a higher threshold, a killed store would take
  // more than three seconds to be reported.
  const maxHeartbeatAgeMs = heartbeatMs * 2.2;
  const fails = (name: string) => cluster.problems.some(({ check }) => check === name);
  // A new placement leader does not know the range leaders yet.
  const awaitsReports =
    fails('not_settled') ||
    stores.some((store) => store.state === 'suspect' && store.last_heartbeat_age_ms === null);
  const hosts = storeFindings(cluster, stores, maxHeartbeatAgeMs);
  // Missing replicas follow from a missing host, unless the placement driver reports them too.
  const isExplained = ({ check }: Finding) =>
    check === 'under_replicated' && !fails(check) && (hosts.length > 0 || fails('no_redundancy'));
  const findings = [
    ...divergenceFindings(cluster, stores),
    ...hosts,
    ...(awaitsReports ? [] : rangeFindings(cluster, ranges, operators)),
    ...diskFindings(stores),
    ...trafficFindings(sample),
  ].filter((finding) => !isExplained(finding));
  findings.push(...remainingProblems(cluster, findings));
  const order: Severity[] = ['error', 'warn', 'ok'];
  findings.sort((a, b) => order.indexOf(a.severity) - order.indexOf(b.severity));
  const worst = findings[0]?.severity ?? 'ok';
  if (worst === 'ok') {
    const up = stores.filter((store) => store.state === 'up').length;
    const replicas = ranges.some((range) => range.rule)
      ? 'its replicas'
      : plural(Math.min(cluster.replication_factor, up), 'replica');
    const detail =
      `${plural(cluster.counts.ranges, 'range')} on ${plural(up, hostNoun(cluster, stores))}, ` +
      `each with ${replicas} and a leader.`;
    return { severity: 'ok', title: 'Healthy', detail, findings };
  }
  const headlines = {
    error: ['Critical', 'The issues below need immediate attention.'],
    warn: ['Degraded', 'No data is known to be unavailable.'],
  } as const;
  const [title, detail] = headlines[worst];
  return { severity: worst, title, detail, findings };
}

function divergenceFindings(cluster: Cluster, stores: Store[]): Finding[] {
  return cluster.divergent_ranges.map((divergence) => {
    const suspects = divergence.replicas
      .filter((replica) => replica.suspect)
      .map(({ store_id }) => stores.find(({ id }) => id === store_id)?.name ?? store_id);
    const explanation =
      suspects.length === 0
        ? 'No majority of the replicas agrees.'
        : `The data on ${suspects.join(', ')} differs from the majority.`;
    return {
      severity: 'error' as const,
      check: 'replicas_diverged',
      title: `Range ${divergence.range_id} has inconsistent replicas`,
      detail: `${explanation} See HoldfastReplicasDiverged in the runbook.`,
      href: `/ranges/${divergence.range_id}`,
    };
  });
}

function rangeFindings(cluster: Cluster, ranges: Range[], operators: Operator[]): Finding[] {
  const findings: Finding[] = [];
  const inState = (state: Range['state']) => ranges.filter((range) => range.state === state);
  const [leaderless, under, down] = [
    inState('no_leader'),
    inState('under'),
    inState('down_replica'),
  ];
  if (leaderless.length > 0) {
    findings.push({
      severity: 'error',
      check: 'ranges_unavailable',
      title: `${plural(leaderless.length, 'range has', 'ranges have')} no leader`,
      detail: 'The affected keys are unavailable until quorum is restored.',
      href: leaderless[0] ? `/ranges/${leaderless[0].id}` : '/ranges',
    });
  }
  const underReplicated = new Set([...under, ...down].map((range) => range.id));
  if (underReplicated.size > 0) {
    const repairing = operators.filter(
      (operator) => operator.state === 'running' && underReplicated.has(operator.range_id),
    ).length;
    findings.push({
      severity: 'warn',
      check: 'under_replicated',
      title: `${plural(underReplicated.size, 'range is', 'ranges are')} under-replicated`,
      detail:
        repairing > 0
          ? `${plural(repairing, 'repair')} in progress.`
          : 'Another failure may cause loss of quorum.',
      href: '/ranges?state=unhealthy',
    });
  }
  if (cluster.unknown_spans > 0) {
    findings.push({
      severity: 'warn',
      check: 'unknown_spans',
      title: `${plural(cluster.unknown_spans, 'gap')} in the range map`,
      detail: 'Waiting for stores to report a split.',
      href: '/ranges',
    });
  }
  return findings;
}

/** Returns true if `name` is a server: one process with a placement member, store and router. */
export function isServer(cluster: Cluster | null, name: string): boolean {
  return cluster?.members.some((member) => member.server && member.name === name) ?? false;
}

/** Returns the word for the cluster's hosts. */
export function hostNoun(cluster: Cluster | null, stores: Store[]): 'server' | 'store' {
  return stores.length > 0 && stores.every(({ name }) => isServer(cluster, name))
    ? 'server'
    : 'store';
}

/** Returns one store for each host, by name. A replacement hides the lost store. */
export function currentStores(stores: Store[]): Store[] {
  return stores
    .filter(({ id, name }) => !stores.some((it) => it.name === name && it.id > id))
    .sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
}

/** Counts the sequencer's voters whose stores respond. */
export function liveVoters({ replicas }: Pick<Sequencer, 'replicas'>, stores: Store[]): number {
  const responding = stores.filter(({ state }) =>
    ['up', 'draining', 'decommissioning'].includes(state),
  );
  return replicas.filter(
    ({ role, store_id }) => role === 'voter' && responding.some(({ id }) => id === store_id),
  ).length;
}

function storeFindings(cluster: Cluster, stores: Store[], maxHeartbeatAgeMs: number): Finding[] {
  return currentStores(stores).flatMap((store): Finding[] => {
    const { id, name, state, drain, last_heartbeat_age_ms: age } = store;
    const check = isServer(cluster, name) ? 'server_not_up' : 'store_not_up';
    const finding = (problem: string, detail: string): Finding[] => [
      { severity: 'warn', check, title: `${name} is ${problem}`, detail, href: `/stores/${id}` },
    ];
    const lastSeen =
      age == null
        ? 'No heartbeat since the placement leader changed.'
        : `Last heartbeat ${duration(age)} ago.`;

    if (state === 'down') {
      return finding(
        'down',
        `${lastSeen} It has ${plural(store.ranges, 'replica')}. Start it again.`,
      );
    }
    if (state === 'lost') return finding('lost', 'Its data was abandoned. Start it again.');
    // A new placement leader has no heartbeats at first.
    if (age == null && cluster.problems.some((it) => it.check === 'not_settled')) return [];
    if (state === 'suspect' || (state === 'up' && (age ?? 0) >= maxHeartbeatAgeMs)) {
      return finding('missing heartbeats', lastSeen);
    }
    if (drain) {
      const left =
        state === 'draining'
          ? plural(drain.leaders_left, 'leader')
          : plural(drain.ranges_left, 'range');
      return finding(state, drain.problems[0] ?? `${left} remaining.`);
    }
    const lost = stores.find((it) => it.name === name && it.state === 'lost');
    return lost ? finding('being rebuilt', `${plural(lost.ranges, 'range')} remaining.`) : [];
  });
}

/** Returns at most one finding for all stores, since stores that share a disk fill it together. */
function diskFindings(stores: Store[]): Finding[] {
  const diskUsage = (store: Store): number =>
    store.capacity && store.capacity.total > 0
      ? 1 - store.capacity.available / store.capacity.total
      : 0;
  const almostFull = stores.filter(
    (store) => store.state !== 'down' && diskUsage(store) >= DISK_WARNING_FRACTION,
  );
  if (almostFull.length === 0) return [];
  const maxUsage = Math.max(...almostFull.map(diskUsage));
  const subject =
    almostFull.length === 1
      ? `Disk on ${almostFull[0]?.name} is`
      : `Disks on ${count(almostFull.length)} stores are`;
  return [
    {
      severity: maxUsage >= DISK_CRITICAL_FRACTION ? 'error' : 'warn',
      title: `${subject} ${Math.floor(maxUsage * 100)}% full`,
      detail: 'Writes are rejected when a disk is almost full.',
      href: almostFull.length === 1 ? `/stores/${almostFull[0]?.id}` : '/stores',
    },
  ];
}

/** Returns a finding for each problem of the cluster that `findings` does not cover. */
function remainingProblems(cluster: Cluster, findings: Finding[]): Finding[] {
  return cluster.problems
    .filter(({ check }) => !findings.some((finding) => finding.check === check))
    .map(({ check, severity, reason }) => {
      const [title, href] = CHECKS[check] ?? [capitalize(humanize(check)), '/stores'];
      const detail = `${capitalize(reason)}.`;
      return { severity: severity === 'critical' ? 'error' : 'warn', title, detail, href };
    });
}

function capitalize(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

function trafficFindings(sample?: StatsSample): Finding[] {
  const failed = sample?.traffic.failed ?? 0;
  if (failed < 0.05) return [];
  return [
    {
      severity: 'warn',
      title: `${plural(Math.round(Math.max(1, failed)), 'failed request')} per second`,
      detail: 'Routers are rejecting requests or cannot reach a leader.',
      href: '/writes',
    },
  ];
}
