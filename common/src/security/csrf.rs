//! Protection against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! Visiting a web page must not let that page modify a cluster that the visitor's machine can
//! reach. Non-browser clients send no origin headers and are not affected.
//!
//! With DNS rebinding, a page points its own host name at this machine. The browser then treats
//! this process as the page's own server, marks requests as same-origin and lets the page read the
//! responses. Only the host name in each request reveals the attack, so [`AllowedHosts`] checks it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use http::header::{HOST, HeaderMap, ORIGIN};
use http::uri::Uri;

/// The host names that requests may use to address this process. A plaintext listener that is meant
/// for its own machine allows only names that a third-party page cannot have.
#[derive(Clone, Debug, Default)]
pub struct AllowedHosts {
    /// The advertised host, allowed in addition to IP addresses and `localhost`. `None` allows any
    /// host.
    advertised: Option<Arc<str>>,
}

impl AllowedHosts {
    /// Creates the allowlist for a listener bound to `address`. `advertised` is a host with an
    /// optional port, or empty.
    pub fn new(address: SocketAddr, has_tls: bool, advertised: &str) -> Self {
        // A container listens on a wildcard address, even if its port is published only on
        // loopback. So a loopback host in `advertised` also counts.
        let is_for_loopback = address.ip().is_loopback() || is_loopback(host_of(advertised));
        let restricted = is_for_loopback && !has_tls;
        Self {
            advertised: restricted.then(|| host_of(advertised).into()),
        }
    }

    /// Returns true if every host named in the request is allowed. A request that names no host is
    /// not from a browser and is allowed.
    pub fn allows(&self, headers: &HeaderMap, uri: &Uri) -> bool {
        let Some(advertised) = &self.advertised else {
            return true;
        };
        let is_allowed = |authority: &str| {
            let host = host_of(authority);
            host.is_empty() || is_local(host) || host.eq_ignore_ascii_case(advertised)
        };
        let mut host_headers = headers.get_all(HOST).iter();
        host_headers.all(|host| host.to_str().is_ok_and(is_allowed))
            && uri
                .authority()
                .is_none_or(|authority| is_allowed(authority.as_str()))
    }
}

/// Returns the error message for a host that is not allowed. `setting` is the name of the setting
/// for the advertised host.
pub fn host_not_allowed_message(setting: &str) -> String {
    format!(
        "Host header not allowed (DNS rebinding protection, because no credential is required): \
         use an IP address or localhost, or set `{setting}` to this host name"
    )
}

/// Returns the host part of an authority, without the port or a trailing dot.
fn host_of(authority: &str) -> &str {
    let host_and_port = authority.rsplit_once(':');
    let host_and_port =
        host_and_port.filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let host = host_and_port.map_or(authority, |(host, _)| host);
    host.strip_suffix('.').unwrap_or(host)
}

/// Returns true if `host` is a loopback address or `localhost`.
fn is_loopback(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => is_local(host),
    }
}

/// Returns true if no third-party page can use `host`: it is an IP address, or a name that always
/// resolves to loopback (RFC 6761).
fn is_local(host: &str) -> bool {
    let in_brackets = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if let Some(address) = in_brackets {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    let tld = host.rsplit_once('.').map_or(host, |(_, tld)| tld);
    host.parse::<Ipv4Addr>().is_ok()
        || (tld.eq_ignore_ascii_case("localhost") && !host.contains(['@', ':']))
}

/// Returns true if the browser's headers show that a page from another site made the request.
pub fn is_cross_site(headers: &HeaderMap, uri: &Uri) -> bool {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    // Most browsers send `Sec-Fetch-Site`. It is more reliable than host names, which a proxy may
    // rewrite.
    match header("sec-fetch-site") {
        Some("same-origin" | "none") => return false,
        Some("cross-site") => return true,
        _ => {}
    }
    let uri_authority = uri.authority().map(|authority| authority.as_str());
    let host = header(HOST.as_str()).or(uri_authority).unwrap_or_default();
    header(ORIGIN.as_str()).is_some_and(|origin| {
        origin
            .split_once("://")
            .is_none_or(|(_, authority)| authority != host)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cross_site(pairs: &[(&'static str, &'static str)], uri: &'static str) -> bool {
        let pairs = pairs.iter().map(|(name, value)| {
            let name = http::HeaderName::from_static(name);
            (name, http::HeaderValue::from_static(value))
        });
        is_cross_site(&pairs.collect(), &Uri::from_static(uri))
    }

    #[test]
    fn detects_cross_site_requests() {
        let host = ("host", "localhost:7410");
        assert!(!cross_site(&[host], "/"), "non-browser client");
        assert!(!cross_site(
            &[host, ("origin", "http://localhost:7410")],
            "/"
        ));
        for origin in ["http://example.com", "http://localhost:7400", "null"] {
            assert!(cross_site(&[host, ("origin", origin)], "/"), "{origin}");
        }
        assert!(cross_site(&[host, ("sec-fetch-site", "cross-site")], "/"));
        let behind_a_proxy = [
            host,
            ("origin", "https://keys.example.com"),
            ("sec-fetch-site", "same-origin"),
        ];
        assert!(!cross_site(&behind_a_proxy, "/"));
    }

    #[test]
    fn http2_uses_the_uri_authority_as_host() {
        let uri = "https://pd.example.com:7410/v1/config";
        assert!(!cross_site(
            &[("origin", "https://pd.example.com:7410")],
            uri
        ));
        assert!(cross_site(&[("origin", "https://pd.example.com")], uri));
    }

    const LOOPBACK: &str = "127.0.0.1:7400";

    fn allowed_hosts(address: &str, has_tls: bool, advertised: &str) -> AllowedHosts {
        AllowedHosts::new(address.parse().expect("valid address"), has_tls, advertised)
    }

    /// Returns true if a request with these `Host` headers is allowed.
    fn is_allowed(allowed_hosts: &AllowedHosts, hosts: &[&str]) -> bool {
        let hosts = hosts.iter().map(|host| {
            (
                HOST,
                http::HeaderValue::from_str(host).expect("valid header value"),
            )
        });
        allowed_hosts.allows(&hosts.collect(), &Uri::from_static("/v1/kv/a"))
    }

    #[test]
    fn loopback_allows_only_local_hosts() {
        let allowed_hosts = allowed_hosts(LOOPBACK, false, "");
        for allowed in [
            "127.0.0.1:7400",
            "127.0.0.1",
            "10.0.0.1:80",
            "[::1]:7400",
            "[::1]",
            "localhost",
            "localhost:",
            "LocalHost:7400",
            "localhost.:7400",
            "kv.localhost:7400",
            "",
        ] {
            assert!(is_allowed(&allowed_hosts, &[allowed]), "{allowed:?}");
        }
        for rejected in [
            "example.com",
            "example.com:7400",
            "localhost.example.com",
            "127.0.0.1.example.com:7400",
            "notlocalhost",
            "router",
            "[example.com]:7400",
            "[localhost]",
            "localhost:7400@example.com",
            "me@localhost",
            "a.b@c.localhost",
            "example.com:.localhost",
        ] {
            assert!(!is_allowed(&allowed_hosts, &[rejected]), "{rejected:?}");
        }
    }

    #[test]
    fn every_host_in_a_request_is_checked() {
        let allowed_hosts = allowed_hosts(LOOPBACK, false, "");
        assert!(
            is_allowed(&allowed_hosts, &[]),
            "browsers always send a host"
        );
        assert!(is_allowed(&allowed_hosts, &["localhost", "127.0.0.1"]));
        assert!(!is_allowed(&allowed_hosts, &["localhost", "example.com"]));
        assert!(!is_allowed(&allowed_hosts, &["example.com", "localhost"]));
        let over_http_2 = |uri| allowed_hosts.allows(&HeaderMap::new(), &Uri::from_static(uri));
        assert!(over_http_2("http://localhost:7400/v1/kv/a"));
        assert!(!over_http_2("http://example.com:7400/v1/kv/a"));
    }

    #[test]
    fn advertised_host_is_allowed_on_any_port() {
        for advertised in ["kv.example.com", "KV.example.com:7400"] {
            let allowed_hosts = allowed_hosts("[::1]:7400", false, advertised);
            assert!(
                is_allowed(&allowed_hosts, &["kv.example.com"])
                    && is_allowed(&allowed_hosts, &["kv.example.com:443"])
            );
            assert!(is_allowed(&allowed_hosts, &["localhost:7400"]));
            assert!(
                !is_allowed(&allowed_hosts, &["example.com"])
                    && !is_allowed(&allowed_hosts, &["a.kv.example.com"])
            );
        }
    }

    #[test]
    fn wildcard_listener_that_advertises_loopback_checks_hosts() {
        let allows_foreign = |advertised| {
            let allowed_hosts = allowed_hosts("0.0.0.0:7400", false, advertised);
            is_allowed(&allowed_hosts, &["example.com"])
        };
        for advertised in [
            "127.0.0.1:7400",
            "127.0.0.2",
            "[::1]:7400",
            "localhost:7400",
        ] {
            assert!(!allows_foreign(advertised), "{advertised}");
        }
        assert!(allows_foreign("10.0.0.1:7400") && allows_foreign("kv1:7400"));
    }

    #[test]
    fn hosts_are_checked_only_on_plaintext_loopback() {
        assert!(is_allowed(
            &allowed_hosts(LOOPBACK, true, ""),
            &["example.com"]
        ));
        assert!(is_allowed(
            &allowed_hosts("0.0.0.0:7400", false, ""),
            &["example.com"]
        ));
        assert!(is_allowed(&AllowedHosts::default(), &["example.com"]));
    }
}
