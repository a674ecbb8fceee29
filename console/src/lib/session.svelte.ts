// The logged-in principal and its permissions. A token or password is sent once, in exchange for an
// HttpOnly cookie, and is never stored here. The cluster enforces permissions; the console only
// reflects them in the UI.

import { get, request, onUnauthorized } from './api.ts';
import type { LoginRequest, Session as Principal } from './types.ts';

const ALL_PERMISSIONS = { read: true, write: true, administer: true };

class Session {
  principal = $state.raw<Principal | null>(null);
  /** True once the first session request has succeeded or failed. */
  isLoaded = $state(false);

  /** Allows everything until the principal is known, leaving the decision to the cluster. */
  readonly may = $derived(this.principal?.may ?? ALL_PERMISSIONS);
  readonly needsLogin = $derived(
    this.principal !== null && this.principal.required && this.principal.name === null,
  );
  /** Attributes that disable an admin-only button for other roles. */
  readonly adminAttrs = $derived(
    this.may.administer ? {} : { disabled: true, title: 'Requires the admin role.' },
  );
  /** Initial prefix in the data browser, for principals limited to certain prefixes. */
  readonly defaultPrefix = $derived(this.may.read ? '' : (this.principal?.prefixes[0] ?? ''));

  constructor() {
    onUnauthorized(() => void this.refresh());
  }

  async refresh(): Promise<void> {
    try {
      this.principal = await get<Principal>('/v1/session');
    } catch {
      // A failed request reveals nothing about the session, so keep the current principal.
    }
    this.isLoaded = true;
  }

  async logIn(credential: LoginRequest): Promise<void> {
    const headers = { 'content-type': 'application/json' };
    const response = await request('/v1/session', {
      method: 'POST',
      headers,
      body: JSON.stringify(credential),
    });
    this.principal = (await response.json()) as Principal;
  }

  async logOut(): Promise<void> {
    await request('/v1/session', { method: 'DELETE' });
    // Reload so that no data remains in the page for the next user.
    location.assign('/');
  }
}

export const session = new Session();
