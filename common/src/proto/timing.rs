//! The time that a store spent on a request, sent as an optional trailer of the response.
//!
//! A router learns only afterwards that a request was slow, so it cannot ask for the timing in
//! advance, and stores send it unrequested. It takes 10 to 20 bytes. Responses to gets, writes,
//! scans, counts and history reads can have one. It is the source of the slow-request log, traces
//! and `/v1/explain`.

use std::slice;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::DecodeError;
use super::kv::ReadPath;
use crate::env::clock::{self, Instant};
use crate::types::ids::ReplicaId;

/// Durations of the consecutive stages of a request on a store, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreTiming {
    /// A request that waited and then failed.
    Failed(u32),
    /// A point read.
    Read {
        /// The wait for leadership, pending writes and locks, and the engine read.
        us: [u32; 2],
        /// The replica that served the read.
        replica: ReplicaId,
        /// The mechanism that ensured the read's consistency.
        path: ReadPath,
        /// The replica's applied index.
        applied: u64,
    },
    /// A page of a scan, count or key history, including all waits.
    Scan(u32),
    /// A write.
    Write {
        /// The wait in queues, revision allocation, replication to a quorum, and apply.
        us: [u32; 4],
        /// The replica that proposed the write.
        replica: ReplicaId,
        /// Number of writes batched into its log entry.
        writes_in_entry: u32,
    },
}

impl StoreTiming {
    /// Returns the timing of a request that fails now.
    pub fn failed(arrived: Instant) -> Self {
        Self::Failed(micros(arrived, clock::now()))
    }

    /// Returns the timing of a page that is complete now.
    pub fn scan(arrived: Instant) -> Self {
        Self::Scan(micros(arrived, clock::now()))
    }

    /// Returns the name and the duration of each stage, in order.
    pub fn stages(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let (names, durations): (&[&'static str], &[u32]) = match self {
            Self::Failed(us) => (&["wait"], slice::from_ref(us)),
            Self::Read { us, .. } => (&["wait", "read"], us),
            Self::Scan(us) => (&["scan"], slice::from_ref(us)),
            Self::Write { us, .. } => (&["wait", "revision", "replicate", "apply"], us),
        };
        names
            .iter()
            .zip(durations)
            .map(|(name, us)| (*name, u64::from(*us)))
    }

    /// Returns the sum of all stages.
    pub fn total_us(&self) -> u64 {
        self.stages().map(|(_, us)| us).sum()
    }

    /// Encodes `response` with this timing as its trailer.
    pub fn encode_after<T: Serialize>(self, response: &T) -> Bytes {
        super::encode(&(response, self))
    }
}

/// Returns the microseconds from `start` to `end`, saturating at 0 and at about 71 minutes.
pub fn micros(start: Instant, end: Instant) -> u32 {
    u32::try_from(end.saturating_duration_since(start).as_micros()).unwrap_or(u32::MAX)
}

/// Decodes a response and its trailer, if it has one.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Option<StoreTiming>), DecodeError> {
    let body = super::WIRE.body(bytes)?;
    match postcard::take_from_bytes(body).map_err(DecodeError::Malformed)? {
        (response, []) => Ok((response, None)),
        (response, trailer) => Ok((response, Some(super::format::decode_exact(trailer)?))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailer_is_optional_but_must_be_valid() {
        let timing = StoreTiming::Write {
            us: [1, 2, u32::MAX, 4],
            replica: ReplicaId(11),
            writes_in_entry: 3,
        };
        let bytes = timing.encode_after(&7_u64);
        assert_eq!(decode(&bytes), Ok((7_u64, Some(timing))));
        assert_eq!(decode(&crate::proto::encode(&7_u64)), Ok((7_u64, None)));
        assert!(decode::<u64>(&bytes[..bytes.len() - 1]).is_err());
        assert!(decode::<u64>(&[&bytes[..], &[0]].concat()).is_err());
    }
}
