//! Request admission: checks a request's epoch and keys against the range descriptor. Performs no
//! I/O.

use holdfast_common::proto::kv::TargetRange;
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;

/// Reason for rejecting a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdmissionError {
    /// The request's bounds version does not match. The sender should refresh its routing.
    StaleEpoch,
    /// The bounds version matches, but the request is outside the range.
    OutOfRange,
    /// The key is at or after the key of a pending split, so its owner is undecided.
    Splitting,
}

/// Checks that the range may serve a read or write of `key`.
pub(crate) fn check_key(
    descriptor: &Descriptor,
    target: TargetRange,
    key: &[u8],
) -> Result<(), AdmissionError> {
    check_epoch(descriptor, target)?;
    if descriptor.span.contains(key) {
        Ok(())
    } else {
        Err(AdmissionError::OutOfRange)
    }
}

/// Checks that the range may serve a scan of `span`.
pub(crate) fn check_span(
    descriptor: &Descriptor,
    target: TargetRange,
    span: &Span,
) -> Result<(), AdmissionError> {
    check_epoch(descriptor, target)?;
    if descriptor.span.covers(span) {
        Ok(())
    } else {
        Err(AdmissionError::OutOfRange)
    }
}

fn check_epoch(descriptor: &Descriptor, target: TargetRange) -> Result<(), AdmissionError> {
    if descriptor.epoch.bounds == target.bounds {
        Ok(())
    } else {
        Err(AdmissionError::StaleEpoch)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::range::Epoch;

    use super::*;

    fn range() -> Descriptor {
        Descriptor {
            id: RangeId(1),
            span: Span::new("b", "m").unwrap(),
            epoch: Epoch {
                bounds: 4,
                membership: 9,
            },
            replicas: Vec::new(),
        }
    }

    fn target(bounds: u64) -> TargetRange {
        TargetRange {
            range: RangeId(1),
            bounds,
        }
    }

    #[test]
    fn stale_epoch_is_rejected_for_any_key() {
        for bounds in [0, 3, 5] {
            assert_eq!(
                check_key(&range(), target(bounds), b"c"),
                Err(AdmissionError::StaleEpoch)
            );
            assert_eq!(
                check_key(&range(), target(bounds), b"z"),
                Err(AdmissionError::StaleEpoch)
            );
        }
    }

    #[test]
    fn key_outside_range_is_rejected() {
        assert_eq!(check_key(&range(), target(4), b"b"), Ok(()));
        assert_eq!(
            check_key(&range(), target(4), b"a"),
            Err(AdmissionError::OutOfRange)
        );
        assert_eq!(
            check_key(&range(), target(4), b"m"),
            Err(AdmissionError::OutOfRange)
        );
    }

    #[test]
    fn scan_must_be_within_range() {
        assert_eq!(
            check_span(&range(), target(4), &Span::new("b", "m").unwrap()),
            Ok(())
        );
        assert_eq!(
            check_span(&range(), target(4), &Span::new("b", "n").unwrap()),
            Err(AdmissionError::OutOfRange)
        );
        assert_eq!(
            check_span(&range(), target(4), &Span::everything()),
            Err(AdmissionError::OutOfRange)
        );
    }
}
