// The selected time range, which all pages share, and the statistics for it.

import { untrack } from 'svelte';
import { get } from './api.ts';
import { live } from './live.svelte.ts';
import { Poll } from './poll.svelte.ts';
import { resolve, selectSamples, toQuery, type TimeRange } from './time-range.ts';
import type { StatsSample } from './types.ts';

/** The length of the server's finest downsampled interval. */
const RESOLUTION_MS = 60_000;

class Timeline {
  range = $state.raw<TimeRange>(null);
  /** A relative range ends at the newest sample, because the browser's clock may be wrong. */
  readonly interval = $derived(
    this.range && resolve(this.range, live.stats.at(-1)?.at_ms ?? live.now),
  );
}

export const timeline = new Timeline();

/** The samples in the selected range. Must be created while a component is initialized. */
export class ChartData {
  readonly #needsHistory = $derived(
    timeline.interval !== null &&
      timeline.interval.from * 1000 + RESOLUTION_MS < (live.stats[0]?.at_ms ?? Infinity),
  );
  readonly history = new Poll(async () => {
    void [timeline.range, live.connection];
    if (!this.#needsHistory) return [];
    const query = toQuery(untrack(() => timeline.interval));
    return (await get<{ items: StatsSample[] }>(`/v1/stats${query}`)).items;
  }, RESOLUTION_MS);
  readonly samples = $derived(
    selectSamples(live.stats, this.history.value ?? [], timeline.interval),
  );
  readonly times = $derived(this.samples.map((sample) => sample.at_ms));
}
