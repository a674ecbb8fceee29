<script lang="ts">
  import { onMount } from 'svelte';
  import Page from '../parts/Page.svelte';
  import Prose from '../parts/Prose.svelte';
  import { get } from '../lib/api';
  import { operationsOf, type Described, type OpenApi } from '../lib/openapi';
  import { live } from '../lib/live.svelte';

  interface Service {
    name: string;
    about: string;
    base: string;
    document: string;
    described: Described[] | null;
    error: string | null;
  }

  let services = $state<Service[]>([
    { name: 'Placement driver', about: 'The cluster: stores, ranges, operators, settings.', base: location.origin, document: '/openapi.json', described: null, error: null },
    { name: 'Router', about: 'The data: keys and values.', base: '', document: '/router/openapi.json', described: null, error: null },
  ]);
  let sought = $state('');
  const tones: Record<string, string> = { get: 'text-accent', post: 'text-warn', put: 'text-warn', patch: 'text-warn', delete: 'text-bad', head: 'text-ink-3' };

  onMount(async () => {
    for (const service of services) {
      try {
        service.described = operationsOf(await get<OpenApi>(service.document));
      } catch (error) {
        service.error = error instanceof Error ? error.message : String(error);
      }
    }
  });

  const matches = (operation: Described): boolean => `${operation.method} ${operation.path} ${operation.summary}`.toLowerCase().includes(sought.toLowerCase());
</script>

<Page title="API" lede="What programs can ask, from the descriptions that the processes themselves serve.">
  {#snippet actions()}<input class="field w-64" type="search" placeholder="Search" aria-label="Search" bind:value={sought} />{/snippet}
  <div class="flex flex-col gap-4">
    {#each services as service (service.name)}
      {@const base = service.base || `${location.protocol}//${live.about?.routers[0] ?? 'ROUTER'}`}
      <section class="panel">
        <div class="flex flex-wrap items-baseline gap-x-3 border-b border-line px-4 py-3">
          <h2 class="text-lg">{service.name}</h2>
          <span class="text-ink-3">{service.about}</span>
          <span class="mono ml-auto text-ink-2">{base}</span>
          <a class="link text-sm" href={service.document} data-outside="">openapi.json</a>
        </div>
        {#if service.error}
          <p class="px-4 py-3 text-ink-3">It gives no description: {service.error}</p>
        {:else if service.described === null}
          <p class="px-4 py-3 text-ink-3">Asking …</p>
        {/if}
        <ul class="divide-y divide-line">
          {#each (service.described ?? []).filter(matches) as operation (operation.method + operation.path)}
            <li>
              <details>
                <summary class="flex cursor-pointer items-baseline gap-3 px-4 py-1.5 hover:bg-sunk">
                  <span class="mono w-14 shrink-0 font-semibold uppercase {tones[operation.method] ?? ''}">{operation.method}</span>
                  <span class="mono min-w-0 break-all">{operation.path}</span>
                  <span class="ml-auto min-w-0 truncate pl-3 text-ink-3">{operation.summary}</span>
                </summary>
                <div class="flex flex-col gap-3 border-t border-line bg-sunk/40 px-4 py-3">
                  {#if operation.description}<p class="max-w-[75ch] text-ink-2"><Prose text={operation.description} /></p>{/if}
                  {#if operation.parameters.length > 0}
                    <dl class="grid grid-cols-[minmax(8rem,max-content)_1fr] gap-x-4 gap-y-1">
                      {#each operation.parameters as parameter (parameter.name + parameter.in)}
                        <dt><code>{parameter.name}</code>{#if parameter.required}<span class="text-bad" title="required"> *</span>{/if} <span class="text-xs text-ink-3">{parameter.in}</span></dt>
                        <dd class="text-ink-2"><Prose text={parameter.description || parameter.type} /></dd>
                      {/each}
                    </dl>
                  {/if}
                  {#if operation.responses.length > 0}
                    <ul class="flex flex-wrap gap-x-5 gap-y-0.5">
                      {#each operation.responses as response (response.status)}<li><span class="mono font-semibold {response.status.startsWith('2') ? 'text-ok' : 'text-ink-3'}">{response.status}</span> <span class="text-ink-2"><Prose text={response.description} /></span></li>{/each}
                    </ul>
                  {/if}
                  <pre class="overflow-x-auto rounded-md border border-line bg-panel p-2.5">{operation.curl(base)}</pre>
                </div>
              </details>
            </li>
          {/each}
        </ul>
      </section>
    {/each}
  </div>
</Page>
