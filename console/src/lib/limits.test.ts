import { expect, test } from 'vitest';
import { changedLimits, describeLimits, limitsInForce, toInputs } from './limits.ts';
import type { Credential, Limits, User } from './types.ts';

const SHOWN = { requests_per_second: 5, bytes_per_second: 1025, concurrent_requests: 0 };

function describe(user: Partial<User>, ...ofTokens: Limits[]): string[] {
  const tokens = ofTokens.map((limits) => ({ user: 'u', limits }));
  const all = [...tokens, { user: 'other', limits: { concurrent_requests: 1 } }] as Credential[];
  return describeLimits(limitsInForce({ name: 'u', ...user } as User, all));
}

test("a user's limits override those of its credentials", () => {
  expect(describe({})).toEqual([]);
  expect(describe({}, SHOWN)).toEqual(['5 requests/s', '1025 B/s']);
  expect(describe({ limits: { concurrent_requests: 8 } }, SHOWN)).toEqual(['8 concurrent']);
});

test('a limit that differs between credentials is marked, and must be filled in', () => {
  const other = { ...SHOWN, bytes_per_second: 1 };
  expect(describe({}, SHOWN, other)).toEqual(['5 requests/s', 'varies by credential']);
  expect(describe({ has_password: true }, SHOWN)).toEqual(['varies by credential']);

  const shown = { ...SHOWN, bytes_per_second: null };
  expect(toInputs(shown).map((input) => input.optional)).toEqual([true, false, true]);
  const values = { requests_per_second: '5', bytes_per_second: '0' };
  expect(changedLimits(shown, values)).toEqual({ bytes_per_second: 0 });
});

test('only edited limits change, and an empty field removes a limit', () => {
  const values = Object.fromEntries(toInputs(SHOWN).map(({ name, value }) => [name, value]));
  expect(changedLimits(SHOWN, values)).toEqual({});
  const edited = { ...values, requests_per_second: '', bytes_per_second: '2 MiB' };
  expect(changedLimits(SHOWN, edited)).toEqual({
    requests_per_second: 0,
    bytes_per_second: 2 << 20,
  });
});

test.each(['-1', '1.5', '1k', '4294967296'])('%j is not a request limit', (text) => {
  expect(() => changedLimits(SHOWN, { concurrent_requests: text })).toThrow('a whole number');
});
