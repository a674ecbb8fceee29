// Polling for data that only one page needs.

/** Resolves once the tab is visible. */
export async function whenVisible(): Promise<void> {
  while (document.hidden) {
    await new Promise((resolve) =>
      document.addEventListener('visibilitychange', resolve, { once: true }),
    );
  }
}

/**
 * Calls `load` until the calling component is destroyed: `intervalMs` after each response while the
 * tab is visible, and immediately when state that `load` reads changes. A failure keeps the
 * previous value.
 */
export class Poll<T> {
  value = $state.raw<T | null>(null);
  failure = $state<string | null>(null);
  #refreshCount = $state(0);

  constructor(load: () => Promise<T>, intervalMs = 2_000) {
    $effect(() => {
      void this.#refreshCount;
      let isCurrent = true;
      load()
        .then((value) => {
          if (isCurrent) [this.value, this.failure] = [value, null];
        })
        .catch((error: Error) => {
          if (isCurrent) this.failure = error.message;
        })
        .finally(() =>
          setTimeout(() => whenVisible().then(() => isCurrent && this.refresh()), intervalMs),
        );
      return () => (isCurrent = false);
    });
  }

  refresh(): void {
    this.#refreshCount++;
  }
}
