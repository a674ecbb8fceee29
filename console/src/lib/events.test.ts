import { afterEach, expect, test, vi } from 'vitest';
import { allEvents, latestEvents } from './events.ts';

afterEach(() => vi.unstubAllGlobals());

test('the latest events take one request, and all events follow the cursor', async () => {
  const pages: Record<string, object> = {
    '/v1/events?limit=1': { items: [{ at_ms: 3 }], next_cursor: '3' },
    '/v1/events?limit=1000': { items: [{ at_ms: 3 }, { at_ms: 2 }], next_cursor: '2' },
    '/v1/events?limit=1000&cursor=2': { items: [{ at_ms: 1 }], next_cursor: null },
  };
  vi.stubGlobal('fetch', async (path: string) => Response.json(pages[path]));
  expect(await latestEvents(1)).toEqual([{ at_ms: 3 }]);
  expect(await allEvents()).toEqual([{ at_ms: 3 }, { at_ms: 2 }, { at_ms: 1 }]);
});

test('a leader without the endpoint has no events, but other failures are errors', async () => {
  for (const load of [allEvents, () => latestEvents(5)]) {
    vi.stubGlobal('fetch', async () => new Response('', { status: 404 }));
    expect(await load()).toEqual([]);
    vi.stubGlobal('fetch', async () => new Response('no leader', { status: 503 }));
    await expect(load()).rejects.toThrow('no leader');
  }
});
