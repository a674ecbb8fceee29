//! Cross-origin resource sharing (CORS) for the web pages that the operator has listed.
//!
//! A browser lets a page read a response from another origin only if the response names the page's
//! origin. Before most writes, it also asks with an `OPTIONS` request, the *preflight*. A listed
//! page sends its token in `Authorization`. There is no wildcard, because any page could then use a
//! cluster that requires no credentials.

use std::sync::Arc;

use http::Method;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderMap, HeaderValue, ORIGIN, VARY,
};
use http::request::Parts;

/// Time for which a browser may reuse the result of a preflight, in seconds.
const PREFLIGHT_SECONDS: u32 = 600;

/// The origins whose pages may use the client port.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cors(Arc<[String]>);

impl Cors {
    /// Allows `origins`, such as `https://app.example.com`.
    pub(crate) fn new(origins: &[String]) -> Self {
        Self(origins.into())
    }

    /// Returns the request's `Origin` header, if it is listed.
    pub(crate) fn listed_origin<'a>(&self, request: &'a Parts) -> Option<&'a HeaderValue> {
        self.0.iter().find_map(|listed| {
            let origin = request.headers.get(ORIGIN);
            origin.filter(|it| it.as_bytes().eq_ignore_ascii_case(listed.as_bytes()))
        })
    }

    /// Returns true for the preflight of a listed page. It carries no credential.
    pub(crate) fn is_preflight(&self, request: &Parts) -> bool {
        request.method == Method::OPTIONS
            && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
            && self.listed_origin(request).is_some()
    }

    /// Adds the CORS headers to the `response` to `request`, which may be an error.
    pub(crate) fn add_headers(&self, request: &Parts, response: &mut HeaderMap) {
        if self.0.is_empty() {
            return;
        }
        response.append(VARY, HeaderValue::from_static("origin"));
        let Some(origin) = self.listed_origin(request) else {
            return;
        };

        response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        response.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        if self.is_preflight(request) {
            let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, DELETE");
            response.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
            response.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS.into());
            // A wildcard would not cover `Authorization`.
            if let Some(names) = request.headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
                response.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
            }
        }
    }
}
