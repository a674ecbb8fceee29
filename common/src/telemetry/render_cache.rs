//! The texts that whoever asks for the metrics is given.

use std::time::Duration;

use bytes::Bytes;

use crate::env::clock::Instant;

/// How long a text is shared. Short beside the pause between two scrapes, and beside the half second by which a clock that is told in it may
/// be off before there is an alert.
const SHARED_FOR: Duration = Duration::from_millis(250);

/// The latest text, and those before it that somebody is still being sent.
#[derive(Debug, Default)]
pub(super) struct Texts {
    latest: Option<(Instant, Bytes)>,
    earlier: Vec<Bytes>,
}

impl Texts {
    /// The latest text, or a new one when that is too old. Each one that a client takes its time to read has all share the next ones for
    /// longer, so that many slow clients do not hold as many texts.
    pub(super) fn share(&mut self, now: Instant, render: impl FnOnce() -> String) -> Bytes {
        self.earlier.retain(|text| !text.is_unique());
        let shared_for = SHARED_FOR * (1 + self.earlier.len() as u32);
        if let Some((at, text)) = &self.latest
            && now.saturating_duration_since(*at) < shared_for
        {
            return text.clone();
        }
        let text = Bytes::from(render());
        let before = self.latest.replace((now, text.clone())).map(|(_, text)| text);
        self.earlier.extend(before.filter(|text| !text.is_unique()));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock;

    #[test]
    fn a_text_is_shared_for_a_while_and_longer_while_others_are_read() {
        let (mut texts, mut rendered, begun) = (Texts::default(), 0, clock::now());
        let mut at = |periods: u32| {
            texts.share(begun + SHARED_FOR * periods, || {
                rendered += 1;
                format!("text {rendered}")
            })
        };
        let slow = at(0);
        assert_eq!([at(0), at(0)], ["text 1", "text 1"]);
        assert_eq!(at(1), "text 2");
        assert_eq!(at(2), "text 2", "somebody still reads the first");
        assert_eq!(at(3), "text 3");
        drop(slow);
        assert_eq!(at(4), "text 4");
    }
}
