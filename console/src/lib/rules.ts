// Placement rules: their JSON form, the editor's fields and dry run results. Performs no I/O.

import type { Consequence } from './feedback.svelte.ts';
import { bytes as formatBytes, count, plural } from './format.ts';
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
  };
}

/** The fields that the editor changes, with their labels. It has none for the quota. */
const FIELDS = [
  ['prefix', 'Key prefix'],
  ['replicas', 'Replicas'],
  ['require', 'Required labels'],
  ['forbid', 'Forbidden labels'],
  ['leader_preference', 'Leader preference'],
] as const;

/** Returns the `stored` rule with the fields that the user has changed since `initial`. */
export function applyEdits(initial: RuleForm, edited: RuleForm, stored?: Rule): RuleSpec {
  if (!stored) return toSpec(edited);
  const changed = FIELDS.filter(([field]) => edited[field] !== initial[field]);
  const edits = Object.fromEntries(changed.map(([field]) => [field, edited[field]]));
  return { ...toSpec({ ...toForm(stored), ...edits }), max_bytes: stored.max_bytes };
}

/** Returns true if both rules have the same definition, or neither exists. */
export function isSameRule(a?: Rule, b?: Rule): boolean {
  const definition = (rule?: Rule) => JSON.stringify([toForm(rule), rule?.max_bytes]);
  return definition(a) === definition(b);
}

function describeKeys(rule: RuleSpec): string {
  const { prefix } = toForm(rule as Rule);
  return prefix ? `keys that start with "${prefix}"` : 'all keys';
}

/** Returns false if the rule has only a quota. */
export function affectsPlacement(rule: RuleSpec): boolean {
  const labels = [rule.require, rule.forbid, rule.leader_preference];
  return rule.max_bytes == null || rule.replicas != null || labels.some((list) => list?.length);
}

/** Describes the result of replacing the `stored` rule, if there is one, with `spec`. */
export function describeChange(spec: RuleSpec, stored?: Rule): Consequence[] {
  const [before, after] = [toForm(stored), toForm(spec as Rule)];
  const changed = FIELDS.filter(([field]) => stored && before[field] !== after[field]);
  const texts = changed.map(
    ([field, label]) => `${label}: ${before[field] || 'none'} → ${after[field] || 'none'}`,
  );

  const keys = describeKeys(spec);
  texts.push(
    affectsPlacement(spec)
      ? `The rule places ${keys}, unless a longer prefix has a rule.`
      : 'The rule does not affect placement.',
  );
  if (spec.max_bytes != null)
    texts.push(`It keeps its quota of ${formatBytes(spec.max_bytes)}, which counts ${keys}.`);
  return texts.map((text) => ({ text }));
}

export function describeDeletion(rule: Rule): Consequence[] {
  const keys = describeKeys(rule);
  const consequences: Consequence[] = [];
  if (rule.max_bytes != null)
    consequences.push({
      text: `The quota of ${formatBytes(rule.max_bytes)} on ${keys} will be removed.`,
      severity: 'warn',
    });
  if (affectsPlacement(rule))
    consequences.push(
      { text: `A shorter prefix's rule, or the cluster's settings, will place ${keys}.` },
      { text: 'Replicas may be removed, or move to stores that it excludes.', severity: 'warn' },
    );
  return consequences;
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
