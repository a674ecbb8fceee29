<script lang="ts">
  import { onMount } from 'svelte';
  import Page from '../components/Page.svelte';
  import InlineCodeText from '../components/InlineCodeText.svelte';
  import { get } from '../lib/api';
  import { listEndpoints, type Endpoint, type OpenApi } from '../lib/openapi';
  import { live } from '../lib/live.svelte';

  interface Service {
    name: string;
    description: string;
    base: string;
    specUrl: string;
    endpoints: Endpoint[] | null;
    error: string | null;
  }

  let services = $state<Service[]>([
    {
      name: 'Placement driver',
      description: 'Cluster administration: stores, ranges, operators and settings.',
      base: location.origin,
      specUrl: '/openapi.json',
      endpoints: null,
      error: null,
    },
    {
      name: 'Router',
      description: 'Key-value API.',
      base: '',
      specUrl: '/router/openapi.json',
      endpoints: null,
      error: null,
    },
  ]);
  let search = $state('');
  const methodClasses: Record<string, string> = {
    get: 'text-accent',
    post: 'text-warn',
    put: 'text-warn',
    patch: 'text-warn',
    delete: 'text-error',
    head: 'text-fg-subtle',
  };

  onMount(async () => {
    for (const service of services) {
      try {
        service.endpoints = listEndpoints(await get<OpenApi>(service.specUrl));
      } catch (error) {
        service.error = error instanceof Error ? error.message : String(error);
      }
    }
  });

  const matches = (endpoint: Endpoint): boolean =>
    `${endpoint.method} ${endpoint.path} ${endpoint.summary}`
      .toLowerCase()
      .includes(search.toLowerCase());
</script>

<Page
  title="API"
  description="HTTP API reference, generated from the OpenAPI documents that the cluster serves."
>
  {#snippet actions()}
    <input
      class="field w-64"
      type="search"
      placeholder="Search"
      aria-label="Search"
      bind:value={search}
    />
  {/snippet}
  <div class="flex flex-col gap-4">
    {#each services as service (service.name)}
      {@const base =
        service.base || `${location.protocol}//${live.cluster?.routers[0]?.address ?? 'ROUTER'}`}
      {@const endpoints = (service.endpoints ?? []).filter(matches)}
      <section class="panel">
        <div class="flex flex-wrap items-baseline gap-x-3 border-b border-line px-4 py-3">
          <h2 class="text-lg">{service.name}</h2>
          <span class="text-fg-subtle">{service.description}</span>
          <span class="mono ml-auto text-fg-muted">{base}</span>
          <a class="link text-sm" href={service.specUrl} data-external="">openapi.json</a>
        </div>
        {#if service.error}
          <p class="px-4 py-3 text-fg-subtle">
            Failed to load the OpenAPI document: {service.error}
          </p>
        {:else if service.endpoints === null}
          <p class="px-4 py-3 text-fg-subtle">Loading…</p>
        {/if}
        <ul class="divide-y divide-line">
          {#each endpoints as endpoint (endpoint.method + endpoint.path)}
            <li>
              <details>
                <summary
                  class="flex cursor-pointer items-baseline gap-x-3 px-4 py-1.5 hover:bg-inset
                    max-[600px]:flex-wrap"
                >
                  <span
                    class="mono w-14 shrink-0 font-semibold uppercase
                      {methodClasses[endpoint.method] ?? ''}"
                  >
                    {endpoint.method}
                  </span>
                  <span class="mono min-w-0 break-all">{endpoint.path}</span>
                  <span
                    class="min-w-0 text-fg-subtle max-[600px]:w-full min-[600px]:ml-auto
                      min-[600px]:truncate min-[600px]:pl-3"
                  >
                    {endpoint.summary}
                  </span>
                </summary>
                <div class="flex flex-col gap-3 border-t border-line bg-inset/40 px-4 py-3">
                  {#if endpoint.description}
                    <p class="max-w-[75ch] text-fg-muted">
                      <InlineCodeText text={endpoint.description} />
                    </p>
                  {/if}
                  {#if endpoint.parameters.length > 0}
                    <dl
                      class="grid grid-cols-1 gap-x-4 gap-y-1
                        min-[600px]:grid-cols-[minmax(8rem,max-content)_1fr]"
                    >
                      {#each endpoint.parameters as parameter (parameter.name + parameter.in)}
                        <dt>
                          <code>{parameter.name}</code>{#if parameter.required}
                            <span class="text-error" title="required"> * </span>
                          {/if} <span class="text-xs text-fg-subtle">{parameter.in}</span>
                        </dt>
                        <dd class="text-fg-muted">
                          <InlineCodeText text={parameter.description || parameter.type} />
                        </dd>
                      {/each}
                    </dl>
                  {/if}
                  {#if endpoint.responses.length > 0}
                    <ul class="flex flex-wrap gap-x-5 gap-y-0.5">
                      {#each endpoint.responses as response (response.status)}
                        <li>
                          <span
                            class="mono font-semibold
                              {response.status.startsWith('2') ? 'text-ok' : 'text-fg-subtle'}"
                          >
                            {response.status}
                          </span>
                          <span class="text-fg-muted">
                            <InlineCodeText text={response.description} />
                          </span>
                        </li>
                      {/each}
                    </ul>
                  {/if}
                  <pre
                    class="overflow-x-auto rounded-md border border-line
                    bg-panel p-2.5">{endpoint.curl(base)}</pre>
                </div>
              </details>
            </li>
          {/each}
        </ul>
      </section>
    {/each}
  </div>
</Page>
