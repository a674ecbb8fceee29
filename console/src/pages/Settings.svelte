<script lang="ts">
  import Page from '../components/Page.svelte';
  import StatusBadge from '../components/StatusBadge.svelte';
  import { feedback, runAction } from '../lib/feedback.svelte';
  import { patch } from '../lib/api';
  import { removeRouter, transferPlacementLeader } from '../lib/actions';
  import { bytes, duration, plural, humanize } from '../lib/format';
  import { isServer } from '../lib/health';
  import { live } from '../lib/live.svelte';
  import { session } from '../lib/session.svelte';
  import { toMergePatch } from '../lib/settings';

  /** Help text by setting name. A browser test checks that every setting has one. */
  const DESCRIPTIONS: Record<string, string> = {
    replication_factor:
      'Voters per range, 1 to 7. ' +
      'An even number tolerates no more failures than the odd number below it.',
    split_bytes: 'Size above which a range is split.',
    merge_bytes: 'Size below which a range is merged with its neighbor.',
    merge_after_ms: 'Time since the last split or merge before two ranges can be merged.',
    split_load_after_ms: 'Time that a store or range must be busy before its load is spread.',
    move_bytes_per_second: 'Per-store rate limit for sending the data of moving replicas.',
    history_retention_seconds: 'Minimum time for which past revisions can be read and watched.',
    history_retention_bytes: 'History per store that is kept even after the retention time.',
    leader_preference: 'Comma-separated store labels for leaders, most preferred first.',
    heartbeat_interval_ms: 'Interval between store heartbeats.',
    store_suspect_after_ms:
      'Time without a heartbeat before a store is suspect and receives no leaders.',
    store_down_after_ms:
      'Time without a heartbeat before a store is down and receives no leaders or replicas.',
    store_replace_after_ms: 'Time that a store may be down before its replicas are replaced.',
    max_operators: 'Maximum number of running operators.',
    max_operators_per_store:
      'Maximum number of running operators that move data to or from one store.',
    repair: 'Adds or removes replicas to match the replication factor.',
    split: 'Splits ranges that exceed the split size.',
    merge: 'Merges small ranges with their neighbors, but keeps manual splits.',
    balance: 'Balances replicas across stores.',
    balance_leaders: 'Gathers leaders with the sequencer, and balances large numbers of leaders.',
    split_by_load: 'Splits ranges under high load.',
    hot: 'Moves load from busy stores to stores with more headroom.',
  };

  /** The effects of lowering a setting, by its name. */
  const LOSSES: Record<string, string> = {
    replication_factor: 'Replicas will be removed, except where a rule sets their number.',
    history_retention_seconds: 'Older history may be discarded permanently.',
    history_retention_bytes: 'Older history may be discarded permanently.',
  };

  const LABELS: Record<string, string> = {
    split_bytes: 'split size',
    merge_bytes: 'merge size',
    history_retention_seconds: 'history retention time',
    history_retention_bytes: 'history retention size',
    max_operators: 'max operators',
    max_operators_per_store: 'max operators per store',
  };

  function labelOf(path: string[]): string {
    return path
      .map((part) => LABELS[part] ?? humanize(part.replace(/_(ms|seconds|bytes)$/, '')))
      .join(', ');
  }

  function unitOf(name: string): string {
    if (name.endsWith('_bytes_per_second')) return 'B/s';
    if (name.endsWith('_seconds')) return 's';
    return name.endsWith('_ms') ? 'ms' : name.endsWith('_bytes') ? 'bytes' : '';
  }

  type Setting = { path: string[]; value: number | boolean | string; isList?: boolean };
  const settings = $derived(flatten(live.config ?? {}));
  const fields = $derived(settings.filter((setting) => typeof setting.value !== 'boolean'));
  const switches = $derived(settings.filter((setting) => typeof setting.value === 'boolean'));
  let drafts = $state<Record<string, string>>({});
  const changed = $derived(
    fields.filter(
      (setting) =>
        drafts[setting.path.join('.')] !== undefined &&
        drafts[setting.path.join('.')] !== String(setting.value),
    ),
  );

  function flatten(config: Record<string, unknown>, path: string[] = []): Setting[] {
    return Object.entries(config).flatMap(([name, value]): Setting[] => {
      const childPath = [...path, name];
      if (typeof value === 'object' && value !== null && !Array.isArray(value))
        return flatten(value as Record<string, unknown>, childPath);
      if (Array.isArray(value)) return [{ path: childPath, value: value.join(','), isList: true }];
      return typeof value === 'number' || typeof value === 'boolean' || typeof value === 'string'
        ? [{ path: childPath, value }]
        : [];
    });
  }

  function formatSetting(name: string, value: unknown): string {
    if (typeof value !== 'number') return '';
    if (name.endsWith('_ms')) return duration(value);
    if (name.endsWith('_seconds')) return duration(value * 1_000);
    if (name.endsWith('_bytes_per_second')) return `${bytes(value)}/s`;
    return name.endsWith('_bytes') ? bytes(value) : '';
  }

  function parseSetting(setting: Setting, text: string): number | string | string[] {
    if (setting.isList)
      return text
        .split(',')
        .map((item) => item.trim())
        .filter(Boolean);
    return typeof setting.value === 'number' && text.trim() !== '' && Number.isFinite(Number(text))
      ? Number(text)
      : text;
  }

  function save(event: SubmitEvent): void {
    event.preventDefault();
    if (changed.length === 0) return;
    const changes = changed.map((setting) => ({
      path: setting.path,
      before: setting.value,
      value: parseSetting(setting, drafts[setting.path.join('.')] ?? ''),
    }));
    feedback.confirm({
      title: 'Apply these changes?',
      consequences: changes.flatMap(({ path, before, value }) => {
        const text = `${labelOf(path)}: ${before} → ${value} ${unitOf(path.join('.'))}`;
        const loss = Number(value) < Number(before) && LOSSES[path.join('.')];
        return loss ? [{ text }, { text: loss, severity: 'warn' as const }] : [{ text }];
      }),
      confirmLabel: 'Apply',
      onConfirm: async () => {
        await patch('/v1/config', toMergePatch(changes));
        drafts = {};
        return 'Settings updated.';
      },
    });
  }

  function toggle(setting: Setting): void {
    void runAction(async () => {
      await patch(
        '/v1/config',
        toMergePatch([{ path: setting.path, value: setting.value !== true }]),
      );
      const name = humanize(setting.path.at(-1) ?? '');
      return `${name} ${setting.value === true ? 'disabled' : 'enabled'}.`;
    });
  }
</script>

<Page
  title="Settings"
  description="Cluster-wide and stored on every placement member. Changes apply immediately."
>
  <div
    class="grid grid-cols-1 items-start gap-4 min-[1100px]:grid-cols-[minmax(0,3fr)_minmax(0,2fr)]"
  >
    <form class="panel" onsubmit={save}>
      <table class="data-table stacked">
        <thead>
          <tr>
            <th>Setting</th>
            <th class="w-56">Value</th>
          </tr>
        </thead>
        <tbody>
          {#each fields as setting (setting.path.join('.'))}
            {@const id = setting.path.join('.')}
            <tr>
              <td>
                <label for={id} class="block font-medium first-letter:uppercase">
                  {labelOf(setting.path)}
                </label>
                <p class="text-sm text-fg-subtle">
                  {DESCRIPTIONS[setting.path.at(-1) ?? ''] ?? ''}
                </p>
              </td>
              <td>
                <div class="flex items-center gap-2">
                  <input
                    {id}
                    class="field num w-28 max-[600px]:w-36
                      {drafts[id] !== undefined && drafts[id] !== String(setting.value)
                      ? '!border-accent'
                      : ''}"
                    inputmode={setting.isList ? 'text' : 'numeric'}
                    value={drafts[id] ?? String(setting.value)}
                    oninput={(event) => (drafts[id] = event.currentTarget.value)}
                    autocomplete="off"
                  />
                  <span class="min-w-24 text-sm whitespace-nowrap text-fg-subtle">
                    {unitOf(id)}{unitOf(id) ? ' · ' : ''}{formatSetting(
                      id,
                      drafts[id] === undefined
                        ? setting.value
                        : parseSetting(setting, drafts[id] ?? ''),
                    )}
                  </span>
                </div>
              </td>
            </tr>
          {/each}
        </tbody>
      </table>
      <div class="flex items-center justify-end gap-2 border-t border-line px-4 py-3">
        {#if changed.length > 0}
          <button type="button" class="button" onclick={() => (drafts = {})}> Reset </button>
        {/if}
        <button
          type="submit"
          class="button primary"
          disabled={changed.length === 0}
          {...session.adminAttrs}
        >
          {changed.length > 0 ? `Apply ${plural(changed.length, 'change')}` : 'Apply'}
        </button>
      </div>
    </form>
    <div class="flex flex-col gap-4">
      <section class="panel">
        <h2 class="px-4 pt-3 pb-1">Schedulers</h2>
        <ul class="divide-y divide-line">
          {#each switches as setting (setting.path.join('.'))}
            {@const name = setting.path.at(-1) ?? ''}
            <li class="flex items-center gap-3 px-4 py-2">
              <div class="min-w-0 flex-1">
                <p class="font-medium first-letter:uppercase">{humanize(name)}</p>
                <p class="text-sm text-fg-subtle">{DESCRIPTIONS[name] ?? ''}</p>
              </div>
              <button
                role="switch"
                aria-checked={setting.value === true}
                aria-label={humanize(name)}
                {...session.adminAttrs}
                onclick={() => toggle(setting)}
                class="relative h-5 w-9 shrink-0 cursor-pointer rounded-full border
                  transition-colors
                  {setting.value === true
                  ? 'border-accent bg-accent'
                  : 'border-line-strong bg-inset'}"
              >
                <span
                  class="absolute top-1/2 size-3.5 -translate-y-1/2 rounded-full transition-[left]
                    {setting.value === true
                    ? 'left-[1.125rem] bg-on-accent'
                    : 'left-0.5 bg-fg-subtle'}"
                ></span>
              </button>
            </li>
          {/each}
        </ul>
      </section>
      <section class="panel overflow-x-auto">
        <h2 class="px-4 pt-3 pb-1">Placement members</h2>
        <table class="data-table">
          <tbody>
            {#each live.cluster?.members ?? [] as member (member.id)}
              <tr>
                <td class="font-medium">{member.name}</td>
                <td><StatusBadge state={member.reachable ? member.role : 'unreachable'} /></td>
                <td class="mono text-fg-subtle">{member.http}</td>
                <td class="text-right">
                  {#if member.role === 'follower' && member.reachable}
                    <button
                      class="button small"
                      {...session.adminAttrs}
                      onclick={() => transferPlacementLeader(member.name)}
                    >
                      Make leader
                    </button>
                  {/if}
                </td>
              </tr>
            {/each}
          </tbody>
        </table>
        <dl class="grid grid-cols-[6rem_1fr] gap-y-1 border-t border-line px-4 py-3">
          <dt class="text-fg-subtle">Cluster ID</dt>
          <dd class="mono break-all">{live.cluster?.id}</dd>
          <dt class="text-fg-subtle">Version</dt>
          <dd>{live.cluster?.version}</dd>
        </dl>
      </section>
      <section class="panel overflow-x-auto">
        <h2 class="px-4 pt-3 pb-1">Routers</h2>
        <table class="data-table">
          <tbody>
            {#each live.cluster?.routers ?? [] as router (router.address)}
              <tr>
                <td class="font-medium">{router.name}</td>
                <td><StatusBadge state={router.state} /></td>
                <td class="mono text-fg-subtle">{router.address}</td>
                <td class="text-right">
                  {#if router.state === 'down' && !isServer(live.cluster, router.name)}
                    <button
                      class="button small"
                      {...session.adminAttrs}
                      onclick={() => removeRouter(router.address)}
                    >
                      Remove
                    </button>
                  {/if}
                </td>
              </tr>
            {:else}
              <tr><td class="text-fg-subtle">No router is registered.</td></tr>
            {/each}
          </tbody>
        </table>
      </section>
    </div>
  </div>
</Page>
