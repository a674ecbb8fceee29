// Client-side routing. The URL path selects the page, and clicks on internal links navigate without
// a reload.

class Route {
  path = $state(location.pathname);
  query = $state(new URLSearchParams(location.search));
  readonly page = $derived(this.path.split('/')[1] ?? '');
  readonly itemId = $derived(this.path.split('/')[2] ?? '');

  constructor() {
    addEventListener('popstate', () => this.#syncFromLocation());
    document.addEventListener('click', (event) => {
      const link = event.target instanceof Element ? event.target.closest('a') : null;
      const isInternal =
        link &&
        link.origin === location.origin &&
        !link.target &&
        !link.hasAttribute('download') &&
        !link.hasAttribute('data-external');
      if (
        !isInternal ||
        event.defaultPrevented ||
        event.button !== 0 ||
        event.metaKey ||
        event.ctrlKey ||
        event.shiftKey
      )
        return;
      event.preventDefault();
      this.navigate(link.pathname + link.search);
    });
  }

  navigate(url: string): void {
    if (url !== location.pathname + location.search) history.pushState(null, '', url);
    this.#syncFromLocation();
  }

  /** Changes the URL without adding a history entry, for view changes within a page. */
  replace(url: string): void {
    history.replaceState(null, '', url);
    this.#syncFromLocation();
  }

  #syncFromLocation(): void {
    this.path = location.pathname;
    this.query = new URLSearchParams(location.search);
  }
}

export const route = new Route();
