// The cluster's events, newest first.

import { ApiError, get, listAll } from './api.ts';
import type { Event as ClusterEvent } from './types.ts';

const PATH = '/v1/events';

export const EVENTS_POLL_MS = 3_000;

export function latestEvents(limit: number): Promise<ClusterEvent[]> {
  return get<{ items: ClusterEvent[] }>(`${PATH}?limit=${limit}`)
    .then((page) => page.items)
    .catch(emptyIfUnsupported);
}

export function allEvents(): Promise<ClusterEvent[]> {
  return listAll<ClusterEvent>(PATH).catch(emptyIfUnsupported);
}

/** During an upgrade, the leader may run a release that has no events. */
function emptyIfUnsupported(error: unknown): ClusterEvent[] {
  if (error instanceof ApiError && error.problem.status === 404) return [];
  throw error;
}
