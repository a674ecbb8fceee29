// Confirmation dialogs for placement rules. Each describes the rule as the cluster has it now, and
// changes nothing if the rule has changed since.

import { listAll, put, remove } from './api.ts';
import { feedback } from './feedback.svelte.ts';
import { live } from './live.svelte.ts';
import {
  affectsPlacement,
  applyEdits,
  describeChange,
  describeDeletion,
  describeDryRun,
  describeUsage,
  isSameRule,
  rulePath,
  type RuleForm,
} from './rules.ts';
import type { Rule } from './types.ts';

async function getRule(name: string): Promise<Rule | undefined> {
  return (await listAll<Rule>('/v1/rules')).find((rule) => rule.name === name);
}

async function checkUnchanged(name: string, shown?: Rule): Promise<void> {
  if (!isSameRule(await getRule(name), shown))
    throw new Error(`Rule ${name} has changed. Close this dialog and retry.`);
}

/** Asks to save the fields of `edited` that differ from `initial`. */
export async function saveRule(
  initial: RuleForm,
  edited: RuleForm,
  onSaved: () => void,
): Promise<undefined> {
  const { name } = edited;
  const stored = await getRule(name);
  const spec = applyEdits(initial, edited, stored);
  feedback.confirm({
    title: stored ? `Change the existing rule ${name}?` : `Create rule ${name}?`,
    consequences: async () => {
      const { status } = await put<Rule>(`${rulePath(name)}?dry_run=true`, spec);
      const effects = describeDryRun(status, (id) => live.storeName(id));
      return {
        consequences: [
          ...describeChange(spec, stored),
          ...describeUsage(spec, status),
          ...effects.filter(({ severity }) => severity || affectsPlacement(spec)),
        ],
        isPossible: status.state !== 'unsatisfiable',
      };
    },
    confirmLabel: stored ? 'Change' : 'Create',
    onConfirm: async () => {
      await checkUnchanged(name, stored);
      await put(rulePath(name), spec);
      onSaved();
      return `Saved rule ${name}.`;
    },
  });
}

export function deleteRule(rule: Rule, onDeleted: () => void): void {
  feedback.confirm({
    title: `Delete rule ${rule.name}?`,
    consequences: describeDeletion(rule),
    confirmLabel: 'Delete',
    isDangerous: true,
    onConfirm: async () => {
      await checkUnchanged(rule.name, rule);
      await remove(rulePath(rule.name));
      onDeleted();
      return `Deleted rule ${rule.name}.`;
    },
  });
}
