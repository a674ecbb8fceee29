// Browser tests against a cluster of real processes. Screenshots are saved in browser/out.
import assert from 'node:assert/strict';
import { mkdir } from 'node:fs/promises';
import { after, before, test } from 'node:test';
import { PHONE, launch, layoutDefects, overflows } from './browser.mjs';
import { startCluster } from './cluster.mjs';
import { serve } from './fake.mjs';

const OUT = new URL('out/', import.meta.url).pathname;
/** Generous, so that only a real failure times out. */
const TIMEOUT_MS = 30_000;
/** Endpoints that a router or placement member may not serve yet. The page reports this itself. */
const OPTIONAL_ENDPOINTS = ['/v1/heatmap', '/router/openapi.json'];

let cluster;
let browser;

before(async () => {
  await mkdir(OUT, { recursive: true });
  [cluster, browser] = await Promise.all([
    startCluster(4, { HOLDFAST_ROUTER_SLOW_REQUEST_MS: '1' }),
    launch(),
  ]);
  const words = ['apple', 'birch', 'cedar', 'maple', 'olive', 'willow'];
  for (const word of words) {
    const put = await fetch(`${cluster.router}/v1/kv/tree%2F${word}`, {
      method: 'PUT',
      body: JSON.stringify({ name: word, rings: word.length }),
    });
    assert.equal(put.status, 201);
  }
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

/** Opens a page. `close` fails the test if the browser logged an error that is not `allowed`. */
async function open(path, allowed = []) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 860 } });
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  const errors = [];
  page.on('pageerror', (error) => errors.push(String(error)));
  page.on('console', (message) => {
    if (message.type() !== 'error') return;
    const text = `${message.text()} ${message.location().url}`;
    if (![...OPTIONAL_ENDPOINTS, ...allowed].some((pattern) => text.includes(pattern)))
      errors.push(text);
  });
  await page.goto(`${cluster.console}${path}`);
  await page.locator('main h1').waitFor();
  const close = async () => {
    assert.deepEqual(errors, []);
    await context.close();
  };
  return { page, close, screenshot: (name) => page.screenshot({ path: `${OUT}${name}.png` }) };
}

const dialog = (page) => page.getByRole('dialog');
const row = (page, store) => page.locator(`[data-store="${store}"]`);

test('every page shows its title, fits 1280 and 375 px, connects and logs no errors', async () => {
  const pages = {
    '': /./,
    events: 'Events',
    stores: 'Stores',
    ranges: 'Ranges',
    rules: 'Placement rules',
    heat: 'Heat map',
    operators: 'Operators and decisions',
    data: 'Data',
    leases: 'Leases',
    writes: 'Write pipeline',
    slow: 'Slow requests',
    processes: 'Processes',
    users: 'Users and roles',
    settings: 'Settings',
    reference: 'API',
  };
  const { page, close, screenshot } = await open('/');
  for (const [path, title] of Object.entries(pages)) {
    await page.locator(`nav a[href="/${path}"]`).click();
    await page.waitForURL(`${cluster.console}/${path}`);
    await page.locator('main h1', { hasText: title }).waitFor();
    await page.getByText('Live from placement-1').waitFor();
    await screenshot(path || 'overview');
    assert.deepEqual(await layoutDefects(page), [], path);
  }

  await page.setViewportSize(PHONE);
  for (const [path, title] of Object.entries(pages)) {
    await page.getByRole('button', { name: 'Menu' }).click();
    await page.locator(`nav a[href="/${path}"]`).click();
    await page.locator('nav').waitFor({ state: 'hidden' });
    await page.locator('main h1', { hasText: title }).waitFor();
    await page.getByText('Loading…').first().waitFor({ state: 'detached' });
    assert.deepEqual(await overflows(page), [], path);
  }
  await close();
});

test('a cluster of one release shows its version and no upgrade notice', async () => {
  const { page, close } = await open('/');
  await page.getByText(/Cluster version \d+\.\d+/).waitFor();
  assert.equal(await page.getByRole('region', { name: 'Upgrade' }).count(), 0);
  await close();
});

test('every setting is shown with a description', async () => {
  const { page, close } = await open('/settings');
  const { schedulers, ...fields } = await (await fetch(`${cluster.console}/v1/config`)).json();
  for (const name of Object.keys(fields))
    assert.notEqual(await page.locator(`label[for="${name}"] + p`).innerText(), '', name);
  for (const name of Object.keys(schedulers)) {
    const has = page.getByRole('switch', { name: name.replaceAll('_', ' '), exact: true });
    assert.notEqual(await page.locator('li', { has }).locator('p + p').innerText(), '', name);
  }
  await page.getByLabel('leader preference').fill('zone=a, zone=b');
  await page.getByRole('button', { name: 'Apply 1 change' }).click();
  await dialog(page).getByRole('button', { name: 'Apply' }).click();
  await page.getByText('Settings updated.').waitFor();
  const config = await (await fetch(`${cluster.console}/v1/config`)).json();
  assert.deepEqual(config.leader_preference, ['zone=a', 'zone=b']);
  await close();
});

test('deep links load and hashed assets are cached as immutable', async () => {
  const { page, close } = await open('/settings');
  await page.locator('label', { hasText: 'replication factor' }).waitFor();
  const script = await page.evaluate(() => document.querySelector('script[type=module]').src);
  const [asset, missing] = [await fetch(script), await fetch(`${cluster.console}/assets/none.js`)];
  assert.match(asset.headers.get('cache-control'), /immutable/);
  assert.match(asset.headers.get('content-type'), /javascript/);
  assert.equal(missing.status, 404);
  await close();
});

test('keyboard shortcuts show help, navigate and focus search', async () => {
  const { page, close } = await open('/');
  await page.keyboard.press('?');
  await page.getByRole('heading', { name: 'Keyboard shortcuts' }).waitFor();
  await page.keyboard.press('Escape');
  await page.keyboard.press('g');
  await page.keyboard.press('r');
  await page.waitForURL(`${cluster.console}/ranges`);
  await page.keyboard.press('/');
  assert.equal(await page.evaluate(() => document.activeElement?.getAttribute('type')), 'search');
  await close();
});

test('a range can be split', async () => {
  const { page, close, screenshot } = await open('/ranges');
  await page.locator('[data-range="1"]').click();
  await page.getByRole('button', { name: 'Split' }).click();
  await dialog(page).locator('input[name=key]').fill('tree/m');
  await dialog(page).getByText('The split stays until you merge').waitFor();
  await screenshot('split-confirm');
  await dialog(page).getByRole('button', { name: 'Split' }).click();
  await page.locator('[data-range]', { hasText: 'tree/m' }).waitFor();
  await page.getByRole('searchbox').fill('tree/olive');
  await page.keyboard.press('Enter');
  await page.getByLabel('Details of range').getByText('tree/m', { exact: true }).waitFor();
  await screenshot('split-done');
  await close();
});

test('a stopped store is reported, can be restarted and leaves an event', async () => {
  const { page, close, screenshot } = await open('/stores');
  await row(page, 'store-2').getByRole('button', { name: 'Stop' }).click();
  await dialog(page).getByText('will be under-replicated while the store is stopped').waitFor();
  await dialog(page).getByRole('button', { name: 'Stop' }).click();
  await row(page, 'store-2').getByRole('button', { name: 'Start' }).waitFor();
  await page.locator('nav a[href="/"]').click();
  await page.getByText('store-2 is missing heartbeats').waitFor();
  const down = page.locator('[data-event=process_down]', { hasText: /store-2.*is down/ }).first();
  await down.waitFor();
  await screenshot('store-stopped');
  await page.locator('nav a[href="/stores"]').click();
  await row(page, 'store-2').getByRole('button', { name: 'Start' }).click();
  await row(page, 'store-2').getByRole('button', { name: 'Stop' }).waitFor();
  await row(page, 'store-2').getByText('up', { exact: true }).waitFor();
  await page.locator('nav a[href="/"]').click();
  await page.getByText('store-2 is missing heartbeats').waitFor({ state: 'detached' });
  await page.getByRole('link', { name: 'All events' }).click();
  await page.getByRole('heading', { name: 'Events', exact: true }).waitFor();
  await down.waitFor();
  await close();
});

test('decommissioning shows its plan and runs to completion', async () => {
  const { page, close, screenshot } = await open('/stores');
  await row(page, 'store-4').getByRole('button', { name: 'Decommission' }).click();
  await dialog(page).getByText('will be moved to other stores').waitFor();
  await screenshot('decommission-confirm');
  await dialog(page).getByRole('button', { name: 'Decommission' }).click();
  await row(page, 'store-4').waitFor({ state: 'detached' });
  await page.getByText('3 of 3 stores up').waitFor();
  await screenshot('decommission-done');
  await close();
});

test('a store can be added, then removed with its data', async () => {
  const { page, close } = await open('/stores');
  await page.getByRole('button', { name: 'Add store' }).click();
  await dialog(page).locator('input[name=name]').fill('node5');
  await dialog(page).getByRole('button', { name: 'Add' }).click();
  await row(page, 'node5').getByRole('link', { name: 'node5' }).click();
  await page.getByRole('button', { name: 'Remove store and data' }).click();
  const confirm = dialog(page).getByRole('button', { name: 'Remove' });
  assert.equal(await confirm.isDisabled(), true, 'the store name must be typed first');
  await dialog(page).locator('input[name=typed]').fill('node5');
  await confirm.click();
  await page.getByText('Removed node5 and deleted its data directory').waitFor();
  await row(page, 'node5').waitFor({ state: 'detached' });
  const { nodes } = await (await fetch(`${cluster.control}/nodes`)).json();
  assert.ok(
    !nodes.some((node) => node.node_id === 'node5'),
    'the launcher no longer lists the store',
  );
  await close();
});

test('concurrent edits in two tabs report a write conflict', async () => {
  // A failed precondition returns 412, which the browser logs as an error.
  const [first, second] = [
    await open('/data?key=tree%2Fcedar'),
    await open('/data?key=tree%2Fcedar', ['412']),
  ];
  for (const { page } of [first, second]) await page.locator('[data-revision]').waitFor();
  await first.page.locator('textarea[name=value]').fill('{"name":"cedar","rings":6}');
  await first.page.getByRole('button', { name: 'Save' }).click();
  await first.page.getByText(/Saved .+ at revision/).waitFor();
  await second.page.locator('textarea[name=value]').fill('{"name":"cedar","rings":7}');
  await second.page.getByRole('button', { name: 'Save' }).click();
  await second.page.locator('[data-conflict]').waitFor();
  await second.screenshot('conflict');
  const current = await (await fetch(`${cluster.router}/v1/kv/tree%2Fcedar`)).text();
  assert.equal(JSON.parse(current).rings, 6, 'the first write was not overwritten');
  await second.page.getByRole('button', { name: 'Discard and reload' }).click();
  await second.page.waitForFunction(() => document.querySelector('textarea')?.value.includes('6'));
  await first.close();
  await second.close();
});

test('a binary key with a TTL can be created, listed and deleted', async () => {
  const { page, close } = await open('/data');
  await page.locator('input[name=new-key]').fill('bin/\\xff');
  await page.getByRole('button', { name: 'Create' }).click();
  await page.getByRole('tab', { name: 'Hex' }).click();
  await page.locator('textarea[name=value]').fill('00 ff 10');
  await page.locator('input[name=ttl]').fill('3600');
  await page
    .locator('textarea[name=value]')
    .locator('xpath=..')
    .getByRole('button', { name: 'Create' })
    .click();
  await page.getByText(/Saved .+ at revision/).waitFor();
  const stored = new Uint8Array(
    await (await fetch(`${cluster.router}/v1/kv/bin%2F%FF`)).arrayBuffer(),
  );
  assert.deepEqual([...stored], [0, 255, 16]);
  await page.getByRole('button', { name: 'bin/', exact: true }).click();
  await page.getByRole('treeitem', { name: '\\xff' }).waitFor();
  await page.getByRole('button', { name: 'Delete' }).click();
  await dialog(page).getByRole('button', { name: 'Delete' }).click();
  await page.getByText('Deleted bin/\\xff.').waitFor();
  assert.equal((await fetch(`${cluster.router}/v1/kv/bin%2F%FF`)).status, 404);
  await close();
});

test('an edit preserves large JSON numbers and the expiry time', async () => {
  const url = `${cluster.router}/v1/kv/precise`;
  await fetch(`${url}?ttl=600`, { method: 'PUT', body: '{"user":1234567890123456789,"name":"a"}' });
  const { page, close } = await open('/data?key=precise');
  const value = page.locator('textarea[name=value]');
  await page.locator('[data-expires]').waitFor();
  assert.match(await value.inputValue(), /"user": 1234567890123456789,/);
  await value.fill((await value.inputValue()).replace('"a"', '"b"'));
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByText(/Saved .+ at revision/).waitFor();
  const current = await fetch(url);
  assert.equal(await current.text(), '{"user":1234567890123456789,"name":"b"}');
  const remaining = Number(current.headers.get('holdfast-expires-ms')) - Date.now();
  assert.ok(remaining > 0 && remaining < 605_000, `expires in ${remaining} ms`);
  await page.locator('input[name=ttl]').fill('');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.locator('[data-expires]').waitFor({ state: 'detached' });
  assert.equal((await fetch(url)).headers.get('holdfast-expires-ms'), null);
  await close();
});

test('a lease can be granted, renewed and revoked, and an edited key keeps it', async () => {
  const { page, close, screenshot } = await open('/leases', ['404']);
  await page.getByRole('button', { name: 'Grant lease' }).click();
  await dialog(page).locator('input[name=ttl]').fill('600');
  await dialog(page).getByRole('button', { name: 'Grant' }).click();
  const id = await page.locator('[data-lease]').getAttribute('data-lease');
  const url = `${cluster.router}/v1/kv/workers%2F%FF`;
  await fetch(`${url}?lease=${id}`, { method: 'PUT', body: 'idle' });
  await page.getByRole('button', { name: 'Keep alive' }).click();
  await page.getByText(`Renewed lease ${id}.`).waitFor();
  await page.getByRole('link', { name: 'workers/\\xff' }).click();
  await page.locator('textarea[name=value]').fill('busy');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByText(/Saved .+ at revision/).waitFor();
  assert.equal((await fetch(url)).headers.get('holdfast-lease'), id);
  await screenshot('leased-key');

  await page.getByRole('link', { name: id }).click();
  await page.getByText('1 key ·').waitFor();
  assert.deepEqual(await layoutDefects(page), []);
  await screenshot('lease');
  await page.getByRole('button', { name: 'Revoke' }).click();
  await dialog(page).getByRole('button', { name: 'Revoke' }).click();
  await page.getByText(`Lease ${id} has ended`).waitFor();
  await page.getByText('No leases.').waitFor();
  assert.equal((await fetch(url)).status, 404);
  await close();
});

test('the history of a key is paged, follows edits and ends at a compacted cursor', async () => {
  const url = `${cluster.router}/v1/kv/versioned`;
  const put = (body) => fetch(url, { method: 'PUT', body });
  for (let i = 1; i <= 10; i++) await put(`old ${i}`);
  await fetch(url, { method: 'DELETE' });
  const created = JSON.parse((await put('<b>new</b>')).headers.get('etag'));
  const { page, close, screenshot } = await open('/data?key=versioned', ['410']);
  const changes = page.locator('[data-change]');
  const loadOlder = async () => {
    await page.getByRole('button', { name: 'Load older changes' }).click();
    await page.getByText('No older changes are retained.').waitFor();
  };
  await loadOlder();
  assert.equal(await changes.count(), 12);
  assert.equal(await changes.first().locator('pre').innerText(), '<b>new</b>');
  assert.match(await changes.nth(1).innerText(), /deleted/);
  assert.deepEqual(await layoutDefects(page), []);
  await screenshot('history');

  await page.locator('textarea[name=value]').fill('edited');
  await page.getByRole('button', { name: 'Save' }).click();
  await changes.first().getByText(`version 2 · created at revision ${created}`).waitFor();
  await page.route(/history.*cursor=/, (route) => route.fulfill({ status: 410 }));
  await loadOlder();
  assert.equal(await changes.count(), 10);
  await close();
});

test('a range with a binary start key links to its keys', async () => {
  assert.equal(
    (await fetch(`${cluster.router}/v1/kv/%80%01`, { method: 'PUT', body: 'x' })).status,
    201,
  );
  const headers = { 'content-type': 'application/json' };
  const split = await fetch(`${cluster.console}/v1/ranges/split?wait=true`, {
    method: 'POST',
    headers,
    body: JSON.stringify({ key_base64: 'gA==' }),
  });
  assert.ok(split.ok, await split.text());
  const { page, close } = await open('/ranges');
  await page.locator('[data-range]', { hasText: '\\x80' }).last().click();
  await page.getByRole('link', { name: 'Browse keys' }).click();
  await page.getByRole('treeitem', { name: '\\x80\\x01' }).waitFor();
  await close();
});

test('interdependent settings are applied in one patch', async () => {
  const { page, close } = await open('/settings');
  const before = await (await fetch(`${cluster.console}/v1/config`)).json();
  const [suspect, down] = [before.store_suspect_after_ms / 2, before.store_suspect_after_ms];
  await page.getByLabel('store suspect after').fill(String(suspect));
  await page.getByLabel('store down after').fill(String(down));
  await page.getByRole('button', { name: 'Apply 2 changes' }).click();
  await dialog(page).getByRole('button', { name: 'Apply' }).click();
  await page.getByText('Settings updated.').waitFor();
  const config = await (await fetch(`${cluster.console}/v1/config`)).json();
  assert.deepEqual([config.store_suspect_after_ms, config.store_down_after_ms], [suspect, down]);
  const { store_suspect_after_ms, store_down_after_ms } = before;
  const headers = { 'content-type': 'application/merge-patch+json' };
  await fetch(`${cluster.console}/v1/config`, {
    method: 'PATCH',
    headers,
    body: JSON.stringify({ store_suspect_after_ms, store_down_after_ms }),
  });
  await close();
});

test('a valid setting is applied and an invalid one shows the server error', async () => {
  const { page, close } = await open('/settings', ['400']);
  await page.getByRole('switch', { name: 'balance leaders' }).click();
  await page.getByText('balance leaders disabled.').waitFor();
  await page.getByLabel('replication factor').fill('0');
  await page.getByRole('button', { name: 'Apply 1 change' }).click();
  await dialog(page).getByRole('button', { name: 'Apply' }).click();
  await dialog(page).getByText('replication_factor must be 1 to 7').waitFor();
  await dialog(page).getByRole('button', { name: 'Cancel' }).click();
  const config = await (await fetch(`${cluster.console}/v1/config`)).json();
  assert.deepEqual([config.replication_factor, config.schedulers.balance_leaders], [3, false]);
  await close();
});

test('a rule is checked, created and deleted', async () => {
  const { page, close } = await open('/rules');
  await page.getByRole('button', { name: 'New rule' }).click();
  await page.getByLabel('Name').fill('logs');
  await page.getByLabel('Key prefix').fill('logs/');
  await page.getByLabel('Required labels').fill('disk=tape');
  await page.getByRole('button', { name: 'Review' }).click();
  await dialog(page).getByText('Allowed stores: none').waitFor();
  await dialog(page).getByRole('button', { name: 'Close' }).click();
  await page.getByLabel('Required labels').clear();
  await page.getByRole('button', { name: 'Review' }).click();
  await dialog(page).getByRole('button', { name: 'Create' }).click();
  await page.locator('[data-rule=logs]').getByText('satisfied').waitFor();
  await page.getByRole('button', { name: 'Delete' }).click();
  await dialog(page).getByRole('button', { name: 'Delete' }).click();
  await page.getByText('No rules.').waitFor();
  await close();
});

test('a dialog changes only the rule that it describes', async () => {
  const url = `${cluster.console}/v1/rules/q`;
  const change = (body) => fetch(url, { method: 'PUT', body: JSON.stringify(body) });
  await change({ prefix: 'q/', max_bytes: 1024 });
  const { page, close } = await open('/rules');
  await page.getByRole('button', { name: 'New rule' }).click();
  await page.getByLabel('Name').fill('q');
  await page.getByLabel('Replicas').fill('3');
  await page.getByRole('button', { name: 'Review' }).click();
  await dialog(page).getByText('keeps its quota').waitFor();
  await change({ max_bytes: 2048 });
  await dialog(page).getByRole('button', { name: 'Change' }).click();
  await dialog(page).getByText('Rule q has changed').waitFor();
  await dialog(page).getByRole('button', { name: 'Cancel' }).click();

  await page.getByRole('button', { name: 'Review' }).click();
  await dialog(page).getByRole('button', { name: 'Change' }).click();
  await page.getByText('Saved rule q.').waitFor();
  const { prefix, replicas, max_bytes } = await (await fetch(url)).json();
  assert.deepEqual([prefix, replicas, max_bytes], ['q/', 3, 2048]);
  await fetch(url, { method: 'DELETE' });
  await close();
});

test('a quota is validated, set, changed and removed', async () => {
  const url = `${cluster.console}/v1/rules/capped`;
  const { page, close, screenshot } = await open('/rules');
  const quota = page.getByLabel('Quota');
  const save = async (text, consequence) => {
    await quota.fill(text);
    await page.getByRole('button', { name: 'Review' }).click();
    await dialog(page).getByText(consequence).waitFor();
    await dialog(page)
      .getByRole('button', { name: /Create|Change/ })
      .click();
    await quota.waitFor({ state: 'detached' });
    return (await (await fetch(url)).json()).max_bytes;
  };
  const edit = async (shown) => {
    const rule = page.locator('[data-rule=capped]', { hasText: shown });
    await rule.getByRole('button', { name: 'Edit' }).click();
  };

  await page.getByRole('button', { name: 'New rule' }).click();
  await page.getByLabel('Name').fill('capped');
  await page.getByLabel('Key prefix').fill('capped/');
  await quota.fill('ten');
  await page.getByRole('button', { name: 'Review' }).click();
  await page.getByText('Quota must be a size').waitFor();
  await screenshot('quota-invalid');
  assert.equal(await save('10GiB', 'gets a quota of 10 GiB'), 10 * 2 ** 30);
  await edit('of 10.0 GiB');
  assert.equal(await save('1.5 MB', 'Quota: 10 GiB → 1500 KB'), 1_500_000);
  await edit('of 1.4 MiB');
  assert.equal(await save('', 'delete the rule instead'), undefined);
  await fetch(url, { method: 'DELETE' });
  await close();
});

test('a dialog ignores the dry run of an earlier one', async () => {
  const { page, close } = await open('/stores');
  const delayed = new Promise((resolve) => void page.route(/drain\?dry_run/, resolve));
  await row(page, 'store-1').getByRole('button', { name: 'Drain' }).click();
  const request = await delayed;
  await dialog(page).getByRole('button', { name: 'Cancel' }).click();
  await row(page, 'store-2').getByRole('button', { name: 'Stop' }).click();

  const finished = page.waitForEvent('requestfinished', (it) => it.url().includes('drain'));
  await request.continue();
  await finished;
  await page.waitForResponse(/\/v1\/stores/);
  assert.match(await dialog(page).innerText(), /store-2 will shut down/);
  await close();
});

test('a range is not split at a key of another range', async () => {
  const { page, close } = await open('/ranges');
  await page.locator('[data-range="1"]').click();
  await page.getByRole('button', { name: 'Split' }).click();
  await dialog(page).locator('input[name=key]').fill('zebra');
  await dialog(page).getByRole('button', { name: 'Split' }).click();
  await dialog(page).getByText('The key is not in range 1').waitFor();
  await close();
});

test('a slow request and the memory of each role are shown', async () => {
  await fetch(`${cluster.router}/v1/kv/large`, { method: 'PUT', body: 'x'.repeat(4 << 20) });
  const { page, close } = await open('/slow');
  await page.locator('tr', { hasText: 'large' }).first().getByRole('button').click();
  await page.getByLabel('Request details').getByText('replication').first().waitFor();
  await page.getByRole('link', { name: 'Processes' }).click();
  await page.locator('figcaption', { hasText: 'MiB' }).nth(2).waitFor();
  await close();
});

test('a lost connection is reported and recovers', async () => {
  // Connections are refused at first, then the member returns 503 until it becomes leader.
  const { page, close, screenshot } = await open('/stores', ['ERR_', '503']);
  await fetch(`${cluster.control}/stop/placement-1`, { method: 'POST' });
  await page.locator('aside').getByText('Connection lost').last().waitFor();
  await row(page, 'store-1').getByText('unknown', { exact: true }).first().waitFor();
  await screenshot('lost');
  await fetch(`${cluster.control}/start/placement-1`, { method: 'POST' });
  await page.getByText('Live from placement-1').waitFor();
  await row(page, 'store-1').getByText('up', { exact: true }).waitFor();
  await close();
});

test('a page that is opened without a placement leader shows the outage', async () => {
  const { page, close, screenshot } = await open('/stores', ['503']);
  const json = {
    processes: [
      { role: 'server', name: 'a', ready: false, reason: 'no quorum' },
      { role: 'server', name: 'b', ready: null, reason: null },
    ],
    problems: [
      { check: 'no_router', severity: 'critical', reason: 'requests fail' },
      { check: 'process_unreachable', severity: 'degraded', reason: 'start server b' },
    ],
  };
  await page.route('**/v1/cluster', (route) => route.fulfill({ status: 503 }));
  await page.route('**/v1/readiness', (route) => route.fulfill({ json }));
  await page.reload();
  await page.getByRole('heading', { name: 'Critical' }).waitFor();
  await page.getByText('Start server b.').waitFor();
  await page.getByRole('row', { name: 'server b unreachable' }).waitFor();
  await screenshot('outage');
  await close();
});

test('thousands of ranges are virtualized and searchable by key', async () => {
  const fake = await serve(10_000);
  const page = await browser.newPage();
  try {
    await page.goto(`${fake.url}/ranges`);
    await page.getByText('split into 10,000 independently replicated ranges').waitFor();
    await page.getByRole('searchbox').fill('table/002244');
    await page.keyboard.press('Enter');
    await page.getByLabel('Details of range 2245').waitFor();
    await page.locator('[data-range="2245"]').waitFor();
    assert.ok((await page.locator('[data-range]').count()) < 60, 'only visible rows are rendered');
    await page.screenshot({ path: `${OUT}thousands.png` });
  } finally {
    await page.close();
    fake.close();
  }
});

test('polls skip a long list, do not overlap and pause in a hidden tab', async (t) => {
  const fake = await serve(10_000);
  const page = await browser.newPage();
  t.after(() => page.close().finally(fake.close));
  await page.clock.install({ time: 0 });
  await page.clock.pauseAt(3_600_000);
  // Requests are counted in the page, so the counts are exact once its timers have run.
  await page.addInitScript(() => {
    const send = fetch;
    window.paths = [];
    window.fetch = async (path, init) => {
      paths.push(path.split('?')[0]);
      await window.stall?.promise;
      return send(path, { ...init, signal: null });
    };
  });
  const count = async (path) => (await page.evaluate('paths')).filter((it) => it === path).length;
  const setHidden = (value) =>
    page.evaluate((value) => {
      Object.defineProperty(document, 'hidden', { value, configurable: true });
      document.dispatchEvent(new Event('visibilitychange'));
    }, value);
  await page.goto(`${fake.url}/stores`);
  await page.getByText('Live from placement-1').waitFor();

  await setHidden(true);
  await page.clock.runFor(3_000);
  assert.equal(await count('/v1/cluster'), 1);

  await page.evaluate(() => void (window.stall = Promise.withResolvers()));
  await setHidden(false);
  await page.clock.runFor(3_000);
  assert.equal(await count('/v1/cluster'), 2);

  await Promise.all([page.waitForRequest(/v1\/stores/), page.evaluate('stall.resolve()')]);
  assert.equal(await count('/v1/ranges'), 10, 'the ten pages were loaded once');
});
