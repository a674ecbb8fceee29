//! Error responses as `application/problem+json` (RFC 9457).
//!
//! Each API lists its codes with [`problem_codes!`](crate::problem_codes). The `retryable` member
//! and the headers follow from a code's HTTP status, so they are the same in all APIs.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use serde::Serialize;

/// Content type of a problem document.
pub const PROBLEM_JSON: &str = "application/problem+json";

/// Default `Retry-After` for temporary rejections, in seconds.
pub const RETRY_AFTER_SECONDS: u64 = 1;

/// Declares an API's `ProblemCode` enum from rows of the form `Variant: status, "code", "Title";`.
#[macro_export]
macro_rules! problem_codes {
    (
        uri_prefix = $prefix:expr;
        $($(#[$doc:meta])* $variant:ident: $status:literal, $code:literal, $title:literal;)*
    ) => {
        /// Error code. Clients match on its wire name, which must never change.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum ProblemCode {
            $($(#[$doc])* $variant,)*
        }

        impl ProblemCode {
            /// All codes.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the code's wire name, status and title.
            pub(crate) fn describe(self) -> $crate::http::problem::ProblemType {
                let (status, code, title) = match self {
                    $(Self::$variant => ($status, $code, $title),)*
                };
                $crate::http::problem::ProblemType { uri_prefix: $prefix, code, status, title }
            }
        }
    };
}

/// The members of a problem document that do not depend on the request.
#[derive(Clone, Copy, Debug)]
pub struct ProblemType {
    /// Precedes the code in the `type` member. Without it, the type is `about:blank`.
    pub uri_prefix: Option<&'static str>,
    /// Machine-readable error code.
    pub code: &'static str,
    /// HTTP status.
    pub status: u16,
    /// Short description.
    pub title: &'static str,
}

#[derive(Serialize)]
struct ProblemDocument<'a> {
    r#type: &'a str,
    title: &'a str,
    status: u16,
    detail: &'a str,
    code: &'a str,
    retryable: bool,
    request_id: &'a str,
}

impl ProblemType {
    /// Returns the HTTP status, or 500 if it is not a valid one.
    pub fn status_code(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Serializes the problem document.
    pub fn to_json(&self, detail: &str, request_id: &str) -> Vec<u8> {
        let uri = self.uri_prefix.map(|prefix| [prefix, self.code].concat());
        let document = ProblemDocument {
            r#type: uri.as_deref().unwrap_or("about:blank"),
            title: self.title,
            status: self.status,
            detail,
            code: self.code,
            // After a 504, the request may have been applied, and a retry could apply it twice.
            retryable: matches!(self.status, 408 | 429 | 503 | 507),
            request_id,
        };
        // Serializing strings and numbers cannot fail.
        serde_json::to_vec(&document).unwrap_or_default()
    }

    /// Builds the response. With status 429, 503 or 507, it asks the client to wait for
    /// `retry_after` seconds.
    pub fn to_response(&self, detail: &str, request_id: &str, retry_after: u64) -> Response<Bytes> {
        let mut response = Response::new(self.to_json(detail, request_id).into());
        *response.status_mut() = self.status_code();

        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if matches!(self.status, 429 | 503 | 507) {
            headers.insert(RETRY_AFTER, retry_after.into());
        } else if self.status == 401 {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_rejections_are_retryable() {
        for (status, retryable, has_retry_after) in [
            (400, false, false),
            (408, true, false),
            (429, true, true),
            (503, true, true),
            (504, false, false),
            (507, true, true),
        ] {
            let problem = ProblemType {
                uri_prefix: None,
                code: "code",
                status,
                title: "Title",
            };
            let response = problem.to_response("detail", "r-1", 1);
            let json: serde_json::Value = serde_json::from_slice(response.body()).expect("JSON");
            assert_eq!(json["retryable"], retryable, "{status}");
            assert_eq!(
                response.headers().contains_key(RETRY_AFTER),
                has_retry_after,
                "{status}"
            );
        }
    }
}
