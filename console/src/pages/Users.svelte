<script lang="ts">
  import KeyLabel from '../components/KeyLabel.svelte';
  import Page from '../components/Page.svelte';
  import { get } from '../lib/api';
  import { runAction } from '../lib/feedback.svelte';
  import { bytes, percent, rate } from '../lib/format';
  import { toBytes } from '../lib/keys';
  import { describeLimits, limitsInForce } from '../lib/limits';
  import { Poll } from '../lib/poll.svelte';
  import { session } from '../lib/session.svelte';
  import type { Credential, Role, UserUsage, Users } from '../lib/types';
  import { editLimits } from '../lib/user-actions';

  /** Long, because the audit log records each request. */
  const INTERVAL_MS = 60_000;

  async function list<T>(name: string): Promise<T> {
    if (!session.may.administer) throw new Error('Only admins can see users and roles.');
    return get<T>(`/v1/${name}`);
  }

  const access = new Poll(
    () =>
      Promise.all([
        list<Users>('users'),
        list<{ items: Role[] }>('roles'),
        list<{ items: Credential[] }>('tokens'),
      ]),
    INTERVAL_MS,
  );
  const [users, roleList, tokenList] = $derived(access.value ?? []);
  const [roles, tokens] = $derived([roleList?.items ?? [], tokenList?.items ?? []]);

  const requests = (client: { usage: UserUsage | null }): number => client.usage?.requests ?? 0;
  const heaviestFirst = $derived(
    [...(users?.items ?? []), ...(users?.other_clients ?? [])].sort(
      (a, b) => requests(b) - requests(a),
    ),
  );
  const total = $derived(heaviestFirst.reduce((sum, client) => sum + requests(client), 0));
</script>

<Page
  title="Users and roles"
  description="Rates cover the last minute. Change users and roles with the CLI or etcdctl."
  failure={access.failure}
>
  {#if access.value}
    <section class="panel mb-4 overflow-x-auto">
      <table class="data-table stacked">
        <thead>
          <tr>
            <th>User</th>
            <th class="num">ID</th>
            <th>Roles</th>
            <th>Password</th>
            <th>Credentials</th>
            <th class="num">Requests/s</th>
            <th class="num">Share</th>
            <th class="num">In/s</th>
            <th class="num">Out/s</th>
            <th class="num">Throttled</th>
            <th>Limits</th>
            <th aria-label="Actions"></th>
          </tr>
        </thead>
        <tbody>
          {#each heaviestFirst as client}
            {@const usage = client.usage}
            {@const user = 'id' in client ? client : undefined}
            {@const own = tokens.filter((token) => token.user === user?.name)}
            {@const limits = user ? describeLimits(limitsInForce(user, own)) : []}
            <tr data-user={client.name}>
              <td class={user ? 'font-medium' : 'text-fg-muted'}>{client.name}</td>
              <td data-label="ID" class="num">{user?.id ?? '–'}</td>
              <td data-label="Roles">{user?.roles.join(', ') || '–'}</td>
              <td data-label="Password">{user?.has_password ? 'set' : '–'}</td>
              <td data-label="Credentials">
                {own.map(({ kind, name }) => `${kind} ${name}`).join(', ') || '–'}
              </td>
              <td data-label="Requests/s" class="num">{usage ? rate(usage.requests) : '–'}</td>
              <td data-label="Share" class="num">
                {usage && total > 0 ? percent(usage.requests / total) : '–'}
              </td>
              <td data-label="In/s" class="num">{usage ? bytes(usage.bytes_in) : '–'}</td>
              <td data-label="Out/s" class="num">{usage ? bytes(usage.bytes_out) : '–'}</td>
              <td data-label="Throttled" class="num" class:text-warn={usage?.throttled}>
                {usage ? percent(usage.throttled) : '–'}
              </td>
              <td data-label="Limits" class="col-span-2 whitespace-nowrap">
                {#each limits as limit}<div>{limit}</div>{:else}–{/each}
              </td>
              <td class="text-right">
                {#if user}
                  <button
                    class="button small"
                    {...session.adminAttrs}
                    onclick={() => runAction(() => editLimits(user.name, () => access.refresh()))}
                  >
                    Edit limits
                  </button>
                {/if}
              </td>
            </tr>
          {:else}
            <tr><td colspan="12" class="text-fg-subtle">No users.</td></tr>
          {/each}
        </tbody>
      </table>
    </section>
    <section class="panel overflow-x-auto">
      <table class="data-table">
        <thead><tr><th>Role</th><th>Permissions</th></tr></thead>
        <tbody>
          <tr><td class="font-medium">root</td><td>all keys, and administration</td></tr>
          {#each roles.filter(({ name }) => name !== 'root') as role (role.name)}
            <tr>
              <td class="font-medium">{role.name}</td>
              <td>
                {#each role.permissions as { access, keys }}
                  <div>
                    {access}
                    {#if keys.key === '\0' && keys.range_end === '\0'}
                      all keys
                    {:else}
                      <KeyLabel
                        bytes={toBytes(keys.key, keys.key_base64 ?? undefined)}
                        maxLength={48}
                      />
                      {#if keys.range_end === '\0'}
                        and all later keys
                      {:else if keys.range_end}
                        up to
                        <KeyLabel
                          bytes={toBytes(keys.range_end, keys.range_end_base64 ?? undefined)}
                          maxLength={48}
                        />
                      {/if}
                    {/if}
                  </div>
                {:else}–{/each}
              </td>
            </tr>
          {/each}
        </tbody>
      </table>
    </section>
  {/if}
</Page>
