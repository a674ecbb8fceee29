// Cluster health summary for the overview page. Performs no I/O.
//
// The summary is never better than the health that the placement driver reports. The console adds
// links, progress and early warnings.

import { count, duration, humanize, plural } from './format.ts';
import type { Cluster, StatsSample, Operator, Range, Store } from './types.ts';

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
export const DISCONNECTED: HealthSummary = {
  severity: 'warn',
  title: 'Health unknown',
  detail: 'The data on this page is out of date.',
  findings: [
    {
      severity: 'warn',
      title: 'The placement driver is unreachable',
      detail: 'This member is down or has no leader. Run holdfast status to check the processes.',
      href: '/settings',
    },
  ],
};

/** Title and page of the placement driver's health checks. */
const CHECKS: Record<string, [string, string]> = {
  no_range_map: ['The range map is incomplete', '/stores'],
  sequencer_unavailable: ['The sequencer is unavailable', '/stores'],
  sequencer_under_replicated: ['The sequencer is under-replicated', '/stores'],
  ranges_unavailable: ['Ranges are unavailable', '/stores'],
  puts_rejected: ['Puts are rejected', '/stores'],
  no_router: ['Clients cannot reach the cluster', '/settings'],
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
  const awaitsReports = cluster.problems.some(({ check }) => check === 'not_settled');
  const findings = [
    ...divergenceFindings(cluster),
    // A new placement leader does not know the range leaders yet.
    ...(awaitsReports ? [] : rangeFindings(cluster, ranges, operators)),
    ...storeFindings(stores, maxHeartbeatAgeMs),
    ...trafficFindings(sample),
  ];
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
      `${plural(cluster.counts.ranges, 'range')} on ${plural(up, 'store')}, ` +
      `each with ${replicas} and a leader.`;
    return { severity: 'ok', title: 'Healthy', detail, findings };
  }
  const headlines = {
    error: ['Critical', 'The issues below need immediate attention.'],
    warn: ['Degraded', 'Monitor the issues below; they may resolve automatically.'],
  } as const;
  const [title, detail] = headlines[worst];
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
        severity: 'warn',
        title: `${store.name} is ${store.state}`,
        detail: progress?.problems[0] ?? explanation,
        href,
      });
    }
  }
  return [
    ...findings.map((finding) => ({ ...finding, check: 'store_not_up' })),
    ...diskFindings(stores),
  ];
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
