<script lang="ts">
  import Page from '../parts/Page.svelte';
  import State from '../parts/State.svelte';
  import { asking, attempt } from '../lib/ask.svelte';
  import { patch } from '../lib/api';
  import { leadPlacement } from '../lib/changes';
  import { bytes, duration, words } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { session } from '../lib/session.svelte';
  import { patchOf } from '../lib/settings';

  /** What each is for; one that is not here is shown all the same. */
  const ABOUT: Record<string, string> = {
    replication_factor: 'Voters that every range should have, 1 to 7. An even number survives no more failures than one less.',
    split_bytes: 'Size past which a range is split.',
    merge_bytes: 'Size below which a range is merged with its neighbour.',
    heartbeat_interval_ms: 'Time between a store’s heartbeats.',
    store_suspect_after_ms: 'Silence after which a store is suspected: no leadership is given to it.',
    store_down_after_ms: 'Silence after which a store is down: it is given nothing.',
    store_replace_after_ms: 'Time that a store may be down before its replicas are replaced.',
    max_operators: 'Most operators under way.',
    max_operators_per_store: 'Most operators under way that move data to or from one store.',
    repair: 'Brings ranges to the replication factor.',
    split: 'Splits ranges that have grown too large.',
    merge: 'Merges small ranges with their neighbours.',
    balance: 'Spreads replicas over the stores.',
    balance_leaders: 'Spreads leaderships over the stores.',
    evacuate: 'Empties stores that leave.',
  };

  const NAMES: Record<string, string> = { split_bytes: 'split size', merge_bytes: 'merge size', max_operators: 'most operators', max_operators_per_store: 'most operators per store' };

  function nameOf(path: string[]): string {
    return path.map((part) => NAMES[part] ?? words(part.replace(/_(ms|bytes)$/, ''))).join(', ');
  }

  function unitOf(name: string): string {
    return name.endsWith('_ms') ? 'ms' : name.endsWith('_bytes') ? 'bytes' : '';
  }

  type Leaf = { path: string[]; value: number | boolean | string };
  const leaves = $derived(flat(live.config ?? {}));
  const plain = $derived(leaves.filter((leaf) => typeof leaf.value !== 'boolean'));
  const switches = $derived(leaves.filter((leaf) => typeof leaf.value === 'boolean'));
  let drafts = $state<Record<string, string>>({});
  const changed = $derived(plain.filter((leaf) => drafts[leaf.path.join('.')] !== undefined && drafts[leaf.path.join('.')] !== String(leaf.value)));

  function flat(of: Record<string, unknown>, path: string[] = []): Leaf[] {
    return Object.entries(of).flatMap(([name, value]): Leaf[] => {
      const here = [...path, name];
      if (typeof value === 'object' && value !== null && !Array.isArray(value)) return flat(value as Record<string, unknown>, here);
      return typeof value === 'number' || typeof value === 'boolean' || typeof value === 'string' ? [{ path: here, value }] : [];
    });
  }

  function shown(name: string, value: number | boolean | string): string {
    if (typeof value !== 'number') return '';
    if (name.endsWith('_ms')) return duration(value);
    return name.endsWith('_bytes') ? bytes(value) : '';
  }

  function read(leaf: Leaf, text: string): number | string {
    return typeof leaf.value === 'number' && text.trim() !== '' && Number.isFinite(Number(text)) ? Number(text) : text;
  }

  function save(event: SubmitEvent): void {
    event.preventDefault();
    if (changed.length === 0) return;
    const wanted = changed.map((leaf) => ({ path: leaf.path, before: leaf.value, value: read(leaf, drafts[leaf.path.join('.')] ?? '') }));
    asking.ask({
      title: 'Change the settings?',
      facts: wanted.map(({ path, before, value }) => ({ text: `${nameOf(path)}: ${before} → ${value} ${unitOf(path.join('.'))}` })),
      confirm: 'Change',
      act: async () => {
        await patch('/v1/config', patchOf(wanted));
        drafts = {};
        return 'The settings hold from now on.';
      },
    });
  }

  function toggle(leaf: Leaf): void {
    void attempt(async () => {
      await patch('/v1/config', patchOf([{ path: leaf.path, value: leaf.value !== true }]));
      return `${words(leaf.path.at(-1) ?? '')} is ${leaf.value === true ? 'off' : 'on'}.`;
    });
  }
</script>

<Page title="Settings" lede="Of the whole cluster; they hold at once, and every placement member remembers them.">
  <div class="grid items-start gap-4 min-[1100px]:grid-cols-[minmax(0,3fr)_minmax(0,2fr)]">
    <form class="panel" onsubmit={save}>
      <table class="grid-table">
        <thead><tr><th>Setting</th><th class="w-56">Value</th></tr></thead>
        <tbody>
          {#each plain as leaf (leaf.path.join('.'))}
            {@const id = leaf.path.join('.')}
            <tr>
              <td>
                <label for={id} class="block font-medium first-letter:uppercase">{nameOf(leaf.path)}</label>
                <p class="text-sm text-ink-3">{ABOUT[leaf.path.at(-1) ?? ''] ?? ''}</p>
              </td>
              <td>
                <div class="flex items-center gap-2">
                  <input {id} class="field num w-28 {drafts[id] !== undefined && drafts[id] !== String(leaf.value) ? '!border-accent' : ''}" inputmode="numeric" value={drafts[id] ?? String(leaf.value)} oninput={(event) => (drafts[id] = event.currentTarget.value)} autocomplete="off" />
                  <span class="w-24 text-sm whitespace-nowrap text-ink-3">{unitOf(id)}{unitOf(id) ? ' · ' : ''}{shown(id, drafts[id] === undefined ? leaf.value : read(leaf, drafts[id] ?? ''))}</span>
                </div>
              </td>
            </tr>
          {/each}
        </tbody>
      </table>
      <div class="flex items-center justify-end gap-2 border-t border-line px-4 py-3">
        {#if changed.length > 0}<button type="button" class="button" onclick={() => (drafts = {})}>Undo</button>{/if}
        <button type="submit" class="button main" disabled={changed.length === 0} {...session.admin}>Change {changed.length > 0 ? changed.length : ''}</button>
      </div>
    </form>
    <div class="flex flex-col gap-4">
      <section class="panel">
        <h2 class="px-4 pt-3 pb-1">Schedulers</h2>
        <ul class="divide-y divide-line">
          {#each switches as leaf (leaf.path.join('.'))}
            {@const name = leaf.path.at(-1) ?? ''}
            <li class="flex items-center gap-3 px-4 py-2">
              <div class="min-w-0 flex-1">
                <p class="font-medium first-letter:uppercase">{words(name)}</p>
                <p class="text-sm text-ink-3">{ABOUT[name] ?? ''}</p>
              </div>
              <button
                role="switch"
                aria-checked={leaf.value === true}
                aria-label={words(name)}
                {...session.admin}
                onclick={() => toggle(leaf)}
                class="relative h-5 w-9 shrink-0 cursor-pointer rounded-full border transition-colors {leaf.value === true ? 'border-accent bg-accent' : 'border-line-strong bg-sunk'}"
              >
                <span class="absolute top-1/2 size-3.5 -translate-y-1/2 rounded-full transition-[left] {leaf.value === true ? 'left-[1.125rem] bg-on-accent' : 'left-0.5 bg-ink-3'}"></span>
              </button>
            </li>
          {/each}
        </ul>
      </section>
      <section class="panel">
        <h2 class="px-4 pt-3 pb-1">Placement members</h2>
        <table class="grid-table">
          <tbody>
            {#each live.cluster?.members ?? [] as member (member.id)}
              <tr>
                <td class="font-medium">{member.name}</td>
                <td><State state={member.answers ? member.role : 'silent'} /></td>
                <td class="mono text-ink-3">{member.http}</td>
                <td class="text-right">{#if member.role === 'follower' && member.answers}<button class="button small" {...session.admin} onclick={() => leadPlacement(member.name)}>Let it lead</button>{/if}</td>
              </tr>
            {/each}
          </tbody>
        </table>
        <dl class="grid grid-cols-[6rem_1fr] gap-y-1 border-t border-line px-4 py-3">
          <dt class="text-ink-3">Cluster</dt><dd class="mono break-all">{live.cluster?.id}</dd>
          <dt class="text-ink-3">Version</dt><dd>{live.about?.version}</dd>
          <dt class="text-ink-3">Routers</dt><dd class="mono break-all">{live.about?.routers.join(', ') || 'none told'}</dd>
        </dl>
      </section>
    </div>
  </div>
</Page>
