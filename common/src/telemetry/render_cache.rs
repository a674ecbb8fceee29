//! Cache of rendered `/metrics` responses.

use std::time::Duration;

use bytes::Bytes;

use crate::env::clock::Instant;

/// Time for which a rendered response is reused. It is short compared with the scrape interval, and
/// with the 500 ms of skew in the exported wall clock that triggers an alert.
const CACHE_TTL: Duration = Duration::from_millis(250);

/// The latest response, and earlier ones that are still being sent to clients.
#[derive(Debug, Default)]
pub(super) struct RenderCache {
    latest: Option<(Instant, Bytes)>,
    in_use: Vec<Bytes>,
}

impl RenderCache {
    /// Returns the cached response, or renders a new one if it has expired. Each earlier response
    /// that a client is still reading extends the TTL, so that many slow clients do not each pin
    /// their own copy.
    pub(super) fn get_or_render(&mut self, now: Instant, render: impl FnOnce() -> String) -> Bytes {
        self.in_use.retain(|text| !text.is_unique());
        let ttl = CACHE_TTL * (1 + self.in_use.len() as u32);
        if let Some((rendered_at, text)) = &self.latest
            && now.saturating_duration_since(*rendered_at) < ttl
        {
            return text.clone();
        }
        let text = Bytes::from(render());
        let previous = self
            .latest
            .replace((now, text.clone()))
            .map(|(_, text)| text);
        self.in_use
            .extend(previous.filter(|text| !text.is_unique()));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock;

    #[test]
    fn slow_readers_extend_the_cache_ttl() {
        let mut cache = RenderCache::default();
        let mut rendered = 0;
        let started = clock::now();
        let mut at = |periods: u32| {
            cache.get_or_render(started + CACHE_TTL * periods, || {
                rendered += 1;
                format!("text {rendered}")
            })
        };
        let slow = at(0);
        assert_eq!([at(0), at(0)], ["text 1", "text 1"]);
        assert_eq!(at(1), "text 2");
        assert_eq!(
            at(2),
            "text 2",
            "a client is still reading the first response"
        );
        assert_eq!(at(3), "text 3");
        drop(slow);
        assert_eq!(at(4), "text 4");
    }
}
