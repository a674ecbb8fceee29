import { svelte } from '@sveltejs/vite-plugin-svelte';
import tailwind from '@tailwindcss/vite';
import { defineConfig } from 'vite';

// During development, API requests are proxied to a `holdfast up` cluster. The cluster rejects
// cross-site requests, so the proxy keeps the Host header to match the page's origin.
const cluster = process.env.HOLDFAST_PLACEMENT ?? 'http://127.0.0.1:7410';

export default defineConfig({
  plugins: [tailwind(), svelte()],
  build: {
    target: ['chrome111', 'firefox114', 'safari16.4'],
    // Never inline assets: the Content Security Policy does not allow data: URLs.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
  },
  server: {
    proxy: Object.fromEntries(
      ['/v1', '/api', '/router', '/openapi.json', '/metrics', '/health', '/ready'].map((path) => [
        path,
        { target: cluster, changeOrigin: false },
      ]),
    ),
  },
});
