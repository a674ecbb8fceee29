// The rate limits of users: their display, the dialog's fields and the request. Performs no I/O.

import type { DialogInput } from './feedback.svelte.ts';
import { count } from './format.ts';
import { exactSize, parseByteLimit } from './size.ts';
import type { Credential, Limits, User } from './types.ts';

const FIELDS = [
  ['requests_per_second', 'Requests per second'],
  ['bytes_per_second', 'Bytes per second'],
  ['concurrent_requests', 'Concurrent requests'],
] as const;

const MAX_COUNT = 2 ** 32 - 1;

/** A limit is 0 if there is none, and null if it differs between the user's credentials. */
export type LimitsInForce = Record<keyof Limits, number | null>;

/**
 * Returns the user's own limits, or else those of its credentials. Logins with a password are
 * unlimited in the latter case.
 */
export function limitsInForce(user: User, credentials: Credential[]): LimitsInForce {
  const sources = credentials.filter((it) => it.user === user.name).map((it) => it.limits);
  if (sources.length === 0 || user.has_password) sources.push({});

  const common = (field: keyof Limits) => {
    const [first = 0, ...rest] = (user.limits ? [user.limits] : sources).map(
      (it) => it[field] ?? 0,
    );
    return rest.every((value) => value === first) ? first : null;
  };
  return Object.fromEntries(FIELDS.map(([field]) => [field, common(field)])) as LimitsInForce;
}

/** Returns one short text per limit. */
export function describeLimits(limits: LimitsInForce): string[] {
  const { requests_per_second, bytes_per_second, concurrent_requests } = limits;
  return [
    requests_per_second && `${count(requests_per_second)} requests/s`,
    bytes_per_second && `${exactSize(bytes_per_second)}/s`,
    concurrent_requests && `${count(concurrent_requests)} concurrent`,
    Object.values(limits).includes(null) && 'varies by credential',
  ].filter((text) => typeof text === 'string');
}

/** Returns the dialog's fields. A limit that differs between credentials must be filled in. */
export function toInputs(limits: LimitsInForce): DialogInput[] {
  return FIELDS.map(([name, label]) => {
    const limit = limits[name];
    const isSize = name === 'bytes_per_second';
    return {
      name,
      label: isSize ? `${label}, such as 10 MiB` : label,
      kind: 'text',
      value: !limit ? '' : isSize ? exactSize(limit) : String(limit),
      placeholder: limit === null ? 'varies by credential' : 'unlimited',
      optional: limit !== null,
      ...(limit === null && { hint: 'Enter one limit for all credentials, or 0 for none.' }),
    };
  });
}

/** Returns the limits whose `values` differ from those `shown`. Throws if one is invalid. */
export function changedLimits(shown: LimitsInForce, values: Record<string, string>): Limits {
  const changed: Limits = {};
  for (const [name, label] of FIELDS) {
    const parse = name === 'bytes_per_second' ? parseByteLimit : parseCount;
    const limit = parse(label, values[name] ?? '');
    if (limit !== shown[name]) changed[name] = limit;
  }
  return changed;
}

function parseCount(label: string, text: string): number {
  if (!/^\d*$/.test(text.trim()) || Number(text) > MAX_COUNT)
    throw new Error(`${label} must be a whole number up to ${count(MAX_COUNT)}, got "${text}".`);
  return Number(text);
}
