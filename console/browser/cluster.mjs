// Starts real processes on free ports for the browser tests.
import { spawn } from 'node:child_process';
import { once } from 'node:events';

const HOLDFAST =
  process.env.HOLDFAST ?? new URL('../../target/debug/holdfast', import.meta.url).pathname;
const START_TIMEOUT_MS = 120_000;

/** Starts a cluster with `holdfast up`. Resolves once it accepts writes. */
export async function startCluster(stores, env = {}) {
  const launcher = spawn(
    HOLDFAST,
    ['up', '--ephemeral', '--stores', String(stores), '--base-port', '0'],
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
      resolve(Number(output.match(/router +http:.*:(\d+)/)[1]));
    });
    void exited.then(() => reject(new Error(`the launcher exited: ${output}`)));
  });
  const stop = async () => {
    launcher.kill('SIGTERM');
    await exited;
  };
  const base = await ready.catch(async (error) => {
    await stop();
    throw error;
  });
  return {
    router: `http://127.0.0.1:${base}`,
    control: `http://127.0.0.1:${base + 9}/api/control`,
    console: `http://127.0.0.1:${base + 10}`,
    stop,
  };
}
