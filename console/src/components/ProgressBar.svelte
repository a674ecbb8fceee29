<script lang="ts">
  // Horizontal bar for a fraction from 0 to 1. `color` is the name of a theme color.
  let {
    fraction,
    color = 'accent',
    label,
  }: { fraction: number; color?: string; label: string } = $props();
</script>

<div
  class="h-1.5 w-full overflow-hidden rounded-full bg-inset"
  role="progressbar"
  aria-label={label}
  aria-valuemin="0"
  aria-valuemax="100"
  aria-valuenow={Math.round(fraction * 100)}
>
  <div
    class="h-full rounded-full transition-[width] duration-500"
    style:width="{Math.min(100, Math.max(fraction > 0 ? 1.5 : 0, fraction * 100))}%"
    style:background="var(--{color})"
  ></div>
</div>
