<script lang="ts">
  import { onMount } from 'svelte';
  import ConnectionStatus from './components/ConnectionStatus.svelte';
  import HealthPanel from './components/HealthPanel.svelte';
  import Login from './components/Login.svelte';
  import Toasts from './components/Toasts.svelte';
  import ConfirmDialog from './components/ConfirmDialog.svelte';
  import Shortcuts from './components/Shortcuts.svelte';
  import UserMenu from './components/UserMenu.svelte';
  import { launcher } from './lib/launcher.svelte';
  import { live } from './lib/live.svelte';
  import { PAGES } from './lib/pages';
  import { route } from './lib/route.svelte';
  import { session } from './lib/session.svelte';
  import { theme } from './lib/theme.svelte';
  import Data from './pages/Data.svelte';
  import Events from './pages/Events.svelte';
  import HeatMapPage from './pages/HeatMapPage.svelte';
  import Leases from './pages/Leases.svelte';
  import Operators from './pages/Operators.svelte';
  import Overview from './pages/Overview.svelte';
  import Processes from './pages/Processes.svelte';
  import Ranges from './pages/Ranges.svelte';
  import ApiReference from './pages/ApiReference.svelte';
  import Rules from './pages/Rules.svelte';
  import Settings from './pages/Settings.svelte';
  import SlowRequests from './pages/SlowRequests.svelte';
  import Stores from './pages/Stores.svelte';
  import Users from './pages/Users.svelte';
  import WritePipeline from './pages/WritePipeline.svelte';

  const pages = {
    '': Overview,
    events: Events,
    stores: Stores,
    ranges: Ranges,
    rules: Rules,
    heat: HeatMapPage,
    operators: Operators,
    data: Data,
    leases: Leases,
    writes: WritePipeline,
    slow: SlowRequests,
    processes: Processes,
    users: Users,
    settings: Settings,
    reference: ApiReference,
  };
  const CurrentPage = $derived(pages[route.page as keyof typeof pages] ?? null);

  /** Changes whenever a store changes state, which triggers a refresh of the launcher's list. */
  const storeStates = $derived(live.stores.map((store) => `${store.id}${store.state}`).join());
  const health = $derived(live.health);
  let shortcuts = $state<Shortcuts>();
  /** On a phone, the list of pages is hidden until the menu is opened. */
  let isMenuOpen = $state(false);

  /** Pages that do not require read access to all keys. */
  const UNRESTRICTED_PAGES = ['data', 'leases', 'reference'];
  const canShowPage = $derived(
    live.cluster !== null ||
      route.page === 'reference' ||
      (UNRESTRICTED_PAGES.includes(route.page) && !session.may.read),
  );

  onMount(() => void live.run());

  // A poll may have failed because the session ended or lost a permission.
  $effect(() => {
    void live.failures;
    void session.refresh();
  });

  $effect(() => {
    if (!session.isLoaded) return;
    if (session.needsLogin || !session.may.read) live.pause();
    else live.resume();
  });

  $effect(() => {
    void [storeStates, live.connection, launcher.isAvailable];
    void launcher.refresh();
  });

  // After navigation, scroll to the top and move focus to the page title.
  let previousPage = route.page;
  $effect(() => {
    if (route.page === previousPage) return;
    previousPage = route.page;
    requestAnimationFrame(() => {
      scrollTo(0, 0);
      document.querySelector<HTMLElement>('main h1')?.focus({ preventScroll: true });
    });
  });
</script>

<Shortcuts bind:this={shortcuts} />
<a
  href="#content"
  class="sr-only focus:not-sr-only focus:absolute focus:z-50 focus:bg-panel focus:p-2"
  data-external=""
>
  Skip to content
</a>
<div class="min-h-screen min-[1000px]:grid min-[1000px]:grid-cols-[12.5rem_minmax(0,1fr)]">
  <aside
    class="z-30 border-line bg-page max-[999px]:sticky max-[999px]:top-0 max-[999px]:border-b
      min-[1000px]:sticky min-[1000px]:top-0 min-[1000px]:flex min-[1000px]:h-screen
      min-[1000px]:flex-col min-[1000px]:border-r"
  >
    <div
      class="flex items-center gap-2.5 px-4 pt-3 pb-1 max-[600px]:py-2 min-[1000px]:px-5
        min-[1000px]:pt-5 min-[1000px]:pb-5"
    >
      <svg viewBox="0 0 32 32" class="size-6 shrink-0" aria-hidden="true">
        <rect width="32" height="32" rx="7" fill="var(--accent)" />
        <g fill="none" stroke="var(--on-accent)" stroke-width="2.6" stroke-linecap="round">
          <path d="M10 7v18M22 7v18" /><path d="M10 16c4-5 8 5 12 0" />
        </g>
      </svg>
      <span class="text-lg font-semibold tracking-tight">Holdfast</span>
      <div class="ml-auto flex items-center gap-3 text-sm text-fg-subtle min-[1000px]:hidden">
        {#if !session.needsLogin && session.may.read}
          <ConnectionStatus compact />
        {/if}
        <div class="flex items-center gap-3 max-[600px]:hidden">
          <UserMenu compact />
          {@render themeButton()}
          <button
            class="cursor-pointer hover:text-fg"
            aria-label="Keyboard shortcuts"
            onclick={() => shortcuts?.open()}
          >
            <kbd class="rounded border border-line px-1">?</kbd>
          </button>
        </div>
        <button
          class="button min-[600px]:hidden"
          aria-controls="pages"
          aria-expanded={isMenuOpen}
          onclick={() => (isMenuOpen = !isMenuOpen)}
        >
          Menu
        </button>
      </div>
    </div>
    <nav
      id="pages"
      aria-label="Pages"
      class="grid-cols-2 gap-0.5 overflow-auto px-2 pb-2 max-[600px]:max-h-[65dvh] min-[600px]:flex
        min-[1000px]:flex-col min-[1000px]:px-3 {isMenuOpen ? 'grid' : 'hidden'}"
    >
      {#each PAGES as page (page.path)}
        {@const isCurrent = route.page === page.path.slice(1)}
        <a
          href={page.path}
          class="flex shrink-0 items-center justify-between rounded-[5px] px-2.5 py-1.5
            whitespace-nowrap max-[600px]:py-2.5
            {isCurrent
            ? 'bg-accent-soft font-semibold text-fg'
            : 'text-fg-muted hover:bg-inset hover:text-fg'}"
          aria-current={isCurrent ? 'page' : undefined}
          onclick={() => (isMenuOpen = false)}
        >
          {page.name}
          {#if page.path === '/' && health && health.findings.length > 0}
            <span
              class="ml-2 rounded-full px-1.5 text-xs font-semibold
                {health.severity === 'error' ? 'bg-error text-on-error' : 'bg-warn-soft text-warn'}"
            >
              {health.findings.length}
            </span>
          {/if}
          {#if page.path === '/operators' && (live.cluster?.counts.operators ?? 0) > 0}
            <span class="ml-2 rounded-full bg-accent-soft px-1.5 text-xs font-semibold text-accent">
              {live.cluster?.counts.operators}
            </span>
          {/if}
        </a>
      {/each}
    </nav>
    {#if isMenuOpen}
      <div
        class="flex justify-between gap-4 border-t border-line px-4.5 py-3 text-sm text-fg-subtle
          min-[600px]:hidden"
      >
        {@render themeButton()}
        <UserMenu />
      </div>
    {/if}
    <div class="mt-auto hidden flex-col gap-3 border-t border-line px-5 py-4 min-[1000px]:flex">
      {#if !session.needsLogin && session.may.read}
        <ConnectionStatus />
      {/if}
      <UserMenu />
      <div class="flex items-center gap-2 text-sm text-fg-subtle">
        {@render themeButton()}
        <span aria-hidden="true">·</span>
        <button class="cursor-pointer hover:text-fg" onclick={() => shortcuts?.open()}>
          Shortcuts <kbd class="rounded border border-line px-1">?</kbd>
        </button>
      </div>
    </div>
  </aside>
  <main id="content" class="min-w-0 px-4 pt-4 pb-16 min-[1000px]:px-8 min-[1000px]:pt-6">
    <div class="mx-auto max-w-[92rem]">
      {#if session.principal?.insecure}
        <p role="alert" class="mb-4 rounded-md bg-error-soft p-3 text-error" data-insecure>
          <b class="font-semibold">Insecure:</b> started with <code>--insecure</code>. Anyone with
          network access to this cluster can read its traffic.
        </p>
      {/if}
      {#if session.needsLogin}
        <Login />
      {:else if CurrentPage}
        {#if canShowPage}
          {#if route.page !== '' && health?.severity === 'error'}
            <p role="alert" class="mb-4 rounded-md bg-error-soft p-3 text-error">
              <b class="font-semibold">Critical:</b>
              {health.findings[0]?.title}. <a class="underline" href="/">See what to do</a>
            </p>
          {/if}
          <CurrentPage />
        {:else if !session.may.read}
          <h1 tabindex="-1" class="outline-none">Permission denied</h1>
          <p class="pt-2 text-fg-muted" data-forbidden>
            This page requires read access to all keys, but {session.principal?.name}
            is limited to specific keys. <a class="link" href="/data">Browse your keys</a>
          </p>
        {:else if health}
          <section aria-live="polite"><HealthPanel {health} /></section>
        {:else}
          <p class="pt-24 text-center text-lg text-fg-subtle">
            Connecting to the placement driver…
          </p>
        {/if}
      {:else}
        <p class="pt-24 text-center text-lg text-fg-subtle">
          Page not found. <a class="link" href="/">Go to overview</a>
        </p>
      {/if}
    </div>
  </main>
</div>
<ConfirmDialog />
<Toasts />

{#snippet themeButton()}
  <button class="cursor-pointer hover:text-fg" onclick={() => theme.toggle()}>
    {theme.isDark ? 'Light' : 'Dark'}
  </button>
{/snippet}
