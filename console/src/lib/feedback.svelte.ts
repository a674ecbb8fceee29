// State of the confirmation dialog and of the toasts that report an action's result.

import { ApiError, type ProblemDetails } from './api.ts';
import { live } from './live.svelte.ts';

export interface Consequence {
  text: string;
  severity?: 'warn' | 'error';
}

export interface SelectOption {
  value: string;
  label: string;
}

export interface DialogInput {
  name: string;
  label: string;
  kind: 'text' | 'select';
  value: string;
  options?: SelectOption[];
  placeholder?: string;
  hint?: string;
  optional?: boolean;
}

export interface Confirmation {
  title: string;
  /** Effects of the action. A function is called while the dialog is open, e.g. for a dry run. */
  consequences:
    Consequence[] | (() => Promise<{ consequences: Consequence[]; isPossible: boolean }>);
  inputs?: DialogInput[];
  confirmLabel: string;
  isDangerous?: boolean;
  /** Text that the user must type to enable the confirm button. */
  requiredText?: string;
  /** Performs the action. On failure the dialog stays open and shows the error. */
  onConfirm: (values: Record<string, string>) => Promise<string | undefined>;
}

export interface Toast {
  id: number;
  severity: 'ok' | 'error';
  text: string;
  problem?: ProblemDetails;
}

const TOAST_DURATION_MS = 5_000;
const MAX_TOASTS = 4;

class Feedback {
  confirmation = $state.raw<Confirmation | null>(null);
  toasts = $state.raw<Toast[]>([]);
  #nextId = 1;

  confirm(confirmation: Confirmation): void {
    this.confirmation = confirmation;
  }

  closeDialog(): void {
    this.confirmation = null;
  }

  showSuccess(text: string): void {
    // Show the action's effect together with its message.
    live.refresh();
    this.#addToast({ id: this.#nextId++, severity: 'ok', text });
  }

  showError(error: unknown): void {
    const problem = error instanceof ApiError ? error.problem : undefined;
    this.#addToast({
      id: this.#nextId++,
      severity: 'error',
      text: problem?.title ?? String(error),
      ...(problem && { problem }),
    });
  }

  dismiss(id: number): void {
    this.toasts = this.toasts.filter((toast) => toast.id !== id);
  }

  #addToast(toast: Toast): void {
    this.toasts = [...this.toasts, toast].slice(-MAX_TOASTS);
    // Error toasts stay until the user dismisses them.
    if (toast.severity === 'ok') setTimeout(() => this.dismiss(toast.id), TOAST_DURATION_MS);
  }
}

export const feedback = new Feedback();

/** Runs an action and shows its success message or error as a toast. */
export async function runAction(action: () => Promise<string | undefined>): Promise<void> {
  try {
    const message = await action();
    if (message) feedback.showSuccess(message);
  } catch (error) {
    feedback.showError(error);
  }
}
