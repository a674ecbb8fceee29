<script lang="ts">
  import { untrack } from 'svelte';
  import { feedback, type Confirmation, type Consequence } from '../lib/feedback.svelte';
  import { ApiError, type ProblemDetails } from '../lib/api';

  let dialog = $state<HTMLDialogElement>();
  let consequences = $state.raw<Consequence[]>([]);
  let values = $state<Record<string, string>>({});
  let typedText = $state('');
  let isLoading = $state(false);
  let isPossible = $state(true);
  let isSubmitting = $state(false);
  let problem = $state.raw<ProblemDetails | null>(null);

  const confirmation = $derived(feedback.confirmation);
  const canSubmit = $derived(
    confirmation !== null &&
      !isLoading &&
      !isSubmitting &&
      isPossible &&
      (confirmation.requiredText === undefined || typedText === confirmation.requiredText) &&
      (confirmation.inputs ?? []).every(
        (input) => input.optional || (values[input.name] ?? '').trim() !== '',
      ),
  );

  $effect(() => {
    const current = confirmation;
    if (!current) {
      dialog?.close();
      return;
    }
    [problem, typedText, isPossible, isSubmitting, isLoading] = [null, '', true, false, false];
    values = Object.fromEntries((current.inputs ?? []).map((input) => [input.name, input.value]));
    consequences = Array.isArray(current.consequences) ? current.consequences : [];
    if (!Array.isArray(current.consequences)) void loadConsequences(current, current.consequences);
    dialog?.showModal();
  });

  // The user can close a dialog and open another while a request is in flight. A response therefore
  // applies only if the dialog that sent the request is still open.
  async function loadConsequences(
    current: Confirmation,
    load: () => Promise<{ consequences: Consequence[]; isPossible: boolean }>,
  ): Promise<void> {
    isLoading = true;
    try {
      const loaded = await untrack(load);
      if (confirmation !== current) return;
      ({ consequences, isPossible } = loaded);
    } catch (error) {
      if (confirmation !== current) return;
      [problem, isPossible] = [toProblem(error), false];
    }
    isLoading = false;
  }

  function toProblem(error: unknown): ProblemDetails {
    if (error instanceof ApiError) return error.problem;
    return {
      title: 'Action failed',
      status: 0,
      detail: error instanceof Error ? error.message : String(error),
      code: 'failed',
      retryable: false,
    };
  }

  async function submit(event: SubmitEvent): Promise<void> {
    event.preventDefault();
    const current = confirmation;
    if (!current || !canSubmit) return;
    isSubmitting = true;
    problem = null;
    try {
      const message = await current.onConfirm({ ...values });
      if (confirmation === current) feedback.closeDialog();
      if (message) feedback.showSuccess(message);
    } catch (error) {
      if (confirmation === current) [problem, isSubmitting] = [toProblem(error), false];
      else feedback.showError(error);
    }
  }
</script>

<dialog
  bind:this={dialog}
  class="m-auto w-[30rem] max-w-[calc(100vw-2rem)] rounded-lg border border-line-strong bg-panel
    p-0 text-fg shadow-[0_20px_60px_rgb(0_0_0/0.25)]"
  onclose={() => feedback.closeDialog()}
  aria-labelledby="confirm-title"
>
  {#if confirmation}
    <form onsubmit={submit} class="flex flex-col gap-4 p-5 wrap-anywhere">
      <h2 id="confirm-title" class="text-lg">{confirmation.title}</h2>
      {#if isLoading}
        <p class="text-fg-subtle">Running a dry run…</p>
      {/if}
      {#if consequences.length > 0}
        <ul class="flex flex-col gap-1.5">
          {#each consequences as consequence, i (i)}
            <li
              class="flex gap-2
                {consequence.severity === 'error'
                ? 'text-error'
                : consequence.severity === 'warn'
                  ? 'text-warn'
                  : 'text-fg-muted'}"
            >
              <span aria-hidden="true" class="select-none">
                {consequence.severity ? '!' : '–'}
              </span><span>{consequence.text}</span>
            </li>
          {/each}
        </ul>
      {/if}
      {#each confirmation.inputs ?? [] as input (input.name)}
        <label class="flex flex-col gap-1">
          <span class="label">{input.label}</span>
          {#if input.kind === 'select'}
            <select class="field" name={input.name} bind:value={values[input.name]}>
              {#each input.options ?? [] as option (option.value)}
                <option value={option.value}>
                  {option.label}
                </option>
              {/each}
            </select>
          {:else}
            <input
              class="field mono"
              name={input.name}
              bind:value={values[input.name]}
              placeholder={input.placeholder}
              autocomplete="off"
              spellcheck="false"
            />
          {/if}
          {#if input.hint}
            <span class="text-xs text-fg-subtle">{input.hint}</span>
          {/if}
        </label>
      {/each}
      {#if confirmation.requiredText !== undefined}
        <label class="flex flex-col gap-1">
          <span class="label">
            Type <b class="mono text-fg">{confirmation.requiredText}</b> to confirm
          </span>
          <input
            class="field mono"
            name="typed"
            bind:value={typedText}
            autocomplete="off"
            spellcheck="false"
          />
        </label>
      {/if}
      {#if problem}
        <div role="alert" class="rounded-md bg-error-soft p-3 text-error">
          <p class="font-semibold">{problem.title}</p>
          <p>{problem.detail}</p>
          <p class="mono mt-1 opacity-80">
            {problem.status}
            {problem.code}{problem.request_id ? ` · ${problem.request_id}` : ''}
          </p>
        </div>
      {/if}
      <div class="flex justify-end gap-2 pt-1">
        <button type="button" class="button" onclick={() => feedback.closeDialog()}>
          {isPossible ? 'Cancel' : 'Close'}
        </button>
        <button
          type="submit"
          class="button primary {confirmation.isDangerous ? 'danger' : ''}"
          disabled={!canSubmit}
        >
          {isSubmitting ? 'Working…' : confirmation.confirmLabel}
        </button>
      </div>
    </form>
  {/if}
</dialog>
