<script lang="ts">
  import KeyLabel from './KeyLabel.svelte';
  import StoreName from './StoreName.svelte';
  import { count, dateTime, microseconds } from '../lib/format';
  import { toBytes } from '../lib/keys';
  import type { SlowRequest } from '../lib/types';

  let { request, onClose }: { request: SlowRequest; onClose: () => void } = $props();

  /** Stages on a store, in order. */
  const STAGES = [
    ['wait_us', 'wait'],
    ['read_us', 'read'],
    ['scan_us', 'scan'],
    ['revision_us', 'revision allocation'],
    ['replicate_us', 'replication'],
    ['apply_us', 'apply'],
  ] as const;

  const key = $derived(toBytes(request.key ?? '', request.key_base64));
  const facts = $derived([
    ['Time', dateTime(request.at_ms)],
    ['Router', request.router],
    ['Principal', request.principal],
    ['Request ID', request.request_id],
    ['Trace ID', request.trace_id],
    ['Calls to stores', `${count(request.calls)} (${count(request.failures)} failed)`],
  ]);
  const share = (us: number): string => `${(100 * us) / Math.max(1, request.us.total)}%`;
</script>

<section
  class="panel mb-4 flex scroll-mt-24 flex-col gap-3 p-4"
  aria-label="Request details"
  {@attach (section) => section.scrollIntoView({ block: 'nearest' })}
>
  <div class="flex items-baseline gap-x-3 max-[700px]:flex-wrap">
    <h2 class="min-w-0 text-lg max-[700px]:flex-1 min-[700px]:shrink-0">
      {request.op} took {microseconds(request.us.total)}
    </h2>
    {#if key.length > 0}<p class="max-[700px]:order-last max-[700px]:w-full">
        <KeyLabel bytes={key} maxLength={200} />
      </p>{/if}
    <button class="button small ml-auto" onclick={onClose}>Close</button>
  </div>
  <dl class="grid gap-2 min-[700px]:grid-cols-3">
    {#each facts as [name, value] (name)}
      <div>
        <dt class="label">{name}</dt>
        <dd class="mono break-all">{value || '–'}</dd>
      </div>
    {/each}
  </dl>
  <ol class="flex flex-col gap-2">
    {#each request.attempts as attempt}
      <li
        class="grid grid-cols-[minmax(0,1fr)_5rem] items-center gap-x-3
          min-[700px]:grid-cols-[16rem_minmax(0,1fr)_5rem]"
      >
        <div class="flex items-center gap-2 max-[700px]:col-span-2">
          <span class="font-medium">{attempt.call}</span>
          {#if attempt.range_id !== null}
            <a class="link" href="/ranges/{attempt.range_id}">range {attempt.range_id}</a>
          {/if}
          {#if attempt.store_id !== null}<StoreName id={attempt.store_id} />{/if}
        </div>
        <div class="h-3 overflow-hidden rounded-[3px] bg-inset" aria-hidden="true">
          <div
            class="h-full min-w-px {attempt.failed ? 'bg-error' : 'bg-accent'}"
            style:margin-left={share(attempt.start_us)}
            style:width={share(attempt.us)}
          ></div>
        </div>
        <span class="num">{microseconds(attempt.us)}</span>
        <p class="flex flex-wrap gap-x-4 text-sm text-fg-subtle min-[700px]:col-start-2">
          {#if attempt.failed}<span class="text-error">{attempt.failed}</span>{/if}
          {#each STAGES as [field, name] (field)}
            {@const us = attempt.store?.[field]}
            {#if us !== undefined}<span>{name} {microseconds(us)}</span>{/if}
          {/each}
        </p>
      </li>
    {/each}
  </ol>
  {#if request.calls > request.attempts.length}
    <p class="text-sm text-fg-subtle">The log keeps only the longest calls.</p>
  {/if}
</section>
