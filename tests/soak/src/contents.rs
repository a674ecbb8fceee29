//! The keys of a resource, as a watcher or a scan sees them.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use anyhow::{Context, Result, ensure};
use holdfast_grpc::etcdserverpb::RangeRequest;
use holdfast_grpc::mvccpb::event::EventType;
use holdfast_grpc::mvccpb::{Event, KeyValue};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::client::{self, Client};

/// Number of keys in one page of a list, as `kubectl` and informers request.
pub(crate) const PAGE_KEYS: i64 = 500;

/// A key's metadata, and the hash of its value.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) revision: i64,
    pub(crate) value_hash: u64,
    create_revision: i64,
    version: i64,
    lease: i64,
}

impl From<&KeyValue> for Record {
    fn from(kv: &KeyValue) -> Self {
        Self {
            revision: kv.mod_revision,
            value_hash: xxh3_64(&kv.value),
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct Contents(BTreeMap<Vec<u8>, Record>);

impl Contents {
    /// Lists `prefix` in pages at `revision`, or at the current one if that is 0. Returns the keys
    /// and the revision.
    pub(crate) async fn scan(client: &Client, prefix: &str, revision: i64) -> Result<(Self, i64)> {
        let mut request = RangeRequest {
            limit: PAGE_KEYS,
            revision,
            ..client::under(prefix)
        };
        let mut records = BTreeMap::new();
        let mut total = None;
        loop {
            let page = client.range(&request).await?;
            if request.revision == 0 {
                request.revision = client::revision(page.header)?;
            }

            // Each page counts the keys from its first one to the end of the prefix.
            let counted = records.len() as i64 + page.count;
            ensure!(
                *total.get_or_insert(counted) == counted,
                "{prefix}: the count changed"
            );

            records.extend(page.kvs.iter().map(|kv| (kv.key.to_vec(), kv.into())));
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => request.key = [&last.key[..], b"\0"].concat().into(),
                None => return Ok((Self(records), request.revision)),
            }
        }
    }

    /// Applies an event. Fails unless its previous record is the current one, so a lost or repeated
    /// event is noticed even if a later write replaces the key.
    pub(crate) fn apply(&mut self, event: &Event) -> Result<()> {
        let kv = event.kv.as_ref().context("an event has no key")?;
        let held = match event.r#type() {
            EventType::Put => self.0.insert(kv.key.to_vec(), kv.into()),
            EventType::Delete => self.0.remove(&kv.key[..]),
        };
        let previous = event.prev_kv.as_ref().map(Record::from);
        ensure!(
            held == previous,
            "the event of {:?} at {} replaces {previous:?}, but the watcher has {held:?}",
            kv.key,
            kv.mod_revision
        );
        Ok(())
    }

    pub(crate) fn ensure_equal(&self, other: &Self) -> Result<()> {
        for key in self.0.keys().chain(other.0.keys()) {
            let (ours, theirs) = (self.get(key), other.get(key));
            ensure!(
                ours == theirs,
                "{}: {ours:?} and {theirs:?}",
                key.escape_ascii()
            );
        }
        Ok(())
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.0.get(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = Xxh3::new();
        self.0.hash(&mut hasher);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the event that writes this version of one key.
    fn put(version: i64) -> Event {
        let record = |version| KeyValue {
            key: "k".into(),
            version,
            ..KeyValue::default()
        };
        Event {
            kv: Some(record(version)),
            prev_kv: (version > 1).then(|| record(version - 1)),
            ..Event::default()
        }
    }

    fn watch(versions: &[i64]) -> Result<Contents> {
        let mut contents = Contents::default();
        for version in versions {
            contents.apply(&put(*version))?;
        }
        Ok(contents)
    }

    #[test]
    fn lost_and_repeated_events_are_noticed() {
        assert!(watch(&[1, 3]).is_err());
        assert!(watch(&[1, 2, 2]).is_err());

        let complete = watch(&[1, 2]).expect("valid events");
        for versions in [&[][..], &[1]] {
            let behind = watch(versions).expect("valid events");
            assert!(behind.ensure_equal(&complete).is_err());
            assert_ne!(behind.digest(), complete.digest());
        }
    }
}
