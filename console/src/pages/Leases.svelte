<script lang="ts">
  import KeyLabel from '../components/KeyLabel.svelte';
  import Page from '../components/Page.svelte';
  import { feedback, runAction } from '../lib/feedback.svelte';
  import { count, duration, plural } from '../lib/format';
  import { toBytes, toQueryValue } from '../lib/keys';
  import {
    getLease,
    grantLease,
    keepAlive,
    listLeases,
    revokeLease,
    type LeaseWithKeys,
  } from '../lib/leases';
  import { Poll } from '../lib/poll.svelte';
  import { route } from '../lib/route.svelte';
  import { session } from '../lib/session.svelte';

  const MAX_KEYS_SHOWN = 200;

  /** Cursors of the pages after the first, up to the current one. */
  let cursors = $state<string[]>([]);
  const leases = new Poll(async () => {
    const id = route.itemId;
    const [page, lease] = await Promise.all([listLeases(cursors.at(-1)), id ? getLease(id) : null]);
    return { page, selected: id ? { id, lease } : null };
  });
  const page = $derived(leases.value?.page);
  const selected = $derived(leases.value?.selected);

  function grant(): void {
    feedback.confirm({
      title: 'Grant a lease',
      consequences: [{ text: 'The lease expires after its TTL unless a client keeps it alive.' }],
      inputs: [{ name: 'ttl', label: 'TTL in seconds', kind: 'text', value: '60' }],
      confirmLabel: 'Grant',
      onConfirm: async ({ ttl }) => {
        const { id } = await grantLease(Number(ttl) || 0);
        route.navigate(`/leases/${id}`);
        return `Granted lease ${id}.`;
      },
    });
  }

  async function renew(id: string): Promise<string> {
    await keepAlive(id);
    leases.refresh();
    return `Renewed lease ${id}.`;
  }

  function revoke({ id, keys }: LeaseWithKeys): void {
    feedback.confirm({
      title: `Revoke lease ${id}?`,
      consequences: [
        { text: `All attached keys will be deleted (currently ${plural(keys.length, 'key')}).` },
        { text: 'A client that holds a lock with this lease loses the lock.', severity: 'warn' },
      ],
      confirmLabel: 'Revoke',
      isDangerous: true,
      onConfirm: async () => {
        await revokeLease(id);
        leases.refresh();
        return `Revoked lease ${id}.`;
      },
    });
  }
</script>

<Page
  title="Leases"
  description="When a lease expires or is revoked, its keys are deleted."
  failure={leases.failure}
>
  {#snippet actions()}
    <button class="button" disabled={!session.may.write} onclick={grant}>Grant lease</button>
  {/snippet}
  <div class="grid items-start gap-4 min-[900px]:grid-cols-2">
    <section class="panel min-w-0" aria-label="Leases">
      <table class="data-table">
        <thead>
          <tr><th>ID</th><th class="num">TTL</th><th class="num">Expires in</th></tr>
        </thead>
        <tbody>
          {#each page?.items ?? [] as lease (lease.id)}
            <tr data-lease={lease.id} class={lease.id === route.itemId ? 'bg-accent-soft' : ''}>
              <td><a class="link mono" href="/leases/{lease.id}">{lease.id}</a></td>
              <td class="num">{count(lease.ttl)} s</td>
              <td class="num">{duration(lease.remaining_ms)}</td>
            </tr>
          {:else}
            <tr><td colspan="3" class="text-fg-subtle">{page ? 'No leases.' : 'Loading…'}</td></tr>
          {/each}
        </tbody>
      </table>
      {#if cursors.length > 0 || page?.next_cursor}
        {@const next = page?.next_cursor}
        <div class="flex gap-2 border-t border-line px-4 py-2">
          <button
            class="button small"
            disabled={cursors.length === 0}
            onclick={() => cursors.pop()}
          >
            Previous
          </button>
          <button
            class="button small"
            disabled={!next || next === cursors.at(-1)}
            onclick={() => next && cursors.push(next)}
          >
            Next
          </button>
        </div>
      {/if}
    </section>
    <section class="panel min-w-0" aria-label="Lease details">
      {#if selected?.lease}
        {@const lease = selected.lease}
        <div class="flex flex-wrap items-center gap-2 border-b border-line px-4 py-3">
          <h2 class="mono flex-1 !text-base">{lease.id}</h2>
          <button
            class="button"
            disabled={!session.may.write}
            onclick={() => runAction(() => renew(lease.id))}
          >
            Keep alive
          </button>
          <button class="button danger" disabled={!session.may.write} onclick={() => revoke(lease)}>
            Revoke
          </button>
        </div>
        <div class="flex flex-col gap-1 px-4 py-3">
          <p class="text-sm text-fg-subtle">
            {plural(lease.keys.length, 'key')} · expires in {duration(lease.remaining_ms)} · hexadecimal
            ID
            <span class="mono">{BigInt(lease.id).toString(16)}</span>
          </p>
          {#each lease.keys.slice(0, MAX_KEYS_SHOWN) as item}
            {@const key = toBytes(item.key ?? '', item.key_base64)}
            <p>
              <a class="link" href="/data?key={toQueryValue(key)}">
                <KeyLabel bytes={key} maxLength={120} />
              </a>
            </p>
          {/each}
          {#if lease.keys.length > MAX_KEYS_SHOWN}
            <p class="text-sm text-fg-subtle">
              Run <code>holdfast lease show {lease.id}</code> to list all keys.
            </p>
          {/if}
        </div>
      {:else}
        <p class="p-4 text-fg-subtle">
          {selected
            ? `Lease ${selected.id} has ended or never existed.`
            : 'Select a lease to see its keys.'}
        </p>
      {/if}
    </section>
  </div>
</Page>
