// Cluster health summary for the overview page. Performs no I/O.

import { count, duration, plural } from './format.ts';
import type { Cluster, StatsSample, Operator, Range, Store } from './types.ts';

export type Severity = 'ok' | 'warn' | 'error' | 'unknown';

export interface Finding {
  severity: Severity;
  /** The problem. */
  title: string;
  /** Its impact, or the repair in progress. */
  detail: string;
  /** Link to the relevant page. */
  href: string;
}

export interface HealthSummary {
  severity: Severity;
  title: string;
  detail: string;
  findings: Finding[];
}

const DISK_CRITICAL_FRACTION = 0.9;
const DISK_WARNING_FRACTION = 0.8;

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
  const findings = [
    ...divergenceFindings(cluster),
    ...rangeFindings(cluster, ranges, operators),
    ...storeFindings(stores, maxHeartbeatAgeMs),
    ...memberFindings(cluster),
    ...trafficFindings(sample),
  ];
  const order: Severity[] = ['error', 'warn', 'unknown', 'ok'];
  findings.sort((a, b) => order.indexOf(a.severity) - order.indexOf(b.severity));
  const worst = findings[0]?.severity ?? 'ok';
  if (!cluster.settled) {
    return {
      severity: 'unknown',
      title: 'Initializing',
      detail:
        `${cluster.leader} just became the placement leader ` +
        `and is waiting for store heartbeats.`,
      findings,
    };
  }
  if (worst === 'ok') {
    const up = stores.filter((store) => store.state === 'up').length;
    const detail =
      `${plural(cluster.counts.ranges, 'range')} on ${plural(up, 'store')}, ` +
      `each with ${plural(Math.min(cluster.replication_factor, up), 'replica')} and a leader.`;
    return { severity: 'ok', title: 'Healthy', detail, findings };
  }
  const errors = findings.filter((finding) => finding.severity === 'error').length;
  const headlines = {
    error: ['Critical', 'The issues below need immediate attention.'],
    warn: [
      'Degraded',
      'All data is available. Monitor the issues below; they may resolve automatically.',
    ],
    unknown: ['Healthy, operations in progress', 'All data is available.'],
  } as const;
  const [title, detail] = headlines[errors > 0 ? 'error' : worst];
  return { severity: worst, title, detail, findings };
}

function divergenceFindings(cluster: Cluster): Finding[] {
  return cluster.divergent_ranges.map((divergence) => {
    const suspects = divergence.replicas
      .filter((replica) => replica.suspect)
      .map((replica) => replica.store_id);
    const explanation =
      suspects.length === 0
        ? 'No majority of the replicas agrees.'
        : `The data on ${suspects.length === 1 ? 'store' : 'stores'} ${suspects.join(', ')} ` +
          `differs from the majority.`;
    return {
      severity: 'error' as const,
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
  if (cluster.counts.ranges === 0) {
    findings.push({
      severity: 'error',
      title: 'No ranges yet',
      detail: 'The first range is created when a store joins.',
      href: '/stores',
    });
  }
  if (leaderless.length > 0) {
    findings.push({
      severity: 'error',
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
      title: `${plural(cluster.unknown_spans, 'gap')} in the range map`,
      detail: 'Waiting for stores to report a split.',
      href: '/ranges',
    });
  }
  return findings;
}

function storeFindings(stores: Store[], maxHeartbeatAgeMs: number): Finding[] {
  const findings: Finding[] = [];
  for (const store of stores) {
    const href = `/stores/${store.id}`;
    const heartbeatAge = duration(store.last_heartbeat_age_ms ?? 0);
    if (store.state === 'down') {
      findings.push({
        severity: 'warn',
        title: `${store.name} is down`,
        detail: `Last heartbeat ${heartbeatAge} ago.`,
        href,
      });
    } else if (store.state === 'lost') {
      findings.push({
        severity: 'warn',
        title: `${store.name} is lost`,
        detail: 'Its data was abandoned. Its replicas are being rebuilt on other stores.',
        href,
      });
    } else if (
      store.state === 'suspect' ||
      (store.state === 'up' && (store.last_heartbeat_age_ms ?? 0) >= maxHeartbeatAgeMs)
    ) {
      findings.push({
        severity: 'warn',
        title: `${store.name} is missing heartbeats`,
        detail: `Last heartbeat ${heartbeatAge} ago.`,
        href,
      });
    } else if (store.state === 'draining' || store.state === 'decommissioning') {
      const progress = store.drain;
      const explanation =
        progress === null
          ? ''
          : store.state === 'draining'
            ? `${plural(progress.leaders_left, 'leader')} remaining.`
            : `${plural(progress.ranges_left, 'range')} remaining.`;
      findings.push({
        severity: progress && progress.problems.length > 0 ? 'warn' : 'unknown',
        title: `${store.name} is ${store.state}`,
        detail: progress?.problems[0] ?? explanation,
        href,
      });
    }
  }
  return [...findings, ...diskFindings(stores)];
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

function memberFindings(cluster: Cluster): Finding[] {
  const unreachable = cluster.members.filter((member) => !member.reachable);
  const joining = cluster.members.filter(
    (member) => member.reachable && (member.role === 'joining' || member.role === 'learner'),
  );
  return [
    ...unreachable.map((member) => ({
      severity: 'warn' as const,
      title: `${member.name} is unreachable`,
      detail: 'The placement driver stays available as long as it has a quorum.',
      href: '/settings',
    })),
    ...joining.map((member) => ({
      severity: 'unknown' as const,
      title: `${member.name} is not a voter yet`,
      detail: 'It is catching up with the other placement members.',
      href: '/settings',
    })),
  ];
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
