<script lang="ts">
  import { untrack } from 'svelte';
  import { runAction } from '../lib/feedback.svelte';
  import { live } from '../lib/live.svelte';
  import { saveRule } from '../lib/rule-actions';
  import { toForm } from '../lib/rules';
  import { parseByteLimit } from '../lib/size';
  import type { Rule } from '../lib/types';

  // Edits `rule`, or creates a rule if it is undefined.
  let { rule, onClose }: { rule?: Rule; onClose: () => void } = $props();

  const LABEL_FIELDS = [
    ['require', 'Required labels', 'any store'],
    ['forbid', 'Forbidden labels', 'none'],
    ['leader_preference', 'Leader preference', 'cluster setting'],
  ] as const;

  const initial = untrack(() => toForm(rule));
  const form = $state({ ...initial });
  const storeLabels = $derived(
    new Set(
      live.stores.flatMap(({ labels }) => Object.entries(labels).map((pair) => pair.join('='))),
    ),
  );
  let quotaError = $state<string | null>(null);

  function review(event: SubmitEvent): void {
    event.preventDefault();
    try {
      if (form.quota !== initial.quota) parseByteLimit('Quota', form.quota);
    } catch (error) {
      quotaError = (error as Error).message;
      return;
    }
    void runAction(() => saveRule(initial, { ...form }, onClose));
  }
</script>

<form
  class="panel mb-4 grid gap-3 p-4 min-[700px]:grid-cols-3"
  aria-label="Rule editor"
  autocomplete="off"
  spellcheck="false"
  onsubmit={review}
>
  <label class="flex flex-col gap-1">
    <span class="label">Name</span>
    <input
      class="field mono"
      required
      readonly={rule !== undefined}
      bind:value={form.name}
      {@attach (input) => input.focus()}
    />
  </label>
  <label class="flex flex-col gap-1">
    <span class="label">Key prefix</span>
    <input class="field mono" placeholder="all keys" bind:value={form.prefix} />
  </label>
  <label class="flex flex-col gap-1">
    <span class="label">Replicas</span>
    <input
      class="field mono"
      type="number"
      min="1"
      placeholder="cluster setting"
      bind:value={form.replicas}
    />
  </label>
  {#each LABEL_FIELDS as [name, label, placeholder] (name)}
    <label class="flex flex-col gap-1">
      <span class="label">{label}</span>
      <input class="field mono" {placeholder} bind:value={form[name]} />
    </label>
  {/each}
  <label class="flex flex-col gap-1">
    <span class="label">Quota, such as 10 GiB</span>
    <input
      class="field mono"
      placeholder="none"
      aria-invalid={quotaError !== null}
      bind:value={form.quota}
      oninput={() => (quotaError = null)}
    />
  </label>
  {#if quotaError}<p role="alert" class="col-span-full text-error">{quotaError}</p>{/if}
  <div class="col-span-full flex flex-wrap items-end justify-end gap-2">
    <p class="flex-1 basis-64 text-sm text-fg-subtle">
      Separate labels with commas. Required labels with the same name are alternatives. Labels in
      use: <span class="mono">{[...storeLabels].sort().join(', ') || 'none'}</span>
    </p>
    <button type="button" class="button" onclick={onClose}>Cancel</button>
    <button class="button primary">Review</button>
  </div>
</form>
