<script lang="ts">
  import { onMount, untrack } from 'svelte';
  import KeyHistory from './KeyHistory.svelte';
  import { feedback } from '../lib/feedback.svelte';
  import { bytes as formatBytes, duration, plural } from '../lib/format';
  import { compareBytes, formatKey } from '../lib/keys';
  import { live } from '../lib/live.svelte';
  import {
    detectFormat,
    parseValue,
    formatValue,
    type ValueFormat,
    type FormattedValue,
  } from '../lib/value';
  import { session } from '../lib/session.svelte';
  import { downloadUrl, getRecord, isNotFound, put, deleteRecord, secondsUntil } from '../lib/kv';

  // Viewer and editor for one key. Writes are conditional on the revision that was read.
  let {
    key,
    isNew,
    onChange,
  }: { key: Uint8Array; isNew: boolean; onChange: (target: 'written' | 'removed') => void } =
    $props();

  const FORMATS: ValueFormat[] = ['text', 'json', 'hex'];
  let value = $state.raw<Uint8Array>(new Uint8Array());
  let revision = $state<string | null>(null);
  let formatted = $state.raw<FormattedValue>({ format: 'text', text: '', bytes: new Uint8Array() });
  let text = $state('');
  let expires = $state<number | null>(null);
  let lease = $state<string | null>(null);
  /** The TTL as loaded, and the user's input (null until the field is edited). */
  let loadedTtl = $state('');
  let ttlInput = $state<string | null>(null);
  let isLoading = $state(untrack(() => !isNew));
  let isAbsent = $state(false);
  let isTooLarge = $state(false);
  let length = $state(0);
  let isWriting = $state(false);
  /** Set when a precondition fails. Holds the key's current revision, or null if it is absent. */
  let conflict = $state<{ revision: string | null } | null>(null);

  const draft = $derived(parseValue(text, formatted));
  const error = $derived(typeof draft === 'string' ? draft : null);
  const isChanged = $derived(
    isNew || typeof draft === 'string' || compareBytes(draft, value) !== 0,
  );
  const inputSeconds = $derived(
    ttlInput === null || ttlInput.trim() === '' ? null : Number(ttlInput),
  );
  const isTtlInvalid = $derived(
    inputSeconds !== null &&
      !(Number.isInteger(inputSeconds) && inputSeconds >= 1 && inputSeconds <= 3_153_600_000),
  );

  onMount(() => {
    if (!isNew) void load();
  });

  async function load(): Promise<void> {
    isLoading = true;
    try {
      const record = await getRecord(key);
      [value, revision, isTooLarge, length, isAbsent] = [
        record.value,
        record.revision,
        record.isTooLarge,
        record.size,
        false,
      ];
      display(record.value, detectFormat(record.value));
      setExpiry(record.expires);
      lease = record.lease;
      conflict = null;
    } catch (error) {
      if (isNotFound(error)) [isAbsent, revision] = [true, null];
      else feedback.showError(error);
    }
    isLoading = false;
  }

  /** Displays bytes in `format`. Returns false if they cannot be represented in it. */
  function display(bytes: Uint8Array, format: ValueFormat): boolean {
    const converted = formatValue(bytes, format);
    if (converted) [formatted, text] = [converted, converted.text];
    return converted !== null;
  }

  function setExpiry(at: number | null): void {
    [expires, loadedTtl, ttlInput] = [
      at,
      at === null ? '' : String(secondsUntil(at, Date.now())),
      null,
    ];
  }

  function switchFormat(target: ValueFormat): void {
    if (display(typeof draft === 'string' ? value : draft, target)) return;
    feedback.showError(
      new Error(
        target === 'json'
          ? 'The value is not valid JSON.'
          : 'The value is not UTF-8 text or has mixed line endings. View it as hex.',
      ),
    );
  }

  function undo(): void {
    if (!display(value, formatted.format)) display(value, detectFormat(value));
    ttlInput = null;
  }

  async function save(expectedRevision: string | null): Promise<void> {
    if (typeof draft === 'string' || isTtlInvalid || !session.may.write) return;
    isWriting = true;
    // Capture the draft: edits made while the request is in flight are not part of this write.
    const sent = draft;
    // If only the value was edited, keep the original expiry time.
    const seconds =
      ttlInput === null && expires !== null ? secondsUntil(expires, Date.now()) : inputSeconds;
    try {
      const result = await put(key, sent, expectedRevision, seconds, lease);
      if ('revision' in result) {
        [value, revision, length, conflict, isAbsent] = [
          sent,
          result.revision,
          sent.length,
          null,
          false,
        ];
        setExpiry(seconds === null ? null : Date.now() + seconds * 1000);
        feedback.showSuccess(`Saved ${formatKey(key)} at revision ${result.revision}.`);
        onChange('written');
      } else {
        conflict = { revision: result.conflict };
        // The record expired. Clear the TTL so that an overwrite does not expire immediately
        // too.
        if (result.conflict === null && ttlInput === null && seconds === 1) setExpiry(null);
      }
    } catch (error) {
      feedback.showError(error);
    }
    isWriting = false;
  }

  function remove(): void {
    // Capture these now: the page may show another key by the time the user confirms.
    const [target, expectedRevision, name] = [key, revision, formatKey(key)];
    if (expectedRevision === null) return;
    feedback.confirm({
      title: `Delete ${name}?`,
      consequences: [
        { text: `The key and its value (${formatBytes(length)}) will be deleted.` },
        { text: 'The history and existing backups keep the value until they expire.' },
        { text: 'The delete fails if the key has changed since it was loaded.' },
      ],
      confirmLabel: 'Delete',
      isDangerous: true,
      onConfirm: async () => {
        const removed = await deleteRecord(target, expectedRevision);
        if ('conflict' in removed) {
          conflict = { revision: removed.conflict };
          return undefined;
        }
        if (key === target) onChange('removed');
        return `Deleted ${name}.`;
      },
    });
  }
</script>

<div class="flex flex-col">
  <div class="flex flex-wrap items-center gap-x-3 gap-y-2 border-b border-line px-4 py-3">
    <h2 class="mono min-w-0 flex-1 !text-base break-all">{formatKey(key)}</h2>
    <div
      role="tablist"
      aria-label="Format"
      class="flex rounded-[6px] border border-line-strong p-0.5"
    >
      {#each FORMATS as option (option)}
        <button
          role="tab"
          aria-selected={formatted.format === option}
          class="cursor-pointer rounded-[4px] px-2 py-0.5 text-sm
            {formatted.format === option
            ? 'bg-accent-soft font-semibold'
            : 'text-fg-muted hover:text-fg'}"
          onclick={() => switchFormat(option)}
        >
          {option === 'json' ? 'JSON' : option === 'hex' ? 'Hex' : 'Text'}
        </button>
      {/each}
    </div>
  </div>
  {#if isLoading}
    <p class="p-4 text-fg-subtle">Loading…</p>
  {:else if isAbsent}
    <p class="p-4 text-fg-muted">
      Key not found. <button class="link cursor-pointer" onclick={load}>Reload</button>
    </p>
  {:else if isTooLarge}
    <p class="p-4 text-fg-muted">
      The value is too large to display ({formatBytes(length)}).
      <a class="link" href={downloadUrl(key)} download={formatKey(key)}>Download</a>
    </p>
  {:else}
    <p class="px-4 pt-2.5 text-sm text-fg-subtle">
      {#if isNew}Not saved yet{:else}{plural(length, 'byte')} · revision
        <span class="mono" data-revision>{revision}</span>{#if expires !== null}{' · '}<span
            data-expires
          >
            {expires > live.now ? `expires in ${duration(expires - live.now)}` : 'expired'}
          </span>
        {/if}{/if}
      {#if lease !== null}
        · lease <a class="link mono" href="/leases/{lease}">{lease}</a>
      {/if}
    </p>
    {#if conflict}
      <div
        role="alert"
        class="mx-4 mt-3 flex flex-col gap-2 rounded-md bg-warn-soft p-3"
        data-conflict
      >
        <p>
          <b class="font-semibold text-warn">Write conflict.</b>
          {isNew
            ? 'The key already exists'
            : conflict.revision === null
              ? 'The key was deleted after it was loaded'
              : 'The value was changed after it was loaded'}{conflict.revision
            ? ` (revision ${conflict.revision})`
            : ''}. Your change was not applied.
        </p>
        <div class="flex gap-2">
          <button class="button small" onclick={load}>Discard and reload</button>
          <button class="button small danger" onclick={() => save(conflict?.revision ?? null)}>
            Overwrite
          </button>
        </div>
      </div>
    {/if}
    <textarea
      class="field mono m-4 mt-2.5 min-h-64 resize-y leading-5 {error ? '!border-error' : ''}"
      name="value"
      aria-label="Value"
      spellcheck="false"
      bind:value={text}
      onkeydown={(event) => {
        if ((event.ctrlKey || event.metaKey) && event.key === 's') {
          event.preventDefault();
          void save(revision);
        }
      }}></textarea>
    <div class="flex flex-wrap items-center gap-2 px-4 pb-4">
      <button
        class="button primary"
        disabled={!session.may.write ||
          !(isChanged || ttlInput !== null) ||
          error !== null ||
          isTtlInvalid ||
          isWriting}
        onclick={() => save(revision)}
      >
        {isNew ? 'Create' : 'Save'}
      </button>
      {#if (isChanged || ttlInput !== null) && !isNew}
        <button class="button" onclick={undo}> Reset </button>
      {/if}
      <label class="flex items-center gap-1.5 text-sm text-fg-subtle">
        TTL
        <input
          class="field num w-20 {isTtlInvalid ? '!border-error' : ''}"
          name="ttl"
          inputmode="numeric"
          placeholder={lease === null ? 'none' : 'lease'}
          disabled={lease !== null}
          value={ttlInput ?? loadedTtl}
          oninput={(event) => (ttlInput = event.currentTarget.value)}
          autocomplete="off"
        /> s
      </label>
      {#if !session.may.write}
        <span class="text-sm text-fg-subtle" data-forbidden> Your token is read-only. </span>
      {/if}
      {#if error}
        <span class="text-sm text-error">{error}</span>
      {/if}
      {#if !isNew}
        <button class="button danger ml-auto" disabled={!session.may.write} onclick={remove}>
          Delete
        </button>
      {/if}
    </div>
  {/if}
  {#if !isNew && !isLoading}
    {#key revision}
      <KeyHistory {key} />
    {/key}
  {/if}
</div>
