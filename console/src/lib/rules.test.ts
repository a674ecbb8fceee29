import { expect, test } from 'vitest';
import { toForm, toSpec } from './rules.ts';
import type { Rule } from './types.ts';

test('editing a rule without changes preserves it', () => {
  const labels = { require: ['zone=a', 'zone=b'], forbid: [], leader_preference: ['zone=b'] };
  for (const spec of [
    { prefix: '', replicas: null, ...labels },
    { prefix: ' é\\x41\n', replicas: 5, max_bytes: 9, ...labels },
    { prefix: '', prefix_base64: '/wA=', replicas: 1, ...labels },
  ])
    expect(toSpec(toForm(spec as Rule))).toEqual(spec);
});
