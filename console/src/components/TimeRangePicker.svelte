<script lang="ts">
  import { untrack } from 'svelte';
  import { feedback } from '../lib/feedback.svelte';
  import { dateTime } from '../lib/format';
  import { route } from '../lib/route.svelte';
  import { fromQuery, interval, PRESETS, resolve, toQuery } from '../lib/time-range';
  import { timeline } from '../lib/timeline.svelte';

  // A range in the URL takes precedence. Otherwise the previous page's range is added to the URL.
  $effect(() => {
    const linked = fromQuery(route.query);
    if (linked) timeline.range = linked;
  });
  $effect(() => {
    void route.query;
    const query = toQuery(timeline.range);
    if (query !== location.search) untrack(() => route.replace(route.path + query));
  });

  function chooseInterval(): void {
    const { from, to } = timeline.interval ?? resolve({ last: 3_600 }, Date.now());
    const parse = (text = '') => Date.parse(text.trim().replace(' ', 'T')) / 1000;
    feedback.confirm({
      title: 'Custom time range',
      consequences: [{ text: 'Times are local. You can also drag across a chart.' }],
      inputs: [
        { name: 'from', label: 'From', kind: 'text', value: dateTime(from * 1000) },
        { name: 'to', label: 'To', kind: 'text', value: dateTime(to * 1000) },
      ],
      confirmLabel: 'Apply',
      onConfirm: async (values) => {
        const range = interval(parse(values.from), parse(values.to));
        if (!range) throw new Error('From must be before To, both as YYYY-MM-DD HH:MM:SS.');
        timeline.range = range;
        return undefined;
      },
    });
  }
</script>

<div class="flex flex-wrap gap-2">
  <select
    class="field"
    aria-label="Time range"
    bind:value={
      () => toQuery(timeline.range),
      (query) => (timeline.range = fromQuery(new URLSearchParams(query)))
    }
  >
    <option value="">Recent</option>
    {#each PRESETS as [last, label] (last)}
      <option value={toQuery({ last })}>{label}</option>
    {/each}
    {#if timeline.range && 'from' in timeline.range}
      <option value={toQuery(timeline.range)}>
        {dateTime(timeline.range.from * 1000)} to {dateTime(timeline.range.to * 1000)}
      </option>
    {/if}
  </select>
  <button class="button" onclick={chooseInterval}>Custom…</button>
</div>
