//! The keys and values of the workloads.
//!
//! A *plain key* is `k` followed by 15 decimal digits. Of `count` keys, key `i` has the number `i ·
//! ⌊10¹⁵ / count⌋`, so splitting at evenly spaced numbers gives every range the same load.
//!
//! A *group* is a named set of keys for a workload on the etcd API. To spread it over the ranges
//! too, its keys are under 16 prefixes of the form `<plain key>/<group>/`.

use bytes::Bytes;
use rand::RngCore;
use rand::rngs::SmallRng;

/// Number of values that 15 decimal digits can represent.
const KEY_NUMBERS: u64 = 1_000_000_000_000_000;

/// Number of prefixes over which every group is spread.
pub(crate) const PREFIXES: usize = 16;

/// Number of keys in a [`directory`].
pub(crate) const DIRECTORY_KEYS: usize = 50;

/// The group that is loaded before a run on the etcd API.
pub(crate) const OBJECTS: &str = "objects";

/// Returns plain key number `index` of `count`. It needs no escaping in a URL.
pub(crate) fn plain_key(index: usize, count: usize) -> String {
    format!("k{:015}", index as u64 * (KEY_NUMBERS / count as u64))
}

/// Returns the prefix of key number `index` of a group. Consecutive keys are far apart, so that
/// even a few of them span the ranges of a split cluster.
pub(crate) fn prefix(group: &str, index: usize) -> String {
    // The step of 5 is coprime with 16, so 16 consecutive indexes use all prefixes.
    format!("{}/{group}/", plain_key(index * 5 % PREFIXES, PREFIXES))
}

/// Returns key number `index` of a group.
pub(crate) fn key(group: &str, index: usize) -> Bytes {
    format!("{}{index:09}", prefix(group, index)).into()
}

/// Returns the keys and incompressible values of a new directory, `/big/DIGIT/RANDOM/`.
pub(crate) fn directory(rng: &mut SmallRng, bytes: usize) -> impl Iterator<Item = (Bytes, Bytes)> {
    let name = format!("/big/{}/{:016x}", rng.next_u32() % 10, rng.next_u64());
    (0..DIRECTORY_KEYS).map(move |file| {
        let mut value = vec![0; bytes];
        rng.fill_bytes(&mut value);
        (format!("{name}/{file:02}").into(), value.into())
    })
}

/// Returns a value whose first half is random.
pub(crate) fn value(rng: &mut SmallRng, bytes: usize) -> Bytes {
    let mut value = vec![b'v'; bytes];
    rng.fill_bytes(&mut value[..bytes / 2]);
    value.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_spread_evenly() {
        assert_eq!(plain_key(0, 50_000), "k000000000000000");
        assert_eq!(plain_key(1, 50_000), "k000020000000000");
        assert_eq!(plain_key(49_999, 50_000), "k999980000000000");
        assert_eq!(key("group", 17), "k312500000000000/group/000000017");
    }
}
