// Cluster health summary for the overview page. Performs no I/O.
//
// The health and its problems come from the placement driver, so they match `holdfast status`. The
// console adds links, progress and early warnings, which do not change the health.

import { count, duration, humanize, plural } from './format.ts';
import type { Cluster, HealthProblem, Readiness, Sequencer, StatsSample, Store } from './types.ts';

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

const DISK_WARNING_FRACTION = 0.8;

/**
 * The summary while no placement leader responds. `readiness` is what the member that served this
 * page knows about the processes, or null if it does not respond either.
 */
export function disconnected(readiness: Readiness | null): HealthSummary {
  const findings = (readiness?.problems ?? []).map(toFinding);
  findings.push({
    severity: 'warn',
    href: '/settings',
    ...(readiness
      ? {
          title: 'The placement driver has no leader',
          detail: 'The state of the ranges is unknown until a majority of its members runs.',
        }
      : {
          title: 'The placement driver is unreachable',
          detail: 'Open the console on another member, or run `holdfast status`.',
        }),
  });
  if (findings.some(({ severity }) => severity === 'error')) {
    const detail = 'Reads and writes fail. The issues below need immediate attention.';
    return { severity: 'error', title: 'Critical', detail, findings };
  }
  const detail = 'Other data in the console is out of date.';
  return { severity: 'warn', title: 'Health unknown', detail, findings };
}

/** Title and page of the placement driver's health checks. */
const CHECKS: Record<string, [string, string]> = {
  no_range_map: ['The range map is incomplete', '/stores'],
  sequencer_unavailable: ['The sequencer is unavailable', '/stores'],
  sequencer_under_replicated: ['The sequencer is under-replicated', '/stores'],
  ranges_unavailable: ['Ranges are unavailable', '/ranges?state=unhealthy'],
  puts_rejected: ['Puts are rejected', '/stores'],
  no_router: ['Clients cannot reach the cluster', '/settings'],
  server_not_up: ['A server needs attention', '/stores'],
  store_not_up: ['A store needs attention', '/stores'],
  no_redundancy: ['Too few hosts', '/stores'],
  not_settled: ['Waiting for store heartbeats', '/stores'],
  unknown_spans: ['The range map has gaps', '/ranges'],
  under_replicated: ['Ranges are under-replicated', '/ranges?state=unhealthy'],
  zone_majority: ['Data depends on one zone', '/ranges?state=unhealthy'],
  placement_zone_majority: ['The placement driver depends on one zone', '/settings'],
  process_unreachable: ['Processes are unreachable', '/stores'],
  replicas_lagging: ['Replicas are not keeping up', '/ranges?state=unhealthy'],
  disk_full: ['A disk is full', '/stores'],
  link_broken: ['A network link is broken', '/stores'],
  tls_reload_failed: ['A TLS file cannot be reloaded', '/settings'],
  revocations_missing: ['Revocations are not replicated', '/settings'],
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
  sample?: StatsSample,
): HealthSummary {
  // Show each problem once, in more detail if the lists have any.
  const details = [...divergenceFindings(cluster, stores), ...storeFindings(cluster, stores)];
  const problems = cluster.problems.flatMap((problem) => {
    const own = details.filter(({ check }) => check === problem.check);
    return own.length > 0 ? own : [toFinding(problem)];
  });
  const findings = [
    ...problems,
    ...(cluster.warnings ?? []).map(warningFinding),
    ...diskFindings(stores),
    ...trafficFindings(sample),
  ];

  if (cluster.health === 'critical') {
    const detail = 'The issues below need immediate attention.';
    return { severity: 'error', title: 'Critical', detail, findings };
  }
  if (cluster.health === 'degraded') {
    const detail = 'No data is known to be unavailable, but another failure may change that.';
    return { severity: 'warn', title: 'Degraded', detail, findings };
  }
  const hosts = plural(cluster.stores.up ?? 0, hostNoun(cluster, stores));
  const ranges = plural(cluster.counts.ranges, 'range');
  const detail = `${ranges} on ${hosts}, each with its replicas and a leader.`;
  return { severity: 'ok', title: 'Healthy', detail, findings };
}

/** Returns the number of stores that are up, or null while some have yet to report. */
export function storesUp(stores: Store[]): number | null {
  if (stores.some(({ state }) => state === 'unknown')) return null;
  return stores.filter(({ state }) => state === 'up').length;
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

function storeFindings(cluster: Cluster, stores: Store[]): Finding[] {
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
    if (state === 'suspect') {
      return finding('missing heartbeats', `${lastSeen} Start it, or check its network.`);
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
      severity: 'warn',
      title: `${subject} ${Math.floor(maxUsage * 100)}% full`,
      detail: 'Writes are rejected when a disk is almost full.',
      href: almostFull.length === 1 ? `/stores/${almostFull[0]?.id}` : '/stores',
    },
  ];
}

function toFinding({ check, severity, reason }: HealthProblem): Finding {
  const [title, href] = CHECKS[check] ?? [capitalize(humanize(check)), '/stores'];
  const detail = `${capitalize(reason)}.`;
  return { severity: severity === 'critical' ? 'error' : 'warn', title, detail, href };
}

function warningFinding(warning: string): Finding {
  const href = warning.startsWith('rule ') ? '/rules' : '/settings';
  return { severity: 'warn', title: 'Warning', detail: `${capitalize(warning)}.`, href };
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
