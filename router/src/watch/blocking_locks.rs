//! Transactions over several ranges that hide watched keys, as signs of life name them. Of one that was abandoned, what it has yet to change is
//! never told unless somebody sees to it, and nobody else may ever ask for its keys. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::SIGN_OF_LIFE;
use holdfast_common::proto::txn::{Holder, TxnId};

/// For how long a watcher waits for one: from one sign to the next. Whoever asks for a key waits for less; but many watch, and a transaction
/// over many ranges must come to its end.
const PATIENCE: Duration = Duration::from_secs(4);

const _: () = assert!(PATIENCE.as_millis() < SIGN_OF_LIFE.as_millis());

/// Since when each was there that the last sign named.
#[derive(Debug, Default)]
pub(super) struct Hidden(BTreeMap<TxnId, Instant>);

impl Hidden {
    /// Takes in whom a sign of life names, and tells who has been there for too long.
    pub(super) fn take<'a>(&mut self, named: &'a [Holder], now: Instant) -> Vec<&'a Holder> {
        if named.is_empty() {
            return Vec::new(); // No sign of life, or nobody is there any more.
        }
        let before = std::mem::take(&mut self.0);
        let since = |txn| before.get(&txn).copied().unwrap_or(now);
        self.0 = named
            .iter()
            .map(|holder| (holder.txn, since(holder.txn)))
            .collect();
        let is_late = |holder: &&Holder| now - since(holder.txn) >= PATIENCE;
        named.iter().filter(is_late).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    #[test]
    fn who_is_named_again_after_a_while_is_seen_to_whoever_comes_before() {
        let named = |all: &[u64]| -> Vec<Holder> {
            let holder = |begun: &u64| Holder {
                key: Key::new("k").expect("a key"),
                txn: TxnId {
                    begun: Revision(*begun),
                    router: 1,
                },
                anchor: Key::new("a").expect("a key"),
            };
            all.iter().map(holder).collect()
        };
        let (mut hidden, begun) = (Hidden::default(), clock::now());
        let mut late = |all: &[u64], after: Duration| -> Vec<u64> {
            let all = named(all);
            let late = hidden.take(&all, begun + after);
            late.iter().map(|holder| holder.txn.begun.0).collect()
        };
        assert!(late(&[1, 2], Duration::ZERO).is_empty());
        assert!(late(&[2, 3], Duration::from_millis(10)).is_empty());
        assert!(late(&[], SIGN_OF_LIFE).is_empty());
        assert_eq!(late(&[2, 3, 4], SIGN_OF_LIFE), [2, 3]);
        assert!(late(&[1, 4], SIGN_OF_LIFE).is_empty());
    }
}
