<script lang="ts">
  import type { Snippet } from 'svelte';

  let {
    title,
    description,
    failure,
    actions,
    children,
  }: {
    title: string;
    description?: string;
    failure?: string | null;
    actions?: Snippet;
    children: Snippet;
  } = $props();
</script>

<svelte:head><title>{title} · Holdfast</title></svelte:head>
<header class="flex flex-wrap items-end gap-x-6 gap-y-2 pb-4">
  <div class="min-w-0 flex-1 basis-80">
    <h1 tabindex="-1" class="outline-none">{title}</h1>
    {#if description}
      <p class="mt-0.5 text-fg-subtle">{description}</p>
    {/if}
  </div>
  {#if actions}
    <div class="flex flex-wrap items-center gap-2">{@render actions()}</div>
  {/if}
</header>
{#if failure}
  <p role="alert" class="mb-4 rounded-md bg-error-soft p-3 text-error">{failure}</p>
{/if}
{@render children()}
