//! The key set: fixed-width keys spread evenly over the key space.
//!
//! A key is `k` followed by 15 decimal digits, 16 bytes in total. With `count` keys, key `i` has
//! the number `i · ⌊10¹⁵ / count⌋`. Splitting at evenly spaced numbers ([`KeySpace::split_points`])
//! therefore gives every range the same share of the keys and of a uniform load.

use bytes::Bytes;

/// Number of values that 15 decimal digits can represent.
const KEY_NUMBERS: u64 = 1_000_000_000_000_000;

/// Key length in bytes.
const KEY_BYTES: usize = 16;

/// A key: 16 ASCII bytes that need no escaping in a URL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Key([u8; KEY_BYTES]);

/// Maps indexes to keys.
#[derive(Clone, Copy, Debug)]
pub struct KeySpace {
    /// Distance between adjacent loaded keys.
    stride: u64,
}

impl Key {
    fn from_number(mut number: u64) -> Self {
        let mut bytes = [b'0'; KEY_BYTES];
        bytes[0] = b'k';
        for digit in bytes[1..].iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        Self(bytes)
    }

    /// Returns the key as text.
    pub fn as_str(&self) -> &str {
        // A key is ASCII by construction, so the fallback is never taken.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        Self::copy_from_slice(&key.0)
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl KeySpace {
    /// Creates a key set of `count` keys. `count` is clamped to between 1 and 10¹².
    pub fn new(count: u64) -> Self {
        let stride = KEY_NUMBERS / count.clamp(1, KEY_NUMBERS / 1000);
        Self { stride }
    }

    /// Returns the key for `index`. The module documentation describes the layout.
    pub fn key(&self, index: u64) -> Key {
        Key::from_number(index * self.stride)
    }

    /// Returns, in order, the `ranges - 1` split keys that divide the key space into `ranges` equal
    /// parts.
    pub fn split_points(&self, ranges: u32) -> Vec<Key> {
        let ranges = u64::from(ranges.max(1));
        (1..ranges)
            .map(|index| Key::from_number(index * (KEY_NUMBERS / ranges)))
            .collect()
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_are_fixed_width_and_ordered_by_index() {
        let keys = KeySpace::new(50_000);
        assert_eq!(keys.key(0).to_string(), "k000000000000000");
        assert_eq!(keys.key(1).to_string(), "k000020000000000");
        assert_eq!(keys.key(49_999).to_string(), "k999980000000000");
        assert!((1..50_000).all(|index| keys.key(index - 1) < keys.key(index)));
    }

    fn range_of(split_keys: &[Key], key: Key) -> usize {
        split_keys.partition_point(|index| *index <= key)
    }

    proptest! {
        #[test]
        fn every_range_holds_its_share(count in 1u64..20_000, ranges in 1u32..64) {
            let keys = KeySpace::new(count);
            let split_keys = keys.split_points(ranges);
            let mut counts = vec![0u64; ranges as usize];
            (0..count).for_each(|index| counts[range_of(&split_keys, keys.key(index))] += 1);
            let expected = count as f64 / f64::from(ranges);
            prop_assert!(
                counts
                    .iter()
                    .all(|share| (*share as f64 - expected).abs() <= 2.0),
                "{:?}",
                counts
            );
        }
    }
}
