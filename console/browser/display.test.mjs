// Tests of numbers, layout and colors against a mock cluster with large, known values.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { PHONE, launch, layoutDefects, overflows } from './browser.mjs';
import { serve } from './fake.mjs';

const OUT = new URL('out/', import.meta.url).pathname;

let browser;
before(async () => (browser = await launch()));
after(() => browser?.close());

/** Opens a page that is 1280 px wide. Each canvas lists the text drawn on it in `labels`. */
async function open(t, path, { samples = 40, colorScheme = 'light' } = {}) {
  const fake = await serve(3_000, samples);
  const page = await browser.newPage({ viewport: { width: 1280, height: 860 }, colorScheme });
  t.after(() => page.close().finally(fake.close));
  await page.addInitScript(() => {
    const context = CanvasRenderingContext2D.prototype;
    const { clearRect, fillText } = context;
    context.clearRect = function (...args) {
      this.canvas.labels = [];
      clearRect.apply(this, args);
    };
    context.fillText = function (...args) {
      this.canvas.labels?.push(args[0]);
      fillText.apply(this, args);
    };
  });
  await page.goto(fake.url + path);
  await page.getByText('Live from placement-1').waitFor();
  return page;
}

const texts = async (locator) =>
  (await locator.allInnerTexts()).map((text) => text.replace(/\s+/g, ' ').trim());

test('the overview shows the reported numbers', async (t) => {
  const page = await open(t, '/');
  await page.getByText('21.0 ms').waitFor();
  const tiles = (await texts(page.locator('main dd'))).map((text) => text.replaceAll(' ', ''));
  assert.deepEqual(tiles, ['9of9', '3,000×3', '130,813,500139GiB', '123.4k', '1,000', '50%used']);
  assert.deepEqual(await texts(page.locator('figcaption')), [
    'Throughput reads 123.4k/s writes 1,000/s failed 0/s',
    'Latency, p50 / p99 read 21.0 ms / 42.0 ms write 22.0 ms / 44.0 ms batch 23.0 ms / 46.0 ms',
  ]);
  assert.deepEqual(await texts(page.getByLabel('Backup')), [
    'Backup overdue 60 min ago revision 9000, continuous',
  ]);
});

test('the overview shows the latest events, and an older leader has none', async (t) => {
  const page = await open(t, '/');
  const events = page.locator('[data-event]');
  await events.first().waitFor();
  const latest = await texts(events);
  assert.equal(latest.length, 5);
  assert.match(latest[0], /^info an event of a later release /);
  assert.match(latest[3], /^critical 1,000 ranges have no quorum [\d-]{10} [\d:]{8} 5 h ago$/);

  await page.getByRole('link', { name: 'All events' }).click();
  await events.nth(5).waitFor();
  assert.deepEqual(await layoutDefects(page), []);

  await page.route('**/v1/events?*', (route) => route.fulfill({ status: 404 }));
  await page.reload();
  await page.getByText('No events.').waitFor();
  assert.equal(await page.getByRole('alert').count(), 0);
});

test('an unfinished upgrade shows the releases, the blockers and the next step', async (t) => {
  const page = await open(t, '/stores');
  const processes = [
    { role: 'store', name: 'store-1', release: '0.4.0', blocker: null },
    { role: 'store', name: 'store-2', release: '0.3.1', blocker: 'runs release 0.3.1' },
  ];
  const json = { cluster_version: '0.3', finalizing_to: null, state: 'mixed', processes };
  await page.route('**/v1/upgrade', (route) => route.fulfill({ json }));

  await page.locator('nav a[href="/"]').click();
  const notice = page.getByRole('region', { name: 'Upgrade' });
  await notice.getByText('holdfast upgrade finalize').waitFor();
  assert.deepEqual(await texts(notice.getByRole('listitem')), [
    '0.3.1 store-2',
    '0.4.0 store-1',
    'store store-2 runs release 0.3.1',
  ]);
  await page.screenshot({ path: `${OUT}upgrade.png` });
  assert.deepEqual(await layoutDefects(page), []);

  await page.locator('nav a[href="/stores"]').click();
  await page.locator('[data-store="store-2"]').getByText('0.3.1').waitFor();
  assert.deepEqual(await layoutDefects(page), []);
});

test('the write pipeline shows each stage of the last minute', async (t) => {
  const page = await open(t, '/writes');
  await page.getByText('Write latency: p50 18.0 ms, p99 36.0 ms').waitFor();
  await page.getByText('25% of entries cross a zone for their revision').waitFor();
  assert.deepEqual(
    await texts(page.locator('main li .num')),
    [11, 19, 12, 13, 14, 15, 16, 17].map((ms) => `${ms}.0 ms / ${2 * ms}.0 ms`),
  );
  assert.deepEqual(await texts(page.locator('tbody tr').first()), [
    'store-1 111 18.0 ms 36.0 ms 22.0 ms 13.0 ms 26.0 ms 28.0 ms',
  ]);
});

test('CPU and memory follow the time range, which links and other pages keep', async (t) => {
  const page = await open(t, '/processes', { samples: 450 });
  await page.getByText('21%').waitFor();
  assert.deepEqual(await texts(page.locator('figcaption')), [
    'Store CPU store-2 21%',
    'Store memory store-2 4.0 GiB',
    'Router CPU 10.0.1.1:7400 250%',
    'Router memory 10.0.1.1:7400 256 MiB',
    'Placement driver CPU placement-1 1.5%',
    'Placement driver memory placement-1 32.0 MiB',
  ]);
  const picker = page.getByLabel('Time range', { exact: true });
  await picker.selectOption('Last 24 hours');
  await page.getByText('77%').waitFor();
  await page.screenshot({ path: `${OUT}large-processes.png` });
  assert.deepEqual(await layoutDefects(page), []);
  await page.getByRole('link', { name: 'Overview' }).click();
  await page.waitForURL(/\/\?last=86400$/);
  await page.reload();
  await page.getByText('77.0 ms').waitFor();

  const { x, y, width } = await page.locator('.u-over').first().boundingBox();
  await page.mouse.move(x + width / 4, y + 20);
  await page.mouse.down();
  await page.mouse.move(x + width / 2, y + 20, { steps: 3 });
  await page.mouse.up();
  await page.waitForURL(/from=/);
  const { searchParams, search } = new URL(page.url());
  assert.equal(Math.round((searchParams.get('to') - searchParams.get('from')) / 3_600), 6);
  assert.equal(await picker.inputValue(), search);

  await page.getByRole('button', { name: 'Custom…' }).click();
  await page.locator('[name=from]').fill('2100-01-01 10:00');
  await page.getByRole('button', { name: 'Apply' }).click();
  await page.getByText('From must be before To').waitFor();
  await page.locator('[name=to]').fill('2100-01-01 11:00');
  await page.getByRole('button', { name: 'Apply' }).click();
  await page.getByText('No samples in this time range').first().waitFor();
  await picker.selectOption('Recent');
  await page.getByText('21.0 ms').waitFor();
  assert.equal(new URL(page.url()).search, '');
  await page.getByRole('link', { name: 'Ranges are under-replicated' }).click();
  await page.locator('[data-range="3"]').waitFor();
  assert.equal(new URL(page.url()).search, '?state=unhealthy');
});

test('slow requests can be sorted, filtered and broken down', async (t) => {
  const page = await open(t, '/slow');
  const totals = () => texts(page.locator('td:nth-child(5)'));
  await page.locator('tbody button').first().click();
  assert.deepEqual(await texts(page.getByLabel('Request details').locator('li')), [
    'write range 2245 store-1 199 ms not leader',
    'write range 2245 store-2 601 ms ' +
      'wait 50 µs revision allocation 950 µs replication 598 ms apply 1.00 ms',
  ]);
  await page.screenshot({ path: `${OUT}large-slow.png` });
  assert.deepEqual(await layoutDefects(page), []);
  await page.getByLabel('Order').selectOption('Slowest first');
  assert.deepEqual(await totals(), ['7.8 s', '2.8 s']);
  await page.getByRole('searchbox').fill('request-7');
  assert.deepEqual(await totals(), ['7.8 s']);
  await page.getByLabel('Time range').selectOption('Last 6 hours');
  assert.deepEqual(await totals(), []);
});

test('an unsatisfiable rule shows its reason and cannot be saved', async (t) => {
  const page = await open(t, '/rules');
  await page.getByRole('button', { name: 'Edit' }).click();
  assert.deepEqual(await texts(page.locator('tbody tr')), [
    'eu customers/eu/ 7 zone=a zone=b disk=hdd – – unsatisfiable 1,000 of 1,200 Edit Delete',
    '7 replicas need 7 stores, but the rule allows 6',
  ]);
  await page.screenshot({ path: `${OUT}large-rules.png` });
  assert.deepEqual(await layoutDefects(page), []);
  await page.getByRole('button', { name: 'Review' }).click();
  await page.getByRole('dialog').getByText('the rule allows 6').waitFor();
  assert.ok(await page.getByRole('button', { name: 'Change' }).isDisabled());
});

for (const path of ['', 'stores/1', 'ranges', 'ranges/1', 'heat', 'operators', 'writes']) {
  test(`no text on /${path} wraps or is cut off at 1280 px`, async (t) => {
    const page = await open(t, `/${path}`);
    await page.screenshot({ path: `${OUT}large-${path.replace('/', '-') || 'overview'}.png` });
    assert.deepEqual(await layoutDefects(page), []);
    if (path !== 'operators') return;
    await page.getByRole('tab', { name: 'Accepted' }).click();
    await page.getByRole('tab', { name: /Accepted\D*2/ }).waitFor();
    assert.deepEqual(await layoutDefects(page), []);
  });
}

test('long lists, details and dialogs fit a phone', async (t) => {
  const page = await open(t, '/');
  await page.setViewportSize(PHONE);
  const click = (selector) => page.locator(selector).first().click();
  const fits = async (name, selector) => {
    await page.locator(selector).first().waitFor();
    assert.deepEqual(await overflows(page), [], name);
    await page.screenshot({ path: `${OUT}phone-${name}.png` });
  };
  const visit = async (path, selector) => {
    await click('button:text("Menu")');
    await click(`nav a[href="/${path}"]`);
    await fits(path, selector);
  };

  await fits('overview', '[data-event]');
  await visit('heat', 'time');
  await visit('writes', 'main li .num');
  await visit('operators', 'a.operator-row');
  await click('[role=tab]:has-text("Accepted")');
  await fits('decisions', 'text=operator 12000');
  await visit('slow', 'tbody button');
  await click('tbody button');
  await fits('slow-request', '[aria-label="Request details"]');
  await visit('ranges', '[data-range]');
  await click('[data-range="9"]');
  await fits('range', 'text=Range 9');
  const { y } = await page.getByLabel('Details of range').boundingBox();
  assert.ok(y > 0 && y < PHONE.height / 2, `the details are at ${y} px`);
  await visit('rules', '[data-rule]');
  await click('button:text("Edit")');
  await page.getByLabel('Key prefix').fill('x'.repeat(100));
  await click('button:text("Review")');
  await fits('dialog', 'dialog >> text=the rule allows 6');
  await click('dialog[open] button:text("Close")');
});

for (const samples of [1, 150, 450]) {
  test(`time axes have at least three labels with ${samples} samples`, async (t) => {
    const page = await open(t, '/', { samples });
    await page.getByText('21.0 ms').waitFor();
    const counts = await page
      .locator('.uplot canvas')
      .evaluateAll((canvases) =>
        canvases.map(({ labels }) => new Set(labels.filter((label) => label.includes(':'))).size),
      );
    assert.ok(counts.length === 2 && counts.every((count) => count >= 3), String(counts));
  });
}

test('the heat map has a time axis', async (t) => {
  const page = await open(t, '/heat');
  await page.locator('time').nth(2).waitFor();
});

for (const colorScheme of ['light', 'dark']) {
  test(`healthy stores are not red or amber in the ${colorScheme} theme`, async (t) => {
    const page = await open(t, '/stores', { colorScheme });
    const colors = await page
      .locator('[data-store] td:first-child [style]')
      .evaluateAll((marks) => marks.map((mark) => getComputedStyle(mark).backgroundColor));
    assert.equal(new Set(colors).size, 8);
    for (const color of colors) {
      const [red, , blue] = color.match(/\d+/g).map(Number);
      assert.ok(blue > red, color);
    }
  });
}
