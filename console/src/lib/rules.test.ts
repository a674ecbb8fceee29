import { expect, test } from 'vitest';
import { applyEdits, describeChange, describeDeletion, describeUsage, toForm } from './rules.ts';
import type { Rule, RuleStatus } from './types.ts';

test('editing a rule without changes preserves it', () => {
  const labels = { require: ['zone=a', 'zone=b'], forbid: [], leader_preference: ['zone=b'] };
  for (const spec of [
    { prefix: '', replicas: null, ...labels },
    { prefix: ' é\\x41\n', replicas: 5, max_bytes: 9, ...labels },
    { prefix: 'a', replicas: null, max_bytes: 0, ...labels },
    { prefix: '', prefix_base64: '/wA=', replicas: 1, ...labels },
  ])
    expect(applyEdits(toForm(spec as Rule), toForm(spec as Rule), spec as Rule)).toEqual(spec);
});

const QUOTA = {
  prefix: 'a/',
  replicas: null,
  require: [],
  forbid: [],
  leader_preference: [],
  max_bytes: 9,
};
const asRule = (spec: object) => ({ name: 'r', ...spec }) as Rule;

test('a new rule with the name of another keeps the fields that were left empty', () => {
  const stored = { ...QUOTA, forbid: ['zone=a'] };
  const spec = applyEdits(toForm(), { ...toForm(), name: 'r', replicas: 3 }, asRule(stored));
  expect(spec).toEqual({ ...stored, replicas: 3 });
  expect(describeChange(spec, asRule(stored)).map(({ text }) => text)).toEqual([
    'Replicas: none → 3',
    'The rule places keys that start with "a/", unless a longer prefix has a rule.',
    'It keeps its quota of 9 B, which counts keys that start with "a/".',
  ]);
});

test('an edit keeps what has changed since the editor was opened', () => {
  const initial = toForm(asRule(QUOTA));
  const stored = { ...QUOTA, replicas: 5, max_bytes: 20 };
  const spec = applyEdits(initial, { ...initial, prefix: 'b/' }, asRule(stored));
  expect(spec).toEqual({ ...stored, prefix: 'b/' });
});

test('deleting a rule with only a quota names the quota, and no replica change', () => {
  expect(describeDeletion(asRule(QUOTA)).map(({ text }) => text)).toEqual([
    'The quota of 9 B on keys that start with "a/" will be removed.',
  ]);
});

test('a quota is set with a unit, and removed with an empty field or 0', () => {
  const initial = toForm(asRule(QUOTA));
  const edit = (quota: string) => applyEdits(initial, { ...initial, quota }, asRule(QUOTA));
  expect(edit('2GiB')).toEqual({ ...QUOTA, max_bytes: 2 ** 31 });
  expect(describeChange(edit('2GiB'), asRule(QUOTA))[0]?.text).toBe('Quota: 9 B → 2 GiB');
  expect([edit('').max_bytes, edit('0').max_bytes]).toEqual([null, null]);
  expect(() => edit('lots')).toThrow('Quota must be a size');
});

test('removing the quota of a rule that has nothing else causes a warning', () => {
  const warnings = (stored: object) =>
    describeChange({ ...stored, max_bytes: null }, asRule(stored)).filter((it) => it.severity);
  expect(warnings(QUOTA)[0]?.text).toContain('delete the rule instead');
  expect(warnings({ ...QUOTA, replicas: 3 })).toEqual([]);
});

test('a quota that the usage has reached causes a warning', () => {
  const warnings = (used_bytes?: number) => describeUsage(QUOTA, { used_bytes } as RuleStatus);
  expect([undefined, 8, 9].map((used) => warnings(used).length)).toEqual([0, 0, 1]);
});
