<script lang="ts">
  import { runAction } from '../lib/feedback.svelte';
  import { session } from '../lib/session.svelte';

  // The logged-in principal's name and role, with a logout button.
  let { compact = false }: { compact?: boolean } = $props();
  const logOut = (): Promise<void> => runAction(() => session.logOut().then(() => undefined));
</script>

{#if session.principal?.name}
  <p
    class="flex min-w-0 items-baseline gap-2 text-sm text-fg-subtle"
    data-principal={session.principal.name}
  >
    {#if !compact}
      <span class="min-w-0 truncate" title="{session.principal.name}, {session.principal.role}">
        <b class="font-semibold text-fg-muted">{session.principal.name}</b>
        {session.principal.role}
      </span>
    {/if}
    <button
      class="ml-auto cursor-pointer whitespace-nowrap hover:text-fg"
      title={session.principal.name}
      onclick={logOut}
    >
      Log out
    </button>
  </p>
{/if}
