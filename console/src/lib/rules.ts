// Placement rules: their JSON form, the editor's fields and dry run results. Performs no I/O.

import type { Consequence } from './feedback.svelte.ts';
import { count, plural } from './format.ts';
import { decodeUtf8, formatKey, parseKey, toBase64, toBytes } from './keys.ts';
import type { Rule, RuleSpec, RuleStatus } from './types.ts';

export type RuleForm = ReturnType<typeof toForm>;

export const rulePath = (name: string): string => `/v1/rules/${encodeURIComponent(name)}`;

/** Returns the editor's fields for a rule, or empty fields for a new one. */
export function toForm(rule?: Rule) {
  return {
    name: rule?.name ?? '',
    prefix: formatKey(toBytes(rule?.prefix ?? '', rule?.prefix_base64)),
    replicas: rule?.replicas ?? null,
    require: rule?.require.join(', ') ?? '',
    forbid: rule?.forbid.join(', ') ?? '',
    leader_preference: rule?.leader_preference.join(', ') ?? '',
    // The editor has no field for the quota, but must not remove it.
    max_bytes: rule?.max_bytes,
  };
}

export function toSpec(form: RuleForm): RuleSpec {
  const labels = (text: string) =>
    text
      .split(',')
      .map((label) => label.trim())
      .filter(Boolean);
  const bytes = parseKey(form.prefix);
  const prefix = decodeUtf8(bytes);
  return {
    ...(prefix === null ? { prefix: '', prefix_base64: toBase64(bytes) } : { prefix }),
    replicas: form.replicas,
    require: labels(form.require),
    forbid: labels(form.forbid),
    leader_preference: labels(form.leader_preference),
    max_bytes: form.max_bytes,
  };
}

export function describeDryRun(
  status: RuleStatus,
  storeName: (id: number) => string,
): Consequence[] {
  const stores = status.stores.map(storeName).join(', ') || 'none';
  return [
    { text: `${plural(status.replicas, 'replica')} per range. Allowed stores: ${stores}.` },
    { text: `${count(status.pending_ranges)} of ${plural(status.ranges, 'range')} must change.` },
    ...status.problems.map((text): Consequence => ({ text, severity: 'error' })),
    ...status.warnings.map((text): Consequence => ({ text, severity: 'warn' })),
  ];
}
