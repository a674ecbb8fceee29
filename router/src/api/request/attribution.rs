//! Decides whether a failed request counts as a server error in the metrics. Performs no I/O.
//!
//! The error alert pages an operator, so a client of a healthy cluster must not be able to trigger
//! it. But it must fire in an outage, in which most clients cancel before the router times out.
//! None of this changes the response that a client receives.

use std::time::Duration;

use http::StatusCode;

use crate::cluster::dispatch::progress::SLOW_CALL;

/// Returns the status under which a request is counted. For the argument and the result, `None`
/// means that the client stopped waiting.
///
/// A 503, a 504 or a cancellation can come from a failure of the cluster, but also from a client
/// that sets a very short timeout. `allowed` tells them apart. It is the time from the end of the
/// request body to the client's deadline or cancellation, less the time in which the request made
/// progress. If a healthy cluster could need longer than that, the result is `None`, unless
/// `is_outage` returns true because the readiness probe fails.
pub(super) fn counted_status(
    status: Option<StatusCode>,
    allowed: Duration,
    is_outage: impl FnOnce() -> bool,
) -> Option<StatusCode> {
    match status {
        // Any client can cause a 501 by requesting an unsupported feature.
        Some(StatusCode::NOT_IMPLEMENTED) => Some(StatusCode::BAD_REQUEST),
        None | Some(StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) => {
            (allowed >= SLOW_CALL || is_outage())
                .then(|| status.unwrap_or(StatusCode::GATEWAY_TIMEOUT))
        }
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_a_server_error_unless_it_is_short_and_the_probe_passes() {
        for (status, allowed_ms, is_outage, expected) in [
            (Some(503), 1, false, None),
            (Some(504), 100, false, None),
            (None, 100, false, None),
            (Some(503), 1, true, Some(503)),
            (None, 100, true, Some(504)),
            (Some(503), 999, false, Some(503)),
            (None, 999, false, Some(504)),
            (Some(501), 999, true, Some(400)),
            (Some(500), 1, false, Some(500)),
            (Some(507), 1, false, Some(507)),
        ] {
            let status = status.and_then(|code| StatusCode::from_u16(code).ok());
            let counted = counted_status(status, Duration::from_millis(allowed_ms), || is_outage);
            assert_eq!(
                counted.map(u16::from),
                expected,
                "{status:?} after {allowed_ms} ms"
            );
        }
    }
}
