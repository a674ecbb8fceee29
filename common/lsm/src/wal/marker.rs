//! The sequence marker: a row in every batch that ties the batch to its position in the WAL.
//!
//! After a crash, an invalid batch is harmless if it was never fsynced, and corruption if it was.
//! Each marker therefore records the last batch that was durable when it was written.
//!
//! Client values are stored verbatim in the WAL, so one could contain a forged batch with a marker.
//! The durable batch number is therefore *masked*: XORed with a secret of the database. A marker
//! that was written without the secret unmasks to an implausible number, and is not trusted.

/// Key of the marker row, in a keyspace of the writer's choice. No other row may use this key.
pub const MARKER_KEY: &[u8] = b"\0seal";

/// Format version of the row.
const VERSION: u8 = 1;

/// Maximum advance of fjall's sequence number between the writer reading it and committing the
/// batch. fjall's background work draws a few numbers at a time from the same counter.
const MAX_SEQNO_LEAD: u64 = 1 << 20;

/// Maximum distance between a batch and the last durable batch for its marker to be trusted. This
/// is many minutes' worth of batches. A lower limit makes markers harder to forge.
const MAX_UNSYNCED: u64 = 1 << 20;

/// Per-batch metadata that is covered by the batch's checksum.
///
/// `batch_number` reveals a missing batch, and `masked_durable` shows whether that batch had been
/// fsynced. `min_seqno` protects the sequence number, which fjall uses during recovery to decide
/// whether it already has a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SequenceMarker {
    /// Number of this batch. Increases by one per batch over the lifetime of the database.
    pub batch_number: u64,
    /// Number of the last batch known to be durable when this one was written, masked by
    /// [`AckFile::mask`](super::AckFile::mask).
    pub masked_durable: u64,
    /// fjall's next sequence number (`Database::seqno`) just before the batch was committed.
    pub min_seqno: u64,
}

impl SequenceMarker {
    /// Length of the encoded row, in bytes.
    pub const BYTES: usize = 25;

    /// Encodes the marker as a row value.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut row = [0; Self::BYTES];
        row[0] = VERSION;
        row[1..9].copy_from_slice(&self.batch_number.to_be_bytes());
        row[9..17].copy_from_slice(&self.masked_durable.to_be_bytes());
        row[17..].copy_from_slice(&self.min_seqno.to_be_bytes());
        row
    }

    /// Decodes a row value. Returns `None` if its length or version is wrong.
    pub fn decode(row: &[u8]) -> Option<Self> {
        let (&version, fields) = row.split_first()?;
        let (words, rest) = fields.as_chunks::<8>();
        match words {
            [batch_number, durable, min_seqno] if version == VERSION && rest.is_empty() => {
                Some(Self {
                    batch_number: u64::from_be_bytes(*batch_number),
                    masked_durable: u64::from_be_bytes(*durable),
                    min_seqno: u64::from_be_bytes(*min_seqno),
                })
            }
            _ => None,
        }
    }

    /// Returns true if `seqno` is plausible for a batch with this marker.
    pub(super) fn allows_seqno(&self, seqno: u64) -> bool {
        seqno >= self.min_seqno && seqno - self.min_seqno < MAX_SEQNO_LEAD
    }

    /// Returns the number of the last durable batch, or `None` if the marker was not written with
    /// `secret`.
    pub(super) fn unmask_durable(&self, secret: u64) -> Option<u64> {
        let durable = self.masked_durable ^ secret;
        let unsynced = self.batch_number.checked_sub(durable)?;
        (1..=MAX_UNSYNCED).contains(&unsynced).then_some(durable)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::SequenceMarker;

    proptest! {
        #[test]
        fn round_trips(batch_number: u64, durable: u64, min_seqno: u64) {
            let marker = SequenceMarker { batch_number, masked_durable: durable, min_seqno };
            prop_assert_eq!(SequenceMarker::decode(&marker.encode()), Some(marker));
        }

        #[test]
        fn invalid_encoding_is_rejected(row in prop::collection::vec(any::<u8>(), 0..40)) {
            let is_valid = row.len() == SequenceMarker::BYTES && row[0] == 1;
            prop_assert_eq!(SequenceMarker::decode(&row).is_some(), is_valid);
        }
    }
}
