// Client for the control API of the launcher (`holdfast up`), which runs the cluster's processes.

import { get, post } from './api.ts';
import { live } from './live.svelte.ts';
import { session } from './session.svelte.ts';
import type { Node, Nodes } from './types.ts';

class Launcher {
  nodes = $state.raw<Node[]>([]);
  error = $state<string | null>(null);
  #latestRequest = 0;

  readonly isAvailable = $derived(live.cluster?.has_launcher === true);

  node(name: string): Node | undefined {
    return this.nodes.find((node) => node.node_id === name);
  }

  async refresh(): Promise<void> {
    // Only admins may list processes.
    if (!this.isAvailable || !session.may.administer) return;
    const requestId = ++this.#latestRequest;
    try {
      const { nodes } = await get<Nodes>('/api/control/nodes');
      if (requestId !== this.#latestRequest) return;
      this.nodes = nodes;
      this.error = null;
    } catch (error) {
      if (requestId === this.#latestRequest)
        this.error = error instanceof Error ? error.message : String(error);
    }
  }

  async control(action: 'start' | 'stop' | 'delete', name: string): Promise<void> {
    try {
      await post(`/api/control/${action}/${encodeURIComponent(name)}`);
    } finally {
      await this.refresh();
    }
  }

  async add(name: string): Promise<void> {
    try {
      await post('/api/control/add', { node_id: name });
    } finally {
      await this.refresh();
    }
  }
}

export const launcher = new Launcher();
