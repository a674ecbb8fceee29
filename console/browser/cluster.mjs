// Starts real processes on free ports for the browser tests.
import { spawn } from 'node:child_process';
import { createServer } from 'node:net';
import { once } from 'node:events';

const HOLDFAST =
  process.env.HOLDFAST ?? new URL('../../target/debug/holdfast', import.meta.url).pathname;
const START_TIMEOUT_MS = 120_000;
const PORT_OFFSETS = [0, 9, 10, 20, 21, 22, 23, 24, 50, 60, 61, 62, 63, 64];

const isFree = (port) =>
  new Promise((resolve) => {
    const probe = createServer();
    probe.once('error', () => resolve(false));
    probe.listen(port, '127.0.0.1', () => probe.close(() => resolve(true)));
  });

async function findFreeBasePort() {
  for (let i = 0; i < 50; i++) {
    const base = 20_000 + 100 * Math.floor(Math.random() * 120);
    const free = await Promise.all(PORT_OFFSETS.map((offset) => isFree(base + offset)));
    if (free.every(Boolean)) return base;
  }
  throw new Error('no free ports');
}

/** Starts a cluster with `holdfast up`. Resolves once it accepts writes. */
export async function startCluster(stores, env = {}) {
  const base = await findFreeBasePort();
  const launcher = spawn(
    HOLDFAST,
    ['up', '--ephemeral', '--stores', String(stores), '--base-port', String(base)],
    { stdio: ['ignore', 'pipe', 'inherit'], env: { ...process.env, ...env } },
  );
  const exited = once(launcher, 'exit');
  const ready = new Promise((resolve, reject) => {
    const timer = setTimeout(
      () => reject(new Error('timed out waiting for the cluster')),
      START_TIMEOUT_MS,
    );
    let output = '';
    launcher.stdout.on('data', (chunk) => {
      output += chunk;
      if (!output.includes('Ctrl-C stops it')) return;
      clearTimeout(timer);
      resolve();
    });
    void exited.then(() => reject(new Error(`the launcher exited: ${output}`)));
  });
  const stop = async () => {
    launcher.kill('SIGTERM');
    await exited;
  };
  try {
    await ready;
  } catch (error) {
    await stop();
    throw error;
  }
  return {
    router: `http://127.0.0.1:${base}`,
    control: `http://127.0.0.1:${base + 9}/api/control`,
    console: `http://127.0.0.1:${base + 10}`,
    stop,
  };
}

/** Starts a single placement member with `--insecure`. Resolves once it is ready. */
export async function startInsecure(dir) {
  const base = await findFreeBasePort();
  const [http, rpc] = [`127.0.0.1:${base}`, `127.0.0.1:${base + 10}`];
  const args = [
    'placement',
    '--name',
    'p',
    '--http',
    http,
    '--rpc',
    rpc,
    '--members',
    `p=${rpc}`,
    '--bootstrap',
    '--data-dir',
    dir,
    '--insecure',
  ];
  const member = spawn(HOLDFAST, args, { stdio: 'ignore' });
  const exited = once(member, 'exit');
  const stop = async () => {
    member.kill('SIGTERM');
    await exited;
  };
  const deadline = Date.now() + START_TIMEOUT_MS;
  while (!(await fetch(`http://${http}/ready`).catch(() => null))?.ok) {
    if (Date.now() > deadline || member.exitCode !== null) {
      await stop();
      throw new Error('the placement member did not become ready');
    }
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  return { console: `http://${http}`, stop };
}
