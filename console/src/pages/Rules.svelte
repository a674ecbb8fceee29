<script lang="ts">
  import KeyLabel from '../components/KeyLabel.svelte';
  import Page from '../components/Page.svelte';
  import RuleEditor from '../components/RuleEditor.svelte';
  import StatusBadge from '../components/StatusBadge.svelte';
  import { listAll } from '../lib/api';
  import { bytes, count } from '../lib/format';
  import { toBytes } from '../lib/keys';
  import { Poll } from '../lib/poll.svelte';
  import { deleteRule } from '../lib/rule-actions';
  import { session } from '../lib/session.svelte';
  import type { Rule } from '../lib/types';

  const LABEL_COLUMNS = ['Required', 'Forbidden', 'Leader preference'];

  const rules = new Poll(() => listAll<Rule>('/v1/rules'));
  let editing = $state.raw<{ rule?: Rule } | null>(null);

  function closeEditor(): void {
    editing = null;
    rules.refresh();
  }
</script>

<Page
  title="Placement rules"
  description="Replicas, location and quota by key prefix. The longest prefix places a key."
  failure={rules.failure}
>
  {#snippet actions()}
    <button class="button" {...session.adminAttrs} onclick={() => (editing = {})}>New rule</button>
  {/snippet}
  {#if editing}
    {#key editing}
      <RuleEditor rule={editing.rule} onClose={closeEditor} />
    {/key}
  {/if}
  <section class="panel overflow-x-auto">
    <table class="data-table stacked">
      <thead>
        <tr>
          <th>Name</th>
          <th>Prefix</th>
          <th class="num">Replicas</th>
          {#each LABEL_COLUMNS as name (name)}<th>{name}</th>{/each}
          <th class="num">Quota used</th>
          <th>State</th>
          <th class="num">Ranges placed</th>
          <th aria-label="Actions"></th>
        </tr>
      </thead>
      <tbody>
        {#each rules.value ?? [] as rule (rule.name)}
          {@const { state, replicas, ranges, pending_ranges, problems, warnings } = rule.status}
          {@const prefix = toBytes(rule.prefix, rule.prefix_base64)}
          {@const used = rule.status.used_bytes == null ? '?' : bytes(rule.status.used_bytes)}
          {@const hasNotes = problems.length + warnings.length > 0}
          <tr data-rule={rule.name} class={hasNotes ? '*:border-b-0' : ''}>
            <td class="font-medium">{rule.name}</td>
            <td data-label="Prefix">
              {#if prefix.length > 0}<KeyLabel bytes={prefix} maxLength={24} />{:else}all keys{/if}
            </td>
            <td data-label="Replicas" class="num">
              {replicas}{rule.replicas === null ? ' (default)' : ''}
            </td>
            {#each [rule.require, rule.forbid, rule.leader_preference] as labels, i}
              <td data-label={LABEL_COLUMNS[i]} class="mono">
                {#each labels as label}<div>{label}</div>{:else}–{/each}
              </td>
            {/each}
            <td data-label="Quota used" class="num">
              {rule.max_bytes == null ? '–' : `${used} of ${bytes(rule.max_bytes)}`}
            </td>
            <td data-label="State"><StatusBadge {state} /></td>
            <td data-label="Ranges placed" class="num">
              {count(ranges - pending_ranges)} of {count(ranges)}
            </td>
            <td class="text-right whitespace-nowrap">
              <button
                class="button small"
                {...session.adminAttrs}
                onclick={() => (editing = { rule })}
              >
                Edit
              </button>
              <button
                class="button small danger"
                {...session.adminAttrs}
                onclick={() => deleteRule(rule, () => rules.refresh())}
              >
                Delete
              </button>
            </td>
          </tr>
          {#if hasNotes}
            <tr class="border-t-0 pt-0">
              <td colspan="10" class="pt-0 text-sm">
                {#each problems as text}<p class="text-error">{text}</p>{/each}
                {#each warnings as text}<p class="text-warn">{text}</p>{/each}
              </td>
            </tr>
          {/if}
        {:else}
          <tr>
            <td colspan="10" class="text-fg-subtle">
              {rules.value ? "No rules. All keys follow the cluster's settings." : 'Loading…'}
            </td>
          </tr>
        {/each}
      </tbody>
    </table>
  </section>
</Page>
