<script lang="ts">
  import InlineCodeText from './InlineCodeText.svelte';
  import type { UpgradeStatus } from '../lib/types';
  import { isUpgrading, namesByRelease, nextStep } from '../lib/upgrade';

  let { status }: { status: UpgradeStatus } = $props();
  const [title, step] = $derived(nextStep(status));
  const blocked = $derived(status.processes.filter(({ blocker }) => blocker));
</script>

{#if isUpgrading(status)}
  <section class="panel mt-4 px-4 py-3" aria-label="Upgrade">
    <h2>{title}</h2>
    <p class="text-fg-muted">
      The cluster version is {status.cluster_version}. <InlineCodeText text={step} />
    </p>
    <ul class="mt-2 max-h-48 overflow-y-auto">
      {#each namesByRelease(status) as [release, names] (release)}
        <li class="flex gap-3">
          <span class="min-w-16 shrink-0 font-semibold">{release}</span>
          <p class="text-fg-muted">{names.join(', ')}</p>
        </li>
      {/each}
      {#each blocked as { role, name, blocker }, i (i)}
        <li><p class="text-warn">{role} {name} <InlineCodeText text={blocker ?? ''} /></p></li>
      {/each}
    </ul>
  </section>
{/if}
