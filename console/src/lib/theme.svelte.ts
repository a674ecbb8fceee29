// Light or dark theme. Follows the system setting until the user chooses one.

export type ThemePreference = 'system' | 'light' | 'dark';

const STORAGE_KEY = 'holdfast.theme';
const systemDarkQuery = matchMedia('(prefers-color-scheme: dark)');

class Theme {
  preference = $state<ThemePreference>(loadPreference());
  systemIsDark = $state(systemDarkQuery.matches);
  readonly isDark = $derived(
    this.preference === 'dark' || (this.preference === 'system' && this.systemIsDark),
  );

  constructor() {
    systemDarkQuery.addEventListener('change', () => {
      this.systemIsDark = systemDarkQuery.matches;
      this.apply();
    });
  }

  apply(): void {
    document.documentElement.dataset.theme = this.isDark ? 'dark' : 'light';
  }

  toggle(): void {
    this.preference =
      this.preference === 'system'
        ? this.systemIsDark
          ? 'light'
          : 'dark'
        : this.preference === 'dark'
          ? 'light'
          : 'dark';
    try {
      localStorage.setItem(STORAGE_KEY, this.preference);
    } catch {
      // Storage is unavailable, so the choice lasts only until the page is reloaded.
    }
    this.apply();
  }
}

function loadPreference(): ThemePreference {
  try {
    const stored = localStorage.getItem(STORAGE_KEY);
    return stored === 'light' || stored === 'dark' ? stored : 'system';
  } catch {
    return 'system';
  }
}

export const theme = new Theme();

/** Resolves a theme color for canvas drawing, where CSS variables do not apply. */
export function themeColor(name: string): string {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}
