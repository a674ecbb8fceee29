// Per-store colors, consistent across pages.

const PALETTE_SIZE = 8;

/** Returns the name of the theme color for a chart's series, counted from 0. */
export const seriesColor = (index: number): string => `series-${index % PALETTE_SIZE}`;

/** Returns the name of the store's theme color. */
export const storeColor = (id: number): string => seriesColor(id - 1);
