// Admin actions on stores, ranges and operators. Most open a confirmation dialog that lists their
// effects.

import { feedback, runAction, type Consequence } from './feedback.svelte.ts';
import { get, post, remove } from './api.ts';
import { bytes, plural, humanize } from './format.ts';
import { compareBytes, toJsonKey, parseKey, formatKey } from './keys.ts';
import { launcher } from './launcher.svelte.ts';
import { isServer } from './health';
import { live, type DecodedRange } from './live.svelte.ts';
import type { Cluster, EvacuationPlan, Operator, Range, Store } from './types.ts';

async function dryRun(
  store: Store,
  action: 'drain' | 'decommission',
): Promise<{ consequences: Consequence[]; isPossible: boolean }> {
  const plan = await post<EvacuationPlan>(`/v1/stores/${store.id}/${action}?dry_run=true`);
  const consequences: Consequence[] = plan.problems.map((text) => ({ text, severity: 'error' }));
  consequences.push({
    text: `${plural(plan.leaders, 'leader')} will be transferred. Clients may see a brief delay.`,
  });
  if (action === 'decommission') {
    consequences.push({
      text:
        `${plural(plan.ranges, 'replica')} (${bytes(plan.size_bytes)}) ` +
        `will be moved to other stores.`,
    });
    const perStore = new Map<number, number>();
    for (const move of plan.moves)
      perStore.set(move.to_store, (perStore.get(move.to_store) ?? 0) + 1);
    for (const [id, n] of perStore)
      consequences.push({ text: `${plural(n, 'replica')} → ${live.storeName(id)}` });
    const sharedZones = plan.shared_zones;
    if (sharedZones > 0)
      consequences.push({
        text: `${plural(sharedZones, 'range')} will have two replicas in one zone.`,
        severity: 'warn',
      });
    consequences.push({
      text:
        `The ${isServer(live.cluster, store.name) ? 'whole server' : 'store'} is then removed ` +
        'permanently. You can cancel until then.',
    });
  } else {
    consequences.push({ text: 'Replicas stay on the store and keep voting. Use Resume to undo.' });
  }
  return { consequences, isPossible: plan.possible };
}

export function drain(store: Store): void {
  feedback.confirm({
    title: `Drain ${store.name}?`,
    consequences: () => dryRun(store, 'drain'),
    confirmLabel: 'Drain',
    onConfirm: async () => {
      await post(`/v1/stores/${store.id}/drain`);
      return `Draining ${store.name}.`;
    },
  });
}

export function decommission(store: Store): void {
  feedback.confirm({
    title: `Decommission ${store.name}?`,
    consequences: () => dryRun(store, 'decommission'),
    confirmLabel: 'Decommission',
    isDangerous: true,
    onConfirm: async () => {
      await post(`/v1/stores/${store.id}/decommission`);
      return `Decommissioning ${store.name}.`;
    },
  });
}

export async function resume(store: Store): Promise<string> {
  await post(`/v1/stores/${store.id}/resume`);
  return `${store.name} is back in service.`;
}

function describeMemberStop(name: string, members: Cluster['members']): Consequence[] {
  const voters = members.filter((member) => !['learner', 'joining'].includes(member.role));
  const remaining = voters.filter((member) => member.reachable && member.name !== name);
  if (2 * remaining.length > voters.length)
    return [
      { text: 'The other placement members keep a quorum. Reads and writes are not affected.' },
      { text: 'If this member serves the console, open the console of another to restart it.' },
    ];
  return [
    {
      text:
        'The placement driver will have no quorum. The console will stop working and ' +
        'cannot restart it. Reads and writes continue; with authentication on, only for ' +
        '15 minutes by default.',
      severity: 'error',
    },
  ];
}

export function stop(name: string, store?: Store): void {
  const consequences: Consequence[] = [
    { text: `${name} will shut down gracefully and keep its data.` },
  ];
  if (store) {
    const isUp = (id: number) => live.stores.some((it) => it.id === id && it.state !== 'down');
    const withoutQuorum = live.ranges.filter(({ replicas }) => {
      const voters = replicas.filter(({ role }) => role !== 'learner').map((it) => it.store_id);
      const remaining = voters.filter((id) => id !== store.id && isUp(id));
      return voters.includes(store.id) && 2 * remaining.length <= voters.length;
    }).length;
    consequences.push({
      text:
        `${plural(store.leaders, 'range')} will get a new leader. ` +
        `${plural(store.ranges, 'range')} will be under-replicated ` +
        `while the store is stopped.`,
    });
    if (store.sequencer_replica)
      consequences.push({
        text: 'The sequencer will lose a replica. All writes fail if it loses its quorum.',
      });
    if (withoutQuorum > 0)
      consequences.push({
        text: `${plural(withoutQuorum, 'range')} will have no quorum and be unavailable.`,
        severity: 'error',
      });
    const otherStoresDown = live.stores.filter(
      (other) => other.id !== store.id && other.state !== 'up',
    ).length;
    if (otherStoresDown > 0)
      consequences.push({
        text:
          `${plural(otherStoresDown, 'other store is', 'other stores are')} not up: ` +
          `ranges may lose quorum.`,
        severity: 'error',
      });
  } else if (launcher.node(name)?.role === 'placement') {
    consequences.push(...describeMemberStop(name, live.cluster?.members ?? []));
  } else {
    consequences.push({ text: 'Clients of this router will be disconnected.', severity: 'warn' });
  }
  feedback.confirm({
    title: `Stop ${name}?`,
    consequences,
    confirmLabel: 'Stop',
    isDangerous: true,
    onConfirm: async () => {
      await launcher.control('stop', name);
      return `Stopped ${name}.`;
    },
  });
}

export async function start(name: string): Promise<string> {
  await launcher.control('start', name);
  return `Started ${name}.`;
}

export function removeStore(store: Store): void {
  feedback.confirm({
    title: `Remove ${store.name} and its data?`,
    consequences: async () => {
      const { consequences, isPossible } = await dryRun(store, 'decommission');
      consequences.push({
        text: 'Its process is then stopped and its data directory deleted.',
        severity: 'warn',
      });
      return { consequences, isPossible };
    },
    confirmLabel: 'Remove',
    isDangerous: true,
    requiredText: store.name,
    onConfirm: async () => {
      // Not awaited: the request lasts until all data is copied, and the page shows the progress.
      void runAction(async () => {
        await launcher.control('delete', store.name);
        return `Removed ${store.name} and deleted its data directory.`;
      });
      return `Decommissioning ${store.name}.`;
    },
  });
}

export function addStore(): void {
  const usedNames = new Set(launcher.nodes.map((node) => node.node_id));
  let n = 1;
  while (usedNames.has(`store-${n}`)) n++;
  feedback.confirm({
    title: 'Add store',
    consequences: [{ text: 'Starts a store on this machine. Replicas are rebalanced onto it.' }],
    inputs: [
      {
        name: 'name',
        label: 'Name',
        kind: 'text',
        value: `store-${n}`,
        hint: 'Letters, digits, - and _',
      },
    ],
    confirmLabel: 'Add',
    onConfirm: async ({ name = '' }) => {
      await launcher.add(name.trim());
      return `${name} joined the cluster.`;
    },
  });
}

const startedMessage = (operator: Operator): string =>
  `Started operator ${operator.id} (${humanize(operator.kind)}) on range ${operator.range_id}.`;

/** Formats a range's bounds for display. */
export function formatSpan(range: DecodedRange): string {
  const [from, to] = [
    range.startKey.length ? formatKey(range.startKey) : '(min)',
    range.endKey.length ? formatKey(range.endKey) : '(max)',
  ];
  return `${from} … ${to}`;
}

/** Throws if a range has been split or merged, so that a dialog no longer describes it. */
async function checkBounds(shown: DecodedRange): Promise<void> {
  const bounds = (it: Range) => JSON.stringify([it.start, it.start_base64, it.end, it.end_base64]);
  if (bounds(await get<Range>(`/v1/ranges/${shown.id}`)) !== bounds(shown))
    throw new Error(`The bounds of range ${shown.id} have changed. Close this dialog and retry.`);
}

function contains(range: DecodedRange, key: Uint8Array): boolean {
  const isBeforeEnd = range.endKey.length === 0 || compareBytes(key, range.endKey) < 0;
  return compareBytes(range.startKey, key) <= 0 && isBeforeEnd;
}

export function split(range: DecodedRange): void {
  feedback.confirm({
    title: `Split range ${range.id}?`,
    consequences: [
      {
        text:
          `Span ${formatSpan(range)}: ` +
          `${plural(range.keys, 'key')}, ${bytes(range.size_bytes)}.`,
      },
      { text: 'No data is moved: both ranges stay on the same stores.' },
      { text: 'The split stays until you merge the ranges.' },
    ],
    inputs: [
      {
        name: 'key',
        label: 'Split key (start of the right range)',
        kind: 'text',
        value: '',
        placeholder: 'Midpoint by size',
        hint: 'Leave empty to split at the midpoint. Use \\xNN for raw bytes.',
        optional: true,
      },
    ],
    confirmLabel: 'Split',
    onConfirm: async ({ key = '' }) => {
      // The API splits whichever range contains the key.
      if (key !== '' && !contains(range, parseKey(key)))
        throw new Error(`The key is not in range ${range.id} (${formatSpan(range)}).`);
      await checkBounds(range);
      const body = key === '' ? { range_id: range.id } : toJsonKey(parseKey(key));
      return startedMessage(await post<Operator>('/v1/ranges/split', body));
    },
  });
}

export function merge(range: DecodedRange): void {
  const next = live.rangeAt(range.endKey);
  if (!next || range.endKey.length === 0) return;
  feedback.confirm({
    title: `Merge range ${range.id} with range ${next.id}?`,
    consequences: [
      { text: `Range ${next.id} (${formatSpan(next)}) will be merged into range ${range.id}.` },
      {
        text:
          `The merged range will hold about ${bytes(range.size_bytes + next.size_bytes)} ` +
          `and ${plural(range.keys + next.keys, 'key')}.`,
      },
      { text: 'Replicas on different stores are moved to the same stores first.' },
    ],
    confirmLabel: 'Merge',
    onConfirm: async () => {
      // The API merges whichever range is the right neighbor.
      await Promise.all([range, next].map(checkBounds));
      return startedMessage(await post<Operator>(`/v1/ranges/${range.id}/merge`));
    },
  });
}

export function move(range: DecodedRange): void {
  const replicaStores = range.replicas.map((replica) => replica.store_id);
  const candidates = live.stores.filter(
    (store) => !replicaStores.includes(store.id) && store.state === 'up',
  );
  if (candidates.length === 0) {
    feedback.showError(
      new Error('No target store: every store that is up already has a replica of this range.'),
    );
    return;
  }
  feedback.confirm({
    title: `Move a replica of range ${range.id}`,
    consequences: [
      {
        text:
          `${bytes(range.size_bytes)} will be copied. ` +
          `The old replica is removed once the new one is a voter.`,
      },
      { text: 'The balancers skip the range for an hour. Repairs and rules can still move it.' },
    ],
    inputs: [
      {
        name: 'from',
        label: 'Source store',
        kind: 'select',
        value: String(replicaStores[0]),
        options: replicaStores.map((id) => ({ value: String(id), label: live.storeName(id) })),
      },
      {
        name: 'to',
        label: 'Target store',
        kind: 'select',
        value: String(candidates[0]?.id),
        options: candidates.map((store) => ({ value: String(store.id), label: store.name })),
      },
    ],
    confirmLabel: 'Move',
    onConfirm: async ({ from, to }) =>
      startedMessage(
        await post<Operator>(`/v1/ranges/${range.id}/move`, {
          from_store: Number(from),
          to_store: Number(to),
        }),
      ),
  });
}

export function transferLeader(range: DecodedRange): void {
  const voters = range.replicas.filter(
    (replica) => replica.role === 'voter' && replica.store_id !== range.leader_store,
  );
  if (voters.length === 0) {
    feedback.showError(new Error('Cannot transfer the leader: this range has no other voter.'));
    return;
  }
  feedback.confirm({
    title: `Transfer the leader of range ${range.id}`,
    consequences: [
      {
        text:
          `Current leader: ${live.storeName(range.leader_store)}. ` +
          `Writes pause briefly during the transfer.`,
      },
    ],
    inputs: [
      {
        name: 'to',
        label: 'Target store',
        kind: 'select',
        value: String(voters[0]?.store_id),
        options: voters.map((voter) => ({
          value: String(voter.store_id),
          label: live.storeName(voter.store_id),
        })),
      },
    ],
    confirmLabel: 'Transfer',
    onConfirm: async ({ to }) =>
      startedMessage(
        await post<Operator>(`/v1/ranges/${range.id}/transfer-leader`, { to_store: Number(to) }),
      ),
  });
}

export function scatter(range: DecodedRange): void {
  feedback.confirm({
    title: `Scatter range ${range.id}?`,
    consequences: [
      {
        text:
          'Places each replica on a random store among those with the fewest replicas, ' +
          'which may be its current one. The leader may change too.',
      },
    ],
    confirmLabel: 'Scatter',
    onConfirm: async () => startedMessage(await post<Operator>(`/v1/ranges/${range.id}/scatter`)),
  });
}

export function cancel(operator: Operator): void {
  feedback.confirm({
    title: `Cancel operator ${operator.id}?`,
    consequences: [
      {
        text:
          `The ${humanize(operator.kind)} of range ${operator.range_id} will stop. ` +
          `Completed steps are not rolled back, and a step that has begun may still complete.`,
      },
      { text: 'A scheduler can start the same change again.' },
    ],
    confirmLabel: 'Cancel operator',
    isDangerous: true,
    onConfirm: async () => {
      await remove(`/v1/operators/${operator.id}`);
      return `Cancelled operator ${operator.id}.`;
    },
  });
}

export function transferPlacementLeader(name: string): void {
  feedback.confirm({
    title: `Make ${name} the placement leader?`,
    consequences: [
      { text: 'The transfer takes less than a second. Reads and writes are not affected.' },
    ],
    confirmLabel: 'Transfer',
    onConfirm: async () => {
      await post('/v1/placement/transfer-leader', { to: name });
      return `${name} is now the placement leader.`;
    },
  });
}

export function removeRouter(address: string): void {
  feedback.confirm({
    title: `Remove router ${address}?`,
    consequences: [
      { text: 'It no longer affects cluster health. If it restarts, it registers again.' },
    ],
    confirmLabel: 'Remove',
    onConfirm: async () => {
      await post('/v1/routers/remove', { address });
      return `Removed router ${address}.`;
    },
  });
}
