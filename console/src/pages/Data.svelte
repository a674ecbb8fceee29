<script lang="ts">
  import { untrack } from 'svelte';
  import KeyLabel from '../components/KeyLabel.svelte';
  import Page from '../components/Page.svelte';
  import KeyTree from '../components/KeyTree.svelte';
  import PrefixUsage from '../components/PrefixUsage.svelte';
  import ValueEditor from '../components/ValueEditor.svelte';
  import { percentEncode, toQueryValue, parseKey, formatKey } from '../lib/keys';
  import { live } from '../lib/live.svelte';
  import { route } from '../lib/route.svelte';
  import { session } from '../lib/session.svelte';

  const keyParam = (name: string): Uint8Array => parseKey(route.query.get(name) ?? '');

  let prefixText = $state(untrack(() => route.query.get('prefix') ?? session.defaultPrefix));
  let prefix = $state.raw(untrack(() => parseKey(prefixText)));
  let start = $state.raw(untrack(() => keyParam('start')));
  let key = $state.raw<Uint8Array | null>(
    untrack(() => (route.query.get('key') === null ? null : keyParam('key'))),
  );
  let isNew = $state(false);
  let refreshCount = $state(0);
  let newKeyText = $state('');

  const range = $derived(key ? live.rangeAt(key) : undefined);

  function browse(event: SubmitEvent): void {
    event.preventDefault();
    [prefix, start] = [parseKey(prefixText), new Uint8Array()];
    updateUrl();
  }

  function openPrefix(child: Uint8Array): void {
    [prefix, prefixText, start] = [child, formatKey(child), new Uint8Array()];
    updateUrl();
  }

  function selectKey(selectedKey: Uint8Array): void {
    [key, isNew] = [selectedKey, false];
    updateUrl();
  }

  function create(event: SubmitEvent): void {
    event.preventDefault();
    const newKey = parseKey(newKeyText);
    if (newKey.length === 0) return;
    [key, isNew, newKeyText] = [newKey, true, ''];
  }

  function updateUrl(): void {
    const query = [
      prefix.length ? `prefix=${toQueryValue(prefix)}` : '',
      key ? `key=${toQueryValue(key)}` : '',
    ]
      .filter(Boolean)
      .join('&');
    route.replace(`/data${query ? `?${query}` : ''}`);
  }

  function onChange(change: 'written' | 'removed'): void {
    refreshCount++;
    if (change === 'removed') [key, isNew] = [null, false];
    else isNew = false;
    updateUrl();
  }
</script>

<Page
  title="Data"
  description="Browse and edit keys. Requests go through a router, like any client’s."
>
  {#if live.cluster?.routers.length === 0}
    <p class="panel p-4 text-fg-muted">
      No router is registered. Start one with <code>holdfast router</code> to browse data.
    </p>
  {:else}
    <div
      class="grid items-start gap-4 min-[700px]:grid-cols-[minmax(13rem,2fr)_minmax(0,3fr)]
        min-[1200px]:grid-cols-[minmax(16rem,24rem)_minmax(0,1fr)]"
    >
      <section class="panel flex min-w-0 flex-col">
        <form class="flex gap-2 border-b border-line p-3" onsubmit={browse}>
          <input
            class="field mono min-w-0 flex-1"
            type="search"
            placeholder="Prefix"
            aria-label="Prefix"
            bind:value={prefixText}
            spellcheck="false"
            autocomplete="off"
          />
          <button class="button">Browse</button>
        </form>
        {#if start.length > 0}
          <p
            class="flex items-baseline gap-1.5 border-b border-line px-3 py-1.5 text-sm
              text-fg-subtle"
          >
            Starting at <KeyLabel bytes={start} />
            <button class="link cursor-pointer" onclick={() => (start = new Uint8Array())}>
              Reset
            </button>
          </p>
        {/if}
        <div
          class="max-h-[26rem] min-h-40 overflow-y-auto p-1.5 min-[700px]:max-h-[calc(100vh-17rem)]"
        >
          {#key `${percentEncode(prefix)}/${percentEncode(start)}`}
            <KeyTree
              {prefix}
              {start}
              selected={key && !isNew ? formatKey(key) : null}
              onSelect={selectKey}
              {refreshCount}
            />
          {/key}
        </div>
        <form class="flex gap-2 border-t border-line p-3" onsubmit={create}>
          <input
            class="field mono min-w-0 flex-1"
            name="new-key"
            placeholder="New key"
            aria-label="New key"
            bind:value={newKeyText}
            spellcheck="false"
            autocomplete="off"
          />
          <button class="button" disabled={newKeyText === '' || !session.may.write}>Create</button>
        </form>
      </section>
      <section class="panel min-w-0">
        {#if key}
          {#key `${percentEncode(key)}/${isNew}`}
            <ValueEditor {key} {isNew} {onChange} />
          {/key}
          {#if range}
            <p class="border-t border-line px-4 py-2 text-sm text-fg-subtle">
              In <a class="link" href="/ranges/{range.id}">range {range.id}</a>, leader:
              <a class="link" href="/stores/{range.leader_store}">
                {live.storeName(range.leader_store)}
              </a>
            </p>
          {/if}
        {:else}
          <p class="p-4 text-fg-subtle">Select a key or create a new one.</p>
        {/if}
        <PrefixUsage {prefix} onOpen={openPrefix} />
      </section>
    </div>
  {/if}
</Page>
