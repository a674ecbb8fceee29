import { expect, test } from 'vitest';
import { columnsByMinute, heatColor, toTimeMajor, intensity } from './heatmap.ts';

const buckets = ['a', 'b', 'c'].map((start) => ({ start, end: `${start}z` }));

test('a bucket-major map is transposed', () => {
  const byBucket = {
    metric: 'reads',
    unit: '',
    buckets,
    times: [1, 2],
    seconds: [1, 1],
    values: [
      [1, 2],
      [3, 4],
      [5, 6],
    ],
  };
  expect(toTimeMajor(byBucket).values).toEqual([
    [1, 3, 5],
    [2, 4, 6],
  ]);
  const byTime = {
    ...byBucket,
    values: [
      [1, 3, 5],
      [2, 4, 6],
    ],
  };
  expect(toTimeMajor(byTime)).toBe(byTime);
});

test('intensity runs from 0 for no load to 1 for the maximum', () => {
  expect([intensity(0, 10), intensity(10, 10), intensity(5, 0)]).toEqual([0, 1, 0]);
  expect(intensity(3, 10)).toBeGreaterThan(0.3);
  expect(heatColor(0, false)).toEqual([236, 234, 226]);
  expect(heatColor(2, true).every((channel) => channel <= 255)).toBe(true);
});

test('columns are as wide as the time that they cover', () => {
  expect(columnsByMinute({ times: [600, 780, 900], seconds: [180, 60, 60] })).toEqual([
    0, 0, 0, 1, -1, 2,
  ]);
});
