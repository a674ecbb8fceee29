<script lang="ts">
  import { feedback } from '../lib/feedback.svelte';
</script>

<div
  class="pointer-events-none fixed right-4 bottom-4 z-40 flex w-[22rem] max-w-[calc(100vw-2rem)]
    flex-col gap-2"
  aria-live="polite"
>
  {#each feedback.toasts as toast (toast.id)}
    <div
      class="pointer-events-auto flex items-start gap-3 rounded-md border p-3
        shadow-[0_6px_24px_rgb(0_0_0/0.14)]
        {toast.severity === 'error'
        ? 'border-error bg-error-soft text-error'
        : 'border-line-strong bg-panel'}"
      role={toast.severity === 'error' ? 'alert' : 'status'}
    >
      <div class="min-w-0 flex-1">
        <p class={toast.problem ? 'font-semibold' : ''}>{toast.text}</p>
        {#if toast.problem}
          <p class="break-words">{toast.problem.detail}</p>
          <p class="mono mt-1 break-all opacity-80">
            {toast.problem.status || ''}
            {toast.problem.code}{toast.problem.request_id ? ` · ${toast.problem.request_id}` : ''}
          </p>
        {/if}
      </div>
      <button
        class="-mt-0.5 cursor-pointer px-1 text-lg leading-5 opacity-70 hover:opacity-100"
        aria-label="Dismiss"
        onclick={() => feedback.dismiss(toast.id)}
      >
        ×
      </button>
    </div>
  {/each}
</div>
