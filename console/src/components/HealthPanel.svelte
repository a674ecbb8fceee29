<script lang="ts">
  import type { Snippet } from 'svelte';
  import InlineCodeText from './InlineCodeText.svelte';
  import type { HealthSummary } from '../lib/health';
  import { live } from '../lib/live.svelte';

  // The cluster's health and its findings. Without a placement leader, also each process's state.
  let { health, children }: { health: HealthSummary; children?: Snippet } = $props();

  /** Unreachable processes come first. */
  const processes = $derived(
    [...(live.readiness?.processes ?? [])].sort(
      (a, b) => Number(a.ready ?? -1) - Number(b.ready ?? -1),
    ),
  );
  const severityClasses = {
    ok: 'bg-ok',
    warn: 'bg-warn',
    error: 'bg-error',
  };
</script>

<div class="flex items-start gap-x-3.5 max-[600px]:flex-wrap">
  <span
    class="mt-2.5 size-3 shrink-0
      {health.severity === 'error' ? 'rounded-[2px]' : 'rounded-full'}
      {severityClasses[health.severity]}"
    aria-hidden="true"
  ></span>
  <div class="min-w-0 flex-1 basis-64">
    <h1
      tabindex="-1"
      class="text-2xl outline-none {health.severity === 'error' ? 'text-error' : ''}"
      data-health={health.severity}
    >
      {health.title}
    </h1>
    <p class="mt-0.5 text-lg text-fg-muted">{health.detail}</p>
  </div>
  {@render children?.()}
</div>
{#if health.findings.length > 0}
  <ul class="panel mt-4 divide-y divide-line">
    {#each health.findings as finding (finding.title + finding.detail)}
      <li>
        <a
          href={finding.href}
          class="flex flex-wrap items-baseline gap-x-3 gap-y-0.5 px-4 py-2 hover:bg-inset"
        >
          <span
            class="size-2 shrink-0 self-center
              {finding.severity === 'error' ? 'rounded-[1px]' : 'rounded-full'}
              {severityClasses[finding.severity]}"
            aria-hidden="true"
          ></span>
          <span class="font-semibold">{finding.title}</span>
          <span class="text-fg-muted"><InlineCodeText text={finding.detail} /></span>
        </a>
      </li>
    {/each}
  </ul>
{/if}
{#if processes.length > 0}
  <div class="panel mt-4 overflow-x-auto">
    <table class="data-table" aria-label="Processes">
      <thead>
        <tr><th>Process</th><th>State</th><th>Reason</th></tr>
      </thead>
      <tbody>
        {#each processes as { role, name, ready, reason } (role + name)}
          <tr>
            <td class="font-medium">{role} {name}</td>
            <td class={ready ? '' : ready === false ? 'text-warn' : 'text-error'}>
              {ready ? 'ready' : ready === false ? 'not ready' : 'unreachable'}
            </td>
            <td class="whitespace-normal text-fg-muted">{reason ?? '–'}</td>
          </tr>
        {/each}
      </tbody>
    </table>
  </div>
{/if}
