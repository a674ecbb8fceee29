// The dialog that changes a user's rate limits.

import { get, put } from './api.ts';
import { feedback } from './feedback.svelte.ts';
import { changedLimits, limitsInForce, toInputs } from './limits.ts';
import type { Credential, Users } from './types.ts';

async function loadLimits(name: string) {
  const [users, tokens] = await Promise.all([
    get<Users>('/v1/users'),
    get<{ items: Credential[] }>('/v1/tokens'),
  ]);
  const user = users.items.find((it) => it.name === name);
  if (!user) throw new Error(`User ${name} no longer exists.`);
  return limitsInForce(user, tokens.items);
}

export async function editLimits(name: string, onSaved: () => void): Promise<undefined> {
  // The list of users can be a minute old.
  const shown = await loadLimits(name);
  feedback.confirm({
    title: `Rate limits of ${name}`,
    consequences: [
      { text: "The user's logins, tokens and certificates share these limits." },
      { text: 'They override the limits of its tokens. Each router enforces them separately.' },
    ],
    inputs: toInputs(shown),
    confirmLabel: 'Save',
    onConfirm: async (values) => {
      const changed = changedLimits(shown, values);
      if (Object.keys(changed).length === 0) return undefined;

      // A 0.4 leader removes the limits that a request omits, so send their current values too.
      const current = Object.entries(await loadLimits(name)).filter(([, limit]) => limit !== null);
      const path = `/v1/users/${encodeURIComponent(name)}/limits`;
      await put(path, { ...Object.fromEntries(current), ...changed });
      onSaved();
      return `Saved the limits of ${name}.`;
    },
  });
}
