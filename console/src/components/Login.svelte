<script lang="ts">
  import { ApiError } from '../lib/api';
  import { session } from '../lib/session.svelte';
  import Page from './Page.svelte';

  let name = $state('');
  let password = $state('');
  let token = $state('');
  let error = $state<string | null>(null);
  let isSubmitting = $state(false);
  const hasToken = $derived(token.trim() !== '');

  async function submit(event: SubmitEvent): Promise<void> {
    event.preventDefault();
    [isSubmitting, error] = [true, null];
    try {
      await session.logIn(hasToken ? { token: token.trim() } : { login: { name, password } });
    } catch (cause) {
      error =
        hasToken && cause instanceof ApiError && cause.problem.status === 401
          ? 'Invalid token. It may have expired or been revoked.'
          : String(cause instanceof Error ? cause.message : cause);
    }
    [isSubmitting, token, password] = [false, '', ''];
  }
</script>

<Page title="Log in" description="This cluster requires authentication.">
  <form class="panel flex max-w-[30rem] flex-col gap-3 p-4" onsubmit={submit}>
    <label class="flex flex-col gap-1">
      <span class="label">User</span>
      <input class="field" name="user" bind:value={name} autocomplete="username" />
    </label>
    <label class="flex flex-col gap-1">
      <span class="label">Password</span>
      <input
        class="field"
        type="password"
        name="password"
        bind:value={password}
        autocomplete="current-password"
      />
    </label>
    <label class="flex flex-col gap-1 border-t border-line pt-3">
      <span class="label">Or a token</span>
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
      <button class="button primary" disabled={isSubmitting || (!hasToken && name === '')}>
        {isSubmitting ? 'Logging in…' : 'Log in'}
      </button>
    </div>
  </form>
</Page>
