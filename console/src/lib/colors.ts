// Per-store colors, consistent across pages.

const PALETTE_SIZE = 8;

/** Returns the name of the store's theme color. */
export function storeColor(id: number): string {
  return `series-${(id - 1) % PALETTE_SIZE}`;
}
