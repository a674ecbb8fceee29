//! Formats and parses the session cookie. Performs no I/O.

use axum::extract::Request;
use axum::http::{HeaderMap, header};

use crate::api::session_registry::SESSION_TTL;

/// Cookie name prefix used with TLS. Browsers accept such a cookie only with `Secure`, and only for
/// this host.
const HOST_PREFIX: &str = "__Host-";

/// Returns the request's host: the `Host` header in HTTP/1.1, or the URI authority in HTTP/2.
pub(crate) fn host<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(header::HOST);
    let authority = request
        .uri()
        .authority()
        .map(|authority| authority.as_str());
    header
        .and_then(|host| host.to_str().ok())
        .or(authority)
        .unwrap_or_default()
}

/// Returns the cookie name. Cookies are not scoped by port, so the name includes it to separate
/// members on one machine.
pub(crate) fn name(host: &str, secure: bool) -> String {
    let port = host.rsplit_once(':').map(|(_, port)| port);
    let port =
        port.filter(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()));
    format!(
        "{}holdfast-{}",
        if secure { HOST_PREFIX } else { "" },
        port.unwrap_or("session")
    )
}

/// Returns the value of the named cookie.
pub(crate) fn read<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter();
    let pairs = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    let mut cookies = pairs.filter_map(|pair| pair.trim().split_once('='));
    cookies
        .find(|(cookie_name, _)| *cookie_name == name)
        .map(|(_, value)| value)
}

/// Returns the `Set-Cookie` value for a session, or one that clears the cookie for `None`. The
/// cookie is hidden from scripts and not sent on cross-site requests.
pub(crate) fn set_cookie(name: &str, session: Option<&str>, secure: bool) -> String {
    let seconds = session.map_or(0, |_| SESSION_TTL.as_secs());
    let secure = if secure { "; Secure" } else { "" };
    format!(
        "{name}={}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}",
        session.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn cookie_name_includes_the_port() {
        assert_eq!(name("localhost:7410", false), "holdfast-7410");
        assert_eq!(name("[::1]:7411", true), "__Host-holdfast-7411");
        assert_eq!(name("[::1]", true), "__Host-holdfast-session");
        assert_eq!(name("kv.example.com", false), "holdfast-session");
    }

    #[test]
    fn cookie_is_found_among_others() {
        let mut headers = HeaderMap::new();
        headers.append(
            header::COOKIE,
            HeaderValue::from_static("a=1; holdfast-7411=x;b"),
        );
        headers.append(
            header::COOKIE,
            HeaderValue::from_static("holdfast-7410=y=="),
        );
        assert_eq!(read(&headers, "holdfast-7410"), Some("y=="));
        assert_eq!(read(&headers, "holdfast-7411"), Some("x"));
        assert_eq!(read(&headers, "holdfast-741"), None);
    }

    #[test]
    fn cookie_is_http_only_and_same_site() {
        assert_eq!(
            set_cookie("__Host-holdfast-1", Some("id"), true),
            "__Host-holdfast-1=id; Path=/; Max-Age=43200; HttpOnly; SameSite=Strict; Secure"
        );
        assert_eq!(
            set_cookie("holdfast-1", None, false),
            "holdfast-1=; Path=/; Max-Age=0; HttpOnly; SameSite=Strict"
        );
    }
}
