<script lang="ts">
  import { ApiError } from '../lib/api';
  import { session } from '../lib/session.svelte';
  import Page from './Page.svelte';

  let token = $state('');
  let error = $state<string | null>(null);
  let isSubmitting = $state(false);

  async function submit(event: SubmitEvent): Promise<void> {
    event.preventDefault();
    [isSubmitting, error] = [true, null];
    try {
      await session.logIn(token.trim());
    } catch (cause) {
      error =
        cause instanceof ApiError && cause.problem.status === 401
          ? 'Invalid token. It may have expired or been revoked.'
          : String(cause instanceof Error ? cause.message : cause);
    }
    [isSubmitting, token] = [false, ''];
  }
</script>

<Page title="Log in" description="This cluster requires authentication.">
  <form class="panel flex max-w-[30rem] flex-col gap-3 p-4" onsubmit={submit}>
    <label class="flex flex-col gap-1">
      <span class="label">Token</span>
      <input
        class="field mono"
        type="password"
        name="token"
        bind:value={token}
        autocomplete="off"
        spellcheck="false"
        placeholder="hf_…"
      />
      <span class="text-xs text-fg-subtle">
        An admin can create one with <code>holdfast token create --name NAME --role read-only</code>
      </span>
    </label>
    {#if error}
      <p role="alert" class="rounded-md bg-error-soft p-3 text-error">{error}</p>
    {/if}
    <div class="flex justify-end">
      <button class="button primary" disabled={isSubmitting || token.trim() === ''}>
        {isSubmitting ? 'Logging in…' : 'Log in'}
      </button>
    </div>
  </form>
</Page>
