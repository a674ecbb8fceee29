import { expect, test } from 'vitest';
import type { UpgradeStatus } from './types.ts';
import { isUpgrading, namesByRelease, storeRelease } from './upgrade.ts';

/** Returns the status of servers kv1, kv2 and so on, with one release each. */
const status = (state: UpgradeStatus['state'], ...releases: (string | null)[]): UpgradeStatus => ({
  cluster_version: '0.9',
  finalizing_to: null,
  state,
  processes: releases.flatMap((release, i) =>
    (['placement', 'store', 'router'] as const).map((role) => ({
      role,
      name: `kv${i + 1}`,
      release,
      blocker: null,
    })),
  ),
});

test('an upgrade lasts until it is finalized and all known releases are equal', () => {
  expect(isUpgrading(status('current', '0.9.0', '0.9.0', null))).toBe(false);
  expect(isUpgrading(status('current', '0.9.0', '0.9.1'))).toBe(true);
  expect(isUpgrading(status('ready', '0.10.0', '0.10.0'))).toBe(true);
});

test('each server is listed once, under its release', () => {
  const mixed = status('mixed', '0.10.0', null, '0.9.0', '0.10.0');
  expect(namesByRelease(mixed)).toEqual([
    ['0.9.0', ['kv3']],
    ['0.10.0', ['kv1', 'kv4']],
    ['unknown', ['kv2']],
  ]);
  expect(['kv2', 'kv3'].map((name) => storeRelease(mixed, name))).toEqual(['unknown', '0.9.0']);
});
