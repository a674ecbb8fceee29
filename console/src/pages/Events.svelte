<script lang="ts">
  import EventList from '../components/EventList.svelte';
  import Page from '../components/Page.svelte';
  import { EVENTS_POLL_MS, allEvents } from '../lib/events';
  import { Poll } from '../lib/poll.svelte';

  const events = new Poll(allEvents, EVENTS_POLL_MS);
</script>

<Page
  title="Events"
  description="Failures, recoveries, new placement leaders and upgrades. Times are local."
  failure={events.failure}
>
  <section class="panel"><EventList events={events.value} failure={events.failure} /></section>
</Page>
