<script lang="ts">
  // Renders text with `backticked` spans as inline code.
  let { text }: { text: string } = $props();
</script>

{#each text.split('`') as part, i (i)}{#if i % 2 === 1}
    <code>{part}</code>
  {:else}{part}{/if}{/each}
