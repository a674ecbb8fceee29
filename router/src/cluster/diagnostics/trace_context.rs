//! W3C Trace Context headers and the sampling decision.

use holdfast_common::env::clock;
use http::{HeaderMap, HeaderName};

/// The header `00-<trace id>-<parent id>-<flags>`.
pub(crate) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Maximum length of a `tracestate` header that is kept, in bytes.
const MAX_STATE_BYTES: usize = 512;

/// The position of a request in a trace.
#[derive(Debug, Default)]
pub(crate) struct TraceContext {
    /// The trace. Never 0.
    pub trace_id: u128,
    /// The client's span, or 0 if the trace starts at this router.
    pub parent_id: u64,
    /// The client's `tracestate` header.
    pub state: String,
    is_sampled: bool,
}

impl TraceContext {
    /// Parses the client's context. Returns `None` if `traceparent` is missing or malformed.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let mut fields = headers.get(TRACEPARENT)?.to_str().ok()?.split('-');
        let mut hex = |digits| {
            let is_hex = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            let field = fields
                .next()
                .filter(|field| field.len() == digits && field.bytes().all(is_hex));
            u128::from_str_radix(field?, 16).ok()
        };
        let (version, trace_id, parent_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        // Only later versions may have more fields.
        let is_valid = version != 0xff && (version != 0 || fields.next().is_none());
        let state = headers
            .get("tracestate")
            .and_then(|state| state.to_str().ok());
        let state = state.filter(|state| state.len() <= MAX_STATE_BYTES);
        (is_valid && trace_id != 0 && parent_id != 0).then(|| Self {
            trace_id,
            parent_id: parent_id as u64,
            state: state.unwrap_or_default().to_owned(),
            is_sampled: flags & 1 == 1,
        })
    }

    /// Returns the context of a request that is to be traced. Follows the client's decision, and
    /// without one starts a trace with probability `ratio`.
    pub(super) fn sample(headers: &HeaderMap, ratio: f64) -> Option<Self> {
        const RESOLUTION: u64 = 1 << 32;
        if let Some(context) = Self::from_headers(headers) {
            return context.is_sampled.then_some(context);
        }
        let is_sampled = clock::random_below(RESOLUTION) < (ratio * RESOLUTION as f64) as u64;
        is_sampled.then(|| Self {
            trace_id: u128::from_ne_bytes(clock::random_secret()).max(1),
            is_sampled,
            ..Self::default()
        })
    }
}
