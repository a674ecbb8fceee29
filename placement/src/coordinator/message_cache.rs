//! Encodes a message once for all of its recipients.
//!
//! After each change of the access rules, every process gets all revoked certificates. With 100,000
//! of them, encoding a copy for each could occupy the leader's Raft thread until an election.

use bytes::Bytes;
use parking_lot::Mutex;

/// The latest message, and the version of the state from which it was encoded.
#[derive(Default)]
pub(crate) struct MessageCache<V>(Mutex<Option<(V, Bytes)>>);

impl<V: PartialEq> MessageCache<V> {
    /// Returns the message for `version`. `encode` must take no lock.
    pub(crate) fn get_or_encode(&self, version: V, encode: impl FnOnce() -> Bytes) -> Bytes {
        let mut latest = self.0.lock();
        match &*latest {
            Some((cached, message)) if *cached == version => message.clone(),
            _ => latest.insert((version, encode())).1.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_encoded_once_per_version() {
        let cache = MessageCache::default();
        for (version, encoded, expected) in [(1, "a", "a"), (1, "b", "a"), (2, "c", "c")] {
            assert_eq!(cache.get_or_encode(version, || encoded.into()), expected);
        }
    }
}
