<script lang="ts">
  import KeyLabel from '../components/KeyLabel.svelte';
  import Page from '../components/Page.svelte';
  import SlowRequestDetail from '../components/SlowRequestDetail.svelte';
  import TimeRangePicker from '../components/TimeRangePicker.svelte';
  import { listAll } from '../lib/api';
  import { dateTime, microseconds } from '../lib/format';
  import { formatKey, toBytes } from '../lib/keys';
  import { Poll } from '../lib/poll.svelte';
  import { within } from '../lib/time-range';
  import { timeline } from '../lib/timeline.svelte';
  import type { SlowRequest } from '../lib/types';

  const PARTS = ['router', 'network', 'store'] as const;
  const PART_NAMES = { router: 'Router', network: 'Network', store: 'Store' };
  const REFRESH_MS = 5_000;

  const log = new Poll(() => listAll<SlowRequest>('/v1/slow-requests'), REFRESH_MS);
  let filter = $state('');
  let order = $state('newest');
  /** Stays open after the entry has left the log. */
  let selected = $state.raw<SlowRequest | null>(null);

  const requests = $derived(
    within(log.value ?? [], timeline.interval)
      .filter(matches)
      .sort((a, b) => (order === 'newest' ? b.at_ms - a.at_ms : b.us.total - a.us.total)),
  );

  const keyOf = (request: SlowRequest) => toBytes(request.key ?? '', request.key_base64);

  function matches(request: SlowRequest): boolean {
    const { op, principal, router, request_id, trace_id } = request;
    const fields = [formatKey(keyOf(request)), op, principal, router, request_id, trace_id];
    return fields.some((field) => field?.toLowerCase().includes(filter.trim().toLowerCase()));
  }
</script>

<Page
  title="Slow requests"
  description="Requests that exceeded their router's slow_request_ms."
  failure={log.failure}
>
  {#snippet actions()}
    <input
      class="field w-full min-[600px]:w-56"
      type="search"
      aria-label="Filter"
      placeholder="Key, operation, principal or ID"
      bind:value={filter}
    />
    <select class="field" aria-label="Order" bind:value={order}>
      <option value="newest">Newest first</option>
      <option value="slowest">Slowest first</option>
    </select>
    <TimeRangePicker />
  {/snippet}
  {#if selected}
    {#key selected}<SlowRequestDetail request={selected} onClose={() => (selected = null)} />{/key}
  {/if}
  <section class="panel overflow-x-auto">
    <table class="data-table stacked min-[600px]:whitespace-nowrap">
      <thead>
        <tr>
          <th>Time</th>
          <th>Operation</th>
          <th>Key</th>
          <th class="num">Status</th>
          <th class="num">Total</th>
          {#each PARTS as part (part)}<th class="num">{PART_NAMES[part]}</th>{/each}
        </tr>
      </thead>
      <tbody>
        {#each requests as request}
          {@const key = keyOf(request)}
          {@const longest = Math.max(...PARTS.map((part) => request.us[part]))}
          <tr class={request.id === selected?.id ? 'bg-accent-soft' : ''}>
            <td>
              <button class="link cursor-pointer" onclick={() => (selected = request)}>
                {dateTime(request.at_ms)}
              </button>
            </td>
            <td>{request.op.split('.').at(-1)}</td>
            <td>
              {#if key.length > 0}<KeyLabel bytes={key} maxLength={32} />{/if}
            </td>
            <td data-label="Status" class="num {request.status >= 500 ? 'text-error' : ''}">
              {request.status}
            </td>
            <td data-label="Total" class="num col-span-2 font-semibold">
              {microseconds(request.us.total)}
            </td>
            {#each PARTS as part (part)}
              <td
                data-label={PART_NAMES[part]}
                class="num {request.us[part] === longest ? 'font-medium' : 'text-fg-subtle'}"
              >
                {microseconds(request.us[part])}
              </td>
            {/each}
          </tr>
        {:else}
          <tr>
            <td colspan="8" class="text-fg-subtle">
              {log.value ? 'No slow requests found.' : 'Loading…'}
            </td>
          </tr>
        {/each}
      </tbody>
    </table>
  </section>
</Page>
