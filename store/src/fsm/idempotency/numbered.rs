//! Numbered idempotency keys, which a range can evict as soon as the client has finished with them.
//!
//! A numbered key is a prefix chosen by the client, a slash and a number. With each write, the
//! client sends the number below which all its writes are *done*: acknowledged or abandoned, and
//! never sent again. The range evicts those keys and keeps only this watermark, the client's
//! *floor*. A late duplicate below the floor is rejected, since no client is waiting for it and its
//! outcome is gone. [`crate::fsm::sessions`] does the same for routers, but here the number of
//! clients is unlimited.
//!
//! A floor has no row of its own. It is the highest `done_below` value in the client's idempotency
//! rows, and the newest row carries the newest value. Only a split must take care that both halves
//! keep it ([`ClientFloors::floors`]).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::ScopedKey;

/// Separates a key from the suffix that identifies one part of a request
/// ([`holdfast_common::proto::kv::IdempotencyKey`]). Clients cannot send this byte.
const PART_SEPARATOR: u8 = 0;

/// The numbered keys and floors of all clients. There may be tens of thousands of clients with one
/// or two keys each, so they share two trees. A tree per client would use several times as much
/// memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClientFloors {
    /// Keys ordered by prefix and number.
    keys: BTreeSet<(Bytes, u64, ScopedKey)>,
    /// Reference count of each (prefix, `done_below`) pair among those keys.
    floor_counts: BTreeMap<(Bytes, u64), usize>,
}

/// Returns the prefix length and the number of a numbered key, or `None` for any other key.
fn parse(id: &[u8]) -> Option<(usize, u64)> {
    let end = id
        .iter()
        .position(|byte| *byte == PART_SEPARATOR)
        .unwrap_or(id.len());
    let slash = id[..end].iter().rposition(|byte| *byte == b'/')?;
    let digits = &id[slash + 1..end];
    if slash == 0 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = str::from_utf8(digits).ok()?.parse().ok()?;
    Some((slash, number))
}

/// Returns the number of a numbered key.
pub(super) fn number(id: &[u8]) -> Option<u64> {
    parse(id).map(|(_, number)| number)
}

/// Returns a synthetic key that holds a client's floor. It has the number `floor - 1`, and no
/// client can send it.
pub(super) fn floor_marker(prefix: &[u8], floor: u64) -> Bytes {
    let number = floor.saturating_sub(1).to_string();
    [prefix, b"/", number.as_bytes(), &[PART_SEPARATOR], b"floor"]
        .concat()
        .into()
}

impl ClientFloors {
    /// Adds a key that was sent with the watermark `done_below`. Ignores unnumbered keys and keys
    /// without a watermark.
    pub(super) fn insert(&mut self, scoped_key: &ScopedKey, done_below: u64) {
        let Some((prefix, number)) = parse(&scoped_key.id).filter(|_| done_below > 0) else {
            return;
        };
        let prefix = scoped_key.id.slice(..prefix);
        self.keys
            .insert((prefix.clone(), number, scoped_key.clone()));
        *self.floor_counts.entry((prefix, done_below)).or_default() += 1;
    }

    /// Removes a key that was added with the watermark `done_below`.
    pub(super) fn remove(&mut self, scoped_key: &ScopedKey, done_below: u64) {
        let Some((prefix, number)) = parse(&scoped_key.id).filter(|_| done_below > 0) else {
            return;
        };
        let prefix = scoped_key.id.slice(..prefix);
        self.keys
            .remove(&(prefix.clone(), number, scoped_key.clone()));
        let floor_key = (prefix, done_below);
        if let Some(count) = self.floor_counts.get_mut(&floor_key) {
            *count -= 1;
            if *count == 0 {
                self.floor_counts.remove(&floor_key);
            }
        }
    }

    /// Returns true if the key is below its client's floor.
    pub(super) fn is_done(&self, id: &[u8]) -> bool {
        parse(id).is_some_and(|(prefix, number)| number < self.floor(&id[..prefix]))
    }

    /// Returns the floor of the client with this prefix, or 0 if there is none.
    pub(super) fn floor(&self, prefix: &[u8]) -> u64 {
        let prefix = Bytes::copy_from_slice(prefix);
        let client_range = (prefix.clone(), 0)..=(prefix, u64::MAX);
        let last = self.floor_counts.range(client_range).next_back();
        last.map_or(0, |((_, floor), _)| *floor)
    }

    /// Returns the keys numbered below `done_below` that belong to the same client as `id`, lowest
    /// first. A write cannot declare itself finished.
    pub(super) fn finished(&self, id: &[u8], done_below: u64) -> impl Iterator<Item = &ScopedKey> {
        let below = parse(id).map(|(prefix, number)| {
            let prefix = Bytes::copy_from_slice(&id[..prefix]);
            let bound = |number| (prefix.clone(), number, ScopedKey::default());
            self.keys.range(bound(0)..bound(done_below.min(number)))
        });
        below
            .into_iter()
            .flatten()
            .map(|(_, _, scoped_key)| scoped_key)
    }

    /// Returns each client's prefix, its floor and the keys that may carry that floor.
    pub(super) fn floors(
        &self,
    ) -> impl Iterator<Item = (&Bytes, u64, impl Iterator<Item = &ScopedKey>)> {
        let mut floor_counts = self.floor_counts.keys().peekable();
        let floors = std::iter::from_fn(move || {
            loop {
                let (prefix, floor) = floor_counts.next()?;
                // A client's last watermark is its highest.
                if floor_counts.peek().is_none_or(|(next, _)| next != prefix) {
                    return Some((prefix, *floor));
                }
            }
        });
        floors.map(move |(prefix, floor)| (prefix, floor, self.keys_of(prefix)))
    }

    fn keys_of<'a>(&'a self, prefix: &'a Bytes) -> impl Iterator<Item = &'a ScopedKey> {
        let first = (prefix.clone(), 0_u64, ScopedKey::default());
        let client_range = self.keys.range(first..);
        client_range
            .take_while(move |(key_prefix, ..)| key_prefix == prefix)
            .map(|(_, _, scoped_key)| scoped_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_key_is_prefix_slash_number() {
        let parts =
            |id: &'static str| parse(id.as_bytes()).map(|(end, number)| (&id[..end], number));
        assert_eq!(parts("a/7"), Some(("a", 7)));
        assert_eq!(
            parts("a/b/7\x0012"),
            Some(("a/b", 7)),
            "a part of a request"
        );
        assert_eq!(parts("a/18446744073709551615"), Some(("a", u64::MAX)));
        for invalid in [
            "",
            "7",
            "/7",
            "a/",
            "a/-7",
            "a/+7",
            "a/7x",
            "a/18446744073709551616",
        ] {
            assert_eq!(parts(invalid), None, "{invalid}");
        }
        assert_eq!(number(&floor_marker(b"a", 8)), Some(7));
    }
}
