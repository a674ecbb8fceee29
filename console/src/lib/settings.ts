// Builds JSON merge patches for cluster settings. Performs no I/O.

export interface SettingChange {
  /** Path to the setting in the config object. */
  path: string[];
  value: unknown;
}

/**
 * Combines all changes into one patch, because the cluster validates settings together and applies
 * them atomically.
 */
export function toMergePatch(changes: SettingChange[]): Record<string, unknown> {
  const patch: Record<string, unknown> = {};
  for (const { path, value } of changes) {
    let parent = patch;
    for (const name of path.slice(0, -1)) parent = (parent[name] ??= {}) as Record<string, unknown>;
    parent[path.at(-1) ?? ''] = value;
  }
  return patch;
}
