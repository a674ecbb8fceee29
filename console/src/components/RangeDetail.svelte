<script lang="ts">
  import KeyLabel from './KeyLabel.svelte';
  import StatusBadge from './StatusBadge.svelte';
  import StoreName from './StoreName.svelte';
  import { merge, move, scatter, split, transferLeader } from '../lib/actions';
  import { timeAgo, bytes, count, plural, rate, humanize } from '../lib/format';
  import { toQueryValue } from '../lib/keys';
  import { live, type DecodedRange } from '../lib/live.svelte';
  import type { Replica } from '../lib/types';
  import { session } from '../lib/session.svelte';

  let { range }: { range: DecodedRange } = $props();

  const i = $derived(live.ranges.findIndex((other) => other.id === range.id));
  const [previous, next] = $derived([live.ranges[i - 1], live.ranges[i + 1]]);
  const operators = $derived(
    live.operators.filter((operator) => operator.range_id === range.id).slice(0, 6),
  );
  const isBusy = $derived(range.operator_id !== null);

  function formatLag(replica: Replica): string {
    if (replica.store_id === range.leader_store) return '–';
    if (replica.live === false) return 'unreachable';
    if (replica.lag_entries === null) return '?';
    return replica.lag_entries === 0 ? '0' : plural(replica.lag_entries, 'entry', 'entries');
  }
</script>

<aside class="panel flex flex-col gap-4 p-4" aria-label="Details of range {range.id}">
  <div class="flex items-center gap-3">
    <h2 class="text-lg">Range {range.id}</h2>
    <StatusBadge state={range.state} />
    <div class="ml-auto flex items-center gap-1">
      <a
        class="button small {previous ? '' : 'pointer-events-none opacity-40'}"
        href={previous ? `/ranges/${previous.id}` : undefined}
        aria-label="Previous range"
      >
        ←
      </a>
      <a
        class="button small {next ? '' : 'pointer-events-none opacity-40'}"
        href={next ? `/ranges/${next.id}` : undefined}
        aria-label="Next range"
      >
        →
      </a>
      <a class="pl-2 text-fg-subtle hover:text-fg" href="/ranges" aria-label="Close">×</a>
    </div>
  </div>
  <dl class="grid grid-cols-[8.5rem_1fr] gap-y-1">
    <dt class="text-fg-subtle">Start key</dt>
    <dd><KeyLabel bytes={range.startKey} maxLength={200} /></dd>
    <dt class="text-fg-subtle">End key (exclusive)</dt>
    <dd><KeyLabel bytes={range.endKey} end maxLength={200} /></dd>
    <dt class="text-fg-subtle">Approx. size</dt>
    <dd>
      <div>{plural(range.keys, 'key')}, {bytes(range.size_bytes)}</div>
      <a class="link" href="/data?start={toQueryValue(range.startKey)}">Browse keys</a>
    </dd>
    <dt class="text-fg-subtle">Traffic</dt>
    <dd>{rate(range.reads_per_second)} reads/s, {rate(range.writes_per_second)} writes/s</dd>
    <dt class="text-fg-subtle">Epoch</dt>
    <dd>bounds {range.epoch.bounds}, membership {range.epoch.membership}</dd>
    {#if range.rule}
      <dt class="text-fg-subtle">Placement rule</dt>
      <dd><a class="link break-all" href="/rules">{range.rule}</a></dd>
    {/if}
  </dl>
  <table class="data-table">
    <thead>
      <tr>
        <th class="!px-1">Replica</th>
        <th class="!px-1">Store</th>
        <th class="!px-1">Role</th>
        <th class="num !px-1"> Lag </th>
      </tr>
    </thead>
    <tbody>
      {#each range.replicas as replica (replica.id)}
        <tr>
          <td class="!px-1 text-fg-subtle">{replica.id}</td>
          <td class="!px-1"><StoreName id={replica.store_id} /></td>
          <td class="!px-1">
            {replica.store_id === range.leader_store
              ? 'leader'
              : replica.role === 'voter'
                ? 'follower'
                : replica.role}
          </td>
          <td class="num !px-1 {replica.live === false ? 'text-warn' : 'text-fg-subtle'}">
            {formatLag(replica)}
          </td>
        </tr>
      {/each}
    </tbody>
  </table>
  <div class="flex flex-wrap gap-1">
    <button
      class="button small"
      disabled={isBusy}
      {...session.adminAttrs}
      onclick={() => split(range)}
    >
      Split
    </button>
    <button
      class="button small"
      disabled={isBusy || !next}
      {...session.adminAttrs}
      onclick={() => merge(range)}
    >
      Merge →
    </button>
    <button
      class="button small"
      disabled={isBusy}
      {...session.adminAttrs}
      onclick={() => move(range)}
    >
      Move
    </button>
    <button
      class="button small"
      disabled={isBusy}
      {...session.adminAttrs}
      onclick={() => transferLeader(range)}
    >
      Transfer leader
    </button>
    <button
      class="button small"
      disabled={isBusy}
      {...session.adminAttrs}
      onclick={() => scatter(range)}
    >
      Scatter
    </button>
  </div>
  {#if operators.length > 0}
    <div>
      <p class="label pb-1">Recent operators</p>
      <ul class="flex flex-col gap-1">
        {#each operators as operator (operator.id)}
          <li class="flex flex-wrap items-baseline gap-x-2">
            <a class="min-w-0 flex-1 hover:underline" href="/operators/{operator.id}">
              {humanize(operator.kind)}
            </a>
            {#if operator.state === 'running'}
              <span class="text-sm text-accent">
                {count(operator.progress.done)}/{count(operator.progress.total)}
              </span>
            {:else}
              <StatusBadge state={operator.state} />
            {/if}
            <span class="w-16 text-right text-xs text-fg-subtle">
              {timeAgo(operator.ended_ms ?? operator.created_ms, live.now)}
            </span>
            <p class="w-full text-sm text-fg-subtle">{operator.reason ?? operator.why}</p>
          </li>
        {/each}
      </ul>
    </div>
  {/if}
</aside>
