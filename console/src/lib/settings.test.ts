import { expect, test } from 'vitest';
import { toMergePatch } from './settings.ts';

test('changes form one patch, including nested siblings', () => {
  const changes = [
    { path: ['store_down_after_ms'], value: 4_000 },
    { path: ['schedulers', 'balance'], value: false },
    { path: ['schedulers', 'merge'], value: true },
  ];
  expect(toMergePatch(changes)).toEqual({
    store_down_after_ms: 4_000,
    schedulers: { balance: false, merge: true },
  });
});
