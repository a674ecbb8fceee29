import { expect, test } from 'vitest';
import { fromQuery, resolve, selectSamples, toQuery } from './time-range.ts';

const parse = (query: string) => fromQuery(new URLSearchParams(query));

test('a range round-trips through the URL', () => {
  for (const range of [null, { last: 3_600 }, { from: 10, to: 20 }])
    expect(parse(toQuery(range))).toEqual(range);
});

test('an invalid range selects the default', () => {
  for (const query of ['last=-1', 'to=5', 'from=5', 'from=9&to=9', 'from=x&to=9', 'from=1&to=1e99'])
    expect(parse(query), query).toBeNull();
});

test('a relative range includes the newest sample', () => {
  expect(resolve({ last: 300 }, 1_000_400)).toEqual({ from: 701, to: 1_001 });
});

test('downsampled statistics are used only if they go back further', () => {
  const at = (...seconds: number[]) => seconds.map((s) => ({ at_ms: s * 1000 }));
  const recent = at(100, 110, 120, 130);
  expect(selectSamples(recent, at(60, 120), null)).toEqual(recent);
  expect(selectSamples(recent, at(60, 120), { from: 1, to: 130 })).toEqual(at(60, 120));
  expect(selectSamples(recent, at(60, 120), { from: 105, to: 125 })).toEqual(at(110, 120));
  // A new placement leader has less history than the page.
  expect(selectSamples(recent, at(120), { from: 1, to: 130 })).toEqual(recent);
});
