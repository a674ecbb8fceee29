// Browser tests for login, roles and session termination, against a cluster of real processes that
// requires authentication.
import assert from 'node:assert/strict';
import { mkdir } from 'node:fs/promises';
import { after, before, test } from 'node:test';
import { PHONE, launch, layoutDefects, overflows } from './browser.mjs';
import { startCluster } from './cluster.mjs';

const OUT = new URL('out/', import.meta.url).pathname;
/** Generous, so that only a real failure times out. */
const TIMEOUT_MS = 30_000;

let cluster;
let browser;
let root;

before(async () => {
  await mkdir(OUT, { recursive: true });
  [cluster, browser] = await Promise.all([startCluster(1), launch()]);
  const put = await fetch(`${cluster.router}/v1/kv/orders%2F1`, { method: 'PUT', body: 'one' });
  assert.equal(put.status, 201);
  root = (await createToken({ name: 'root', role: 'admin' })).token;
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

async function createToken(request) {
  const headers = {
    'content-type': 'application/json',
    ...(root && { authorization: `Bearer ${root}` }),
  };
  const response = await fetch(`${cluster.console}/v1/tokens`, {
    method: 'POST',
    headers,
    body: JSON.stringify(request),
  });
  assert.equal(response.status, 201, await response.clone().text());
  return response.json();
}

/** Opens a page. `close` fails the test on any logged error except the expected 401 and 403. */
async function open(path) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 860 } });
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  const errors = [];
  page.on('pageerror', (error) => errors.push(String(error)));
  page.on(
    'console',
    (message) =>
      message.type() === 'error' &&
      !/\b40[13]\b/.test(message.text()) &&
      errors.push(message.text()),
  );
  await page.goto(`${cluster.console}${path}`);
  const close = async () => {
    assert.deepEqual(errors, []);
    await context.close();
  };
  return {
    context,
    page,
    close,
    screenshot: (name) => page.screenshot({ path: `${OUT}${name}.png` }),
  };
}

async function logIn(page, secret) {
  await page.getByRole('heading', { name: 'Log in' }).waitFor();
  await page.locator('input[name=token]').fill(secret);
  await page.getByRole('button', { name: 'Log in' }).click();
}

test('an admin logs in, splits a range and logs out without exposing the token', async () => {
  const { context, page, close, screenshot } = await open('/ranges');
  await logIn(page, 'hf_mistyped');
  await page.getByText('Invalid token').waitFor();
  await screenshot('login-rejected');
  await logIn(page, root);
  await page.getByText('Live from placement-1').waitFor();
  await page.locator('aside [data-principal=root]').last().waitFor();

  const [cookie, ...others] = await context.cookies();
  assert.deepEqual([others, cookie.httpOnly, cookie.sameSite], [[], true, 'Strict']);
  assert.ok(!cookie.value.includes(root), 'the cookie is not the token');
  const readable = await page.evaluate(
    () =>
      document.cookie +
      JSON.stringify({ ...localStorage }) +
      JSON.stringify({ ...sessionStorage }) +
      document.documentElement.innerHTML,
  );
  assert.ok(!readable.includes(root) && !readable.includes(cookie.value));

  await page.locator('[data-range="1"]').click();
  await page.getByRole('button', { name: 'Split' }).click();
  await page.getByRole('dialog').locator('input[name=key]').fill('orders/m');
  await page.getByRole('dialog').getByRole('button', { name: 'Split' }).click();
  await page.locator('[data-range]', { hasText: 'orders/m' }).waitFor();
  await page.goto(`${cluster.console}/data?key=orders%2F1`);
  await page.locator('[data-revision]').waitFor();
  const policy = await page.evaluate(async () =>
    (await fetch('/router/v1/kv/orders%2F1')).headers.get('content-security-policy'),
  );
  assert.match(policy, /sandbox/, 'a value must never execute as a page');
  await page.getByRole('button', { name: 'Log out' }).last().click();
  await page.getByRole('heading', { name: 'Log in' }).waitFor();
  assert.deepEqual(await context.cookies(), []);
  await close();
});

test('a read-only user has disabled controls and is logged out on revocation', async () => {
  const reader = await createToken({ name: 'reader', role: 'read-only' });
  const { page, close, screenshot } = await open('/ranges/1');
  await logIn(page, reader.token);
  await page.getByText('Live from placement-1').waitFor();
  assert.equal(await page.getByRole('button', { name: 'Split' }).isDisabled(), true);
  await page.locator('nav a[href="/rules"]').click();
  assert.equal(await page.getByRole('button', { name: 'New rule' }).isDisabled(), true);
  await page.locator('nav a[href="/users"]').click();
  await page.getByText('Only admins can see users and roles.').waitFor();
  await page.goto(`${cluster.console}/data?key=orders%2F1`);
  await page.locator('[data-revision]').waitFor();
  await page.locator('[data-forbidden]').waitFor();
  assert.equal(await page.getByRole('button', { name: 'Delete' }).isDisabled(), true);
  await screenshot('read-only');
  const revoked = await fetch(`${cluster.console}/v1/tokens/${reader.id}`, {
    method: 'DELETE',
    headers: { authorization: `Bearer ${root}` },
  });
  assert.equal(revoked.status, 204);
  await page.getByRole('heading', { name: 'Log in' }).waitFor();
  await close();
});

test('a logout ends the watches of its session', async () => {
  const session = `${cluster.console}/v1/session`;
  const headers = { 'x-holdfast-console': '1', 'content-type': 'application/json' };
  const body = JSON.stringify({ token: root });
  const login = await fetch(session, { method: 'POST', headers, body });
  headers.cookie = login.headers.get('set-cookie').split(';')[0];
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const watch = await fetch(`${cluster.console}/router/v1/watch?prefix=a`, { headers, signal });
  assert.equal(watch.status, 200);
  await fetch(session, { method: 'DELETE', headers });
  await watch.text();
});

test('a prefix-scoped user can browse and edit that prefix', async () => {
  const clerk = await createToken({ name: 'clerk', role: 'read-write', prefixes: ['orders/'] });
  const { page, close, screenshot } = await open('/');
  await logIn(page, clerk.token);
  await page.locator('[data-forbidden]').waitFor();
  await screenshot('prefix-scoped');
  await page.getByRole('link', { name: 'Browse your keys' }).click();
  await page.getByRole('treeitem', { name: '1', exact: true }).getByRole('button').click();
  await page.locator('textarea[name=value]').fill('two');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByText(/Saved .+ at revision/).waitFor();
  await close();
});

test('a member started with --insecure shows a warning on every page', async () => {
  const member = await startCluster(1, { HOLDFAST_PLACEMENT_INSECURE: 'true' });
  const page = await browser.newPage({ viewport: { width: 1280, height: 860 } });
  try {
    for (const path of ['/', '/ranges', '/settings']) {
      await page.goto(`${member.console}${path}`);
      await page.locator('[data-insecure]').waitFor({ timeout: TIMEOUT_MS });
    }
    await page.screenshot({ path: `${OUT}insecure.png` });
    await page.goto(`${cluster.console}/`);
    await page.getByRole('heading', { name: 'Log in' }).waitFor();
    assert.equal(await page.locator('[data-insecure]').count(), 0);
  } finally {
    await page.close();
    await member.stop();
  }
});

test('a user logs in with a password and sees the users', async () => {
  const headers = { authorization: `Bearer ${root}` };
  const post = (path, body) =>
    fetch(`${cluster.console}/v1/${path}`, { method: 'POST', headers, body: JSON.stringify(body) });
  await post('users', { name: 'jo', password: 'example' });
  await post('users/jo/grant', { role: 'root' });

  const { page, close, screenshot } = await open('/users');
  await page.locator('input[name=user]').fill('jo');
  await page.locator('input[name=password]').fill('example');
  await page.getByRole('button', { name: 'Log in' }).click();
  await page.locator('[data-user=jo]', { hasText: 'root' }).waitFor();
  await screenshot('users');
  await close();
});

test("an admin edits a user's limits without undoing a concurrent change", async () => {
  await createToken({ name: 'bulk', role: 'read-write', limits: { requests_per_second: 100 } });
  const { page, close, screenshot } = await open('/users');
  await logIn(page, root);
  const row = page.locator('[data-user="token:bulk"]');
  const dialog = page.getByRole('dialog');
  const save = () => dialog.getByRole('button', { name: 'Save' }).click();

  await row.getByText('100 requests/s').waitFor();
  await row.getByRole('button', { name: 'Edit limits' }).click();
  await dialog.getByLabel('Bytes per second').fill('fast');
  await save();
  await dialog.getByText('Bytes per second must be a size').waitFor();
  await screenshot('limits-invalid');
  await dialog.getByLabel('Bytes per second').fill('2MiB');
  await fetch(`${cluster.console}/v1/users/token:bulk/limits`, {
    method: 'PUT',
    headers: { authorization: `Bearer ${root}` },
    body: JSON.stringify({ concurrent_requests: 8 }),
  });
  await save();
  for (const text of ['2 MiB/s', '100 requests/s', '8 concurrent'])
    await row.getByText(text).waitFor();
  await screenshot('limits');
  assert.deepEqual(await layoutDefects(page), []);
  await page.setViewportSize(PHONE);
  assert.deepEqual(await overflows(page), []);

  // The server's error keeps the dialog open.
  await row.getByRole('button', { name: 'Edit limits' }).click();
  await dialog.getByLabel('Requests per second').clear();
  const json = { title: 'Permission denied', detail: 'requires the admin role' };
  await page.route('**/limits', (route) => route.fulfill({ status: 403, json }), { times: 1 });
  await save();
  await dialog.getByText(json.detail).waitFor();
  await save();
  await row.getByText('requests/s').waitFor({ state: 'detached' });
  await close();
});
