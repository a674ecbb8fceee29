<script lang="ts">
  import { MediaQuery } from 'svelte/reactivity';
  import Page from '../components/Page.svelte';
  import VirtualList from '../components/VirtualList.svelte';
  import StatusBadge from '../components/StatusBadge.svelte';
  import StoreName from '../components/StoreName.svelte';
  import { cancel } from '../lib/actions';
  import { listAll } from '../lib/api';
  import { timeAgo, timeOfDay, count, duration, plural, humanize } from '../lib/format';
  import { toBytes, formatKey } from '../lib/keys';
  import { live } from '../lib/live.svelte';
  import { Poll } from '../lib/poll.svelte';
  import { route } from '../lib/route.svelte';
  import type { Decision, Operator, Step } from '../lib/types';
  import { session } from '../lib/session.svelte';

  let tab = $state<'operators' | 'taken' | 'rejected'>('operators');
  let scheduler = $state('any');

  const isNarrow = new MediaQuery('width < 700px');
  const log = new Poll(() => listAll<Decision>('/v1/decisions'));
  const allDecisions = $derived(
    [...(log.value ?? [])].sort((a, b) => b.at_ms - a.at_ms || b.id - a.id),
  );
  const selected = $derived(
    live.operators.find((operator) => operator.id === Number(route.itemId)),
  );
  const running = $derived(live.operators.filter((operator) => operator.state === 'running'));
  const finished = $derived(live.operators.filter((operator) => operator.state !== 'running'));
  const schedulers = $derived(
    [...new Set(allDecisions.map((decision) => decision.scheduler))].sort(),
  );
  const decisions = $derived(
    allDecisions.filter(
      (decision) =>
        decision.verdict === tab && (scheduler === 'any' || decision.scheduler === scheduler),
    ),
  );
  const counts = $derived({
    taken: allDecisions.filter((decision) => decision.verdict === 'taken').length,
    rejected: allDecisions.filter((decision) => decision.verdict === 'rejected').length,
  });

  const tabs = $derived([
    ['operators', `Operators ${count(live.operators.length)}`],
    ['taken', `Accepted ${counts.taken}`],
    ['rejected', `Rejected ${counts.rejected}`],
  ] as const);

  function describeChange(item: Operator | Decision): string {
    const change = item.change ?? {};
    const { from_store: from, to_store: to, on_store: on } = change;
    if (from && to) return `${live.storeName(from)} → ${live.storeName(to)}`;
    if (from) return `from ${live.storeName(from)}`;
    if (to) return `→ ${live.storeName(to)}`;
    if (on) return `on ${live.storeName(on)}`;
    if (change.key) return `at ${formatKey(toBytes(change.key, change.key_base64))}`;
    if (change.replica_id) return `replica ${change.replica_id}`;
    return '';
  }

  function describeStep(step: Step): string {
    const location = step.store_id === undefined ? '' : ` on ${live.storeName(step.store_id)}`;
    return `${humanize(step.name)}${location}`;
  }
</script>

<Page
  title="Operators and decisions"
  description="Running and finished operators, and the scheduler decisions behind them."
>
  {#snippet actions()}
    <div
      role="tablist"
      aria-label="View"
      class="flex rounded-[6px] border border-line-strong p-0.5"
    >
      {#each tabs as [name, label] (name)}
        <button
          role="tab"
          aria-selected={tab === name}
          class="cursor-pointer rounded-[4px] px-2.5 py-0.5 text-sm
            {tab === name ? 'bg-accent-soft font-semibold' : 'text-fg-muted hover:text-fg'}"
          onclick={() => (tab = name)}
        >
          {label}
        </button>
      {/each}
    </div>
  {/snippet}

  {#if tab === 'operators'}
    <div class="flex flex-col gap-4">
      <section class="panel">
        <h2 class="px-4 pt-3 pb-2">Running</h2>
        {#if running.length === 0}
          <p class="px-4 pb-4 text-fg-subtle">No running operators.</p>
        {/if}
        <ul class="divide-y divide-line">
          {#each running.slice(0, 60) as operator (operator.id)}
            <li class="flex flex-col gap-2 px-4 py-3" data-operator={operator.id}>
              <div class="flex flex-wrap items-baseline gap-x-3">
                <span class="font-semibold">{humanize(operator.kind)}</span>
                <a class="link" href="/ranges/{operator.range_id}">range {operator.range_id}</a>
                <span class="text-fg-muted">{describeChange(operator)}</span>
                <span class="text-fg-subtle">{operator.why}</span>
                <span class="ml-auto text-sm text-fg-subtle">
                  {operator.source}, {duration(live.now - operator.created_ms)}
                </span>
                <button
                  class="button small danger"
                  {...session.adminAttrs}
                  onclick={() => cancel(operator)}
                >
                  Cancel
                </button>
              </div>
              {@render steps(operator)}
            </li>
          {/each}
        </ul>
      </section>
      {#if selected && selected.state !== 'running'}
        <section class="panel flex flex-col gap-2 p-4">
          <div class="flex flex-wrap items-baseline gap-x-3">
            <h2>Operator {selected.id}: {humanize(selected.kind)}</h2>
            <a class="link" href="/ranges/{selected.range_id}">range {selected.range_id}</a>
            <span class="text-fg-muted">{describeChange(selected)}</span>
            <StatusBadge state={selected.state} />
            <a class="ml-auto text-fg-subtle hover:text-fg" href="/operators" aria-label="Close">
              ×
            </a>
          </div>
          <p class="text-fg-muted">
            {selected.why}. Source: {selected.source}. Started {timeOfDay(
              selected.created_ms,
            )}{selected.ended_ms
              ? `, took ${duration(selected.ended_ms - selected.created_ms)}`
              : ''}.
          </p>
          {#if selected.reason}
            <p class="text-error">{selected.reason}</p>
          {/if}
          {@render steps(selected)}
        </section>
      {/if}
      <section class="panel">
        <h2 class="px-4 pt-3 pb-2">Recently finished</h2>
        <div class="operator-row border-b border-line pb-1 text-xs font-medium text-fg-subtle">
          <span class="num narrow-hidden">ID</span>
          <span>Type</span>
          <span>Range</span>
          <span class="narrow-hidden">Details</span>
          <span>Result</span>
          <span class="num narrow-hidden">Duration</span>
          <span class="num"> Finished </span>
        </div>
        <VirtualList items={finished} key={(operator) => operator.id} rowHeight={50} height={550}>
          {#snippet row(operator)}
            <a
              href="/operators/{operator.id}"
              class="operator-row h-full content-center items-center border-b border-line/70
                hover:bg-inset
                {selected?.id === operator.id ? 'bg-accent-soft' : ''}"
            >
              <span class="num narrow-hidden text-fg-subtle">{operator.id}</span>
              <span class="truncate">{humanize(operator.kind)}</span>
              <span class="text-fg-muted">{operator.range_id}</span>
              <span class="narrow-hidden truncate text-fg-muted">{describeChange(operator)}</span>
              <span class="truncate"><StatusBadge state={operator.state} /></span>
              <span class="num narrow-hidden text-fg-subtle">
                {operator.ended_ms ? duration(operator.ended_ms - operator.created_ms) : ''}
              </span>
              <span class="num text-fg-subtle">
                {timeAgo(operator.ended_ms ?? operator.created_ms, live.now)}
              </span>
              <span
                class="col-[2/-1] truncate text-sm text-fg-subtle max-[700px]:col-span-full"
                title={operator.reason ?? operator.why}
              >
                {operator.reason ?? operator.why}
              </span>
            </a>
          {/snippet}
        </VirtualList>
        {#if finished.length === 0}
          <p class="px-4 py-3 text-fg-subtle">No finished operators.</p>
        {/if}
      </section>
    </div>
  {:else}
    <section class="panel">
      <div class="flex flex-wrap items-center gap-3 px-4 pt-3 pb-2">
        <h2>{plural(decisions.length, 'decision')}</h2>
        <span class="text-sm text-fg-subtle">
          {tab === 'taken' ? 'accepted' : 'rejected (re-evaluated on each pass)'}
          since {live.cluster?.leader} became leader
        </span>
        <select class="field ml-auto" bind:value={scheduler} aria-label="Scheduler">
          <option value="any">All schedulers</option>
          {#each schedulers as name (name)}
            <option value={name}>
              {humanize(name)}
            </option>
          {/each}
        </select>
      </div>
      <VirtualList
        items={decisions}
        key={(decision) => decision.id}
        rowHeight={isNarrow.current ? 140 : 74}
        height={620}
      >
        {#snippet row(decision)}
          <div class="flex h-full flex-col justify-center gap-0.5 border-t border-line/70 px-4">
            <div class="flex items-baseline gap-x-3 max-[700px]:flex-wrap">
              <span class="w-28 shrink-0 font-semibold">{humanize(decision.scheduler)}</span>
              <a class="link shrink-0" href="/ranges/{decision.range_id}">
                range {decision.range_id}
              </a>
              <span class="max-w-full shrink-0 truncate text-fg-muted">
                {decision.kind ? humanize(decision.kind) : 'no valid action'}
                {describeChange(decision)}
              </span>
              <span class="ml-auto shrink-0 text-xs text-fg-subtle">
                {decision.count > 1 ? `${count(decision.count)} times, last ` : ''}{timeAgo(
                  decision.at_ms,
                  live.now,
                )}
              </span>
            </div>
            <p class="truncate text-sm text-fg-subtle min-[700px]:pl-31" title={decision.why}>
              {decision.why}
            </p>
            <div class="flex items-center gap-x-3 text-sm max-[700px]:flex-wrap min-[700px]:pl-31">
              {#if decision.operator_id !== null}
                <a
                  class="link"
                  href="/operators/{decision.operator_id}"
                  onclick={() => (tab = 'operators')}
                >
                  operator {decision.operator_id}
                </a>
              {:else}
                <span class="truncate text-warn" title={decision.reason}>
                  {decision.reason}
                </span>
              {/if}
              {#each decision.scores.slice(0, 4) as score (score.store_id)}
                <span class="text-fg-subtle">
                  <StoreName id={score.store_id} link={false} />
                  {score.score.toFixed(2)}
                </span>
              {/each}
            </div>
          </div>
        {/snippet}
      </VirtualList>
      {#if decisions.length === 0}
        <p class="px-4 py-3 text-fg-subtle">No decisions.</p>
      {/if}
    </section>
  {/if}
</Page>

{#snippet steps(operator: Operator)}
  <ol class="flex flex-wrap gap-x-1.5 gap-y-1 text-sm">
    {#each operator.steps as step, i (i)}
      <li
        class="rounded-[4px] px-1.5
          {step.state === 'done'
          ? 'bg-inset text-fg-subtle'
          : step.state === 'running'
            ? 'bg-accent-soft font-medium text-fg'
            : 'text-fg-subtle outline outline-1 -outline-offset-1 outline-line'}"
        aria-current={step.state === 'running' ? 'step' : undefined}
      >
        {step.state === 'done' ? '✓ ' : ''}{describeStep(step)}
      </li>
    {/each}
  </ol>
{/snippet}

<style>
  .operator-row {
    display: grid;
    grid-template-columns: 3rem 8rem 3.5rem minmax(6rem, 1fr) 6.5rem 4.5rem 5rem;
    column-gap: 0.75rem;
    padding-inline: 1rem;
  }
  @media (max-width: 999px) {
    .operator-row {
      grid-template-columns: 2.5rem 7rem 3rem minmax(5rem, 1fr) 6rem 4rem 4.5rem;
    }
  }
  @media (width < 700px) {
    .operator-row {
      grid-template-columns: minmax(0, 1fr) 2.5rem 4.75rem 4.5rem;
      column-gap: 0.5rem;
    }
    .narrow-hidden {
      display: none;
    }
  }
</style>
