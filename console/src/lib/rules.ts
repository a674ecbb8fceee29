// Placement rules: their JSON form, the editor's fields and dry run results. Performs no I/O.

import type { Consequence } from './feedback.svelte.ts';
import { bytes as formatBytes, count, plural } from './format.ts';
import { decodeUtf8, formatKey, parseKey, toBase64, toBytes } from './keys.ts';
import { exactSize, parseByteLimit } from './size.ts';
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
    quota: rule?.max_bytes == null ? '' : exactSize(rule.max_bytes),
  };
}

/** Throws if the quota is not a size. */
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
    max_bytes: parseByteLimit('Quota', form.quota) || null,
  };
}

/** The fields that the editor changes, with their labels. */
const FIELDS = [
  ['prefix', 'Key prefix'],
  ['replicas', 'Replicas'],
  ['require', 'Required labels'],
  ['forbid', 'Forbidden labels'],
  ['leader_preference', 'Leader preference'],
  ['quota', 'Quota'],
] as const;

/** Returns the `stored` rule with the fields that the user has changed since `initial`. */
export function applyEdits(initial: RuleForm, edited: RuleForm, stored?: Rule): RuleSpec {
  if (!stored) return toSpec(edited);
  const changed = FIELDS.filter(([field]) => edited[field] !== initial[field]);
  const edits = Object.fromEntries(changed.map(([field]) => [field, edited[field]]));
  const spec = toSpec({ ...toForm(stored), quota: '', ...edits });

  // The API accepts quotas that the editor does not, such as 0.
  return 'quota' in edits ? spec : { ...spec, max_bytes: stored.max_bytes };
}

/** Returns true if both rules have the same definition, or neither exists. */
export function isSameRule(a?: Rule, b?: Rule): boolean {
  return JSON.stringify(toForm(a)) === JSON.stringify(toForm(b));
}

function describeKeys(rule: RuleSpec): string {
  const { prefix } = toForm(rule as Rule);
  return prefix ? `keys that start with "${prefix}"` : 'all keys';
}

function hasPlacement(rule: RuleSpec): boolean {
  const labels = [rule.require, rule.forbid, rule.leader_preference];
  return rule.replicas != null || labels.some((list) => list?.length);
}

/** Returns false if the rule has only a quota. */
export function affectsPlacement(rule: RuleSpec): boolean {
  return rule.max_bytes == null || hasPlacement(rule);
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
  if (spec.max_bytes != null) {
    const verb = before.quota === after.quota ? 'keeps its' : 'gets a';
    texts.push(`It ${verb} quota of ${after.quota}, which counts ${keys}.`);
  }
  const consequences: Consequence[] = texts.map((text) => ({ text }));

  if (stored && !affectsPlacement(stored) && spec.max_bytes == null && !hasPlacement(spec))
    consequences.push({
      text:
        "A rule without any settings overrides a shorter prefix's rule, so replicas may move. " +
        'To remove only the quota, delete the rule instead.',
      severity: 'warn',
    });
  return consequences;
}

/** Warns if the usage that a dry run reports has already reached the quota. */
export function describeUsage({ max_bytes }: RuleSpec, { used_bytes }: RuleStatus): Consequence[] {
  if (max_bytes == null || used_bytes == null || used_bytes < max_bytes) return [];
  const text = `The keys already use ${formatBytes(used_bytes)}. Writes that add data will fail.`;
  return [{ text, severity: 'warn' }];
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
