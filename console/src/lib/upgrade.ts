// The progress of a rolling upgrade, for the overview and the list of stores.

import { get } from './api.ts';
import type { UpgradeStatus } from './types.ts';

export const UPGRADE_POLL_MS = 5_000;

const UNKNOWN = 'unknown';

export const loadUpgrade = (): Promise<UpgradeStatus> => get('/v1/upgrade');

/** Returns true if an upgrade is unfinished, or if processes run different patch releases. */
export function isUpgrading({ state, processes }: UpgradeStatus): boolean {
  const known = new Set(processes.flatMap(({ release }) => release ?? []));
  return state !== 'current' || known.size > 1;
}

/** Returns the release of the store called `name`. */
export function storeRelease({ processes }: UpgradeStatus, name: string): string {
  return processes.find((it) => it.role === 'store' && it.name === name)?.release ?? UNKNOWN;
}

/** Returns each release, oldest first, with its processes. A server's roles share one name. */
export function namesByRelease({ processes }: UpgradeStatus): [string, string[]][] {
  const groups = new Map<string, Set<string>>();
  for (const { name, release } of processes) {
    const key = release ?? UNKNOWN;
    groups.set(key, (groups.get(key) ?? new Set<string>()).add(name));
  }
  return [...groups]
    .sort(([a], [b]) => a.localeCompare(b, 'en', { numeric: true }))
    .map(([release, names]) => [release, [...names]]);
}

/** Returns the title of the notice, and the operator's next step with commands in backticks. */
export function nextStep({ state, finalizing_to }: UpgradeStatus): [string, string] {
  switch (state) {
    case 'current':
      return ['Releases differ', 'Restart the remaining processes with the same release.'];
    case 'mixed':
      return [
        'Upgrade in progress',
        'Start or upgrade the other processes and run `holdfast upgrade finalize`, or roll back.',
      ];
    case 'ready':
      return [
        'Upgrade ready to finalize',
        'Run `holdfast upgrade finalize`. After that, you cannot roll back.',
      ];
    case 'finalizing':
      return [
        `Finalizing the upgrade to ${finalizing_to}`,
        'Start any process that is down. `holdfast upgrade finalize` waits for the end.',
      ];
  }
}
