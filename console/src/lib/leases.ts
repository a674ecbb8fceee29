// Lease client. The placement driver proxies these requests to a router.

import { get, post, request } from './api.ts';

const LEASES = '/router/v1/leases';
const PAGE_SIZE = 50;

export interface Lease {
  id: string;
  /** The granted TTL in seconds. */
  ttl: number;
  remaining_ms: number;
}

export interface LeaseWithKeys extends Lease {
  keys: { key?: string; key_base64?: string }[];
}

export interface LeasePage {
  items: Lease[];
  next_cursor: string | null;
}

export const listLeases = (cursor?: string): Promise<LeasePage> =>
  get(`${LEASES}?limit=${PAGE_SIZE}${cursor ? `&cursor=${cursor}` : ''}`);

/** Returns a lease and its keys, or null if it has ended. */
export async function getLease(id: string): Promise<LeaseWithKeys | null> {
  const response = await request(`${LEASES}/${id}`, {}, [404]);
  return response.ok ? ((await response.json()) as LeaseWithKeys) : null;
}

export const grantLease = (ttl: number): Promise<Lease> => post(LEASES, { ttl });

export const keepAlive = (id: string): Promise<Lease> => post(`${LEASES}/${id}/keepalive`);

export const revokeLease = (id: string): Promise<Response> =>
  request(`${LEASES}/${id}`, { method: 'DELETE' });
