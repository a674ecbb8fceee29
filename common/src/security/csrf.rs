//! Whether a browser sends a request for a page of somebody else.
//!
//! Whoever looks at some page must not thereby change a cluster that their machine can reach. Programs that are no browsers say nothing
//! of a page, and are no one's concern here.
//!
//! A page can also have its own name point at this machine (DNS rebinding). Its browser then takes this process for the page's own
//! server, says so, and lets the page read every answer. Only the name gives it away, which goes with each request: [`Names`].

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use http::header::{HOST, HeaderMap, ORIGIN};
use http::uri::Uri;

/// The names that requests may call a process by. On loopback in plain text they are those that no page of somebody else can have.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// The host that others dial, which counts besides addresses and `localhost`. None where any name will do.
    advertised: Option<Arc<str>>,
}

impl Names {
    /// Of a listener at `address` that others dial at `advertised`: a host with or without a port, or nothing.
    pub fn new(address: SocketAddr, has_tls: bool, advertised: &str) -> Self {
        let matter = address.ip().is_loopback() && !has_tls;
        Self {
            advertised: matter.then(|| host(advertised).into()),
        }
    }

    /// Whether all hosts that a request says it is for are this process. One that says none comes from no browser.
    pub fn cover(&self, headers: &HeaderMap, uri: &Uri) -> bool {
        let Some(advertised) = &self.advertised else {
            return true;
        };
        let is_ours = |authority: &str| {
            let host = host(authority);
            host.is_empty() || is_local(host) || host.eq_ignore_ascii_case(advertised)
        };
        let mut named = headers.get_all(HOST).iter();
        named.all(|host| host.to_str().is_ok_and(is_ours))
            && uri
                .authority()
                .is_none_or(|authority| is_ours(authority.as_str()))
    }
}

/// What to tell whoever uses a name that is not covered. `setting` is where the advertised one comes from.
pub fn misnamed(setting: &str) -> String {
    format!(
        "a page could have this name point here, and no credential is needed: call this process by its IP address or localhost, or set \
         `{setting}` to the name"
    )
}

/// The host of an authority, without its port and the dot that a full name may end with.
fn host(authority: &str) -> &str {
    let parts = authority.rsplit_once(':');
    let parts = parts.filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let host = parts.map_or(authority, |(host, _)| host);
    host.strip_suffix('.').unwrap_or(host)
}

/// Whether nobody can have a page of that host: it is an address, or a name that always means the machine that asks (RFC 6761).
fn is_local(host: &str) -> bool {
    let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Some(address) = in_brackets {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    let top = host.rsplit_once('.').map_or(host, |(_, top)| top);
    host.parse::<Ipv4Addr>().is_ok() || (top.eq_ignore_ascii_case("localhost") && !host.contains(['@', ':']))
}

/// Whether the request was made by a page of another site, by what its browser says.
pub fn is_foreign(headers: &HeaderMap, uri: &Uri) -> bool {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    // Most browsers tell outright, and know better than the names that a proxy may have changed.
    match text("sec-fetch-site") {
        Some("same-origin" | "none") => return false,
        Some("cross-site") => return true,
        _ => {}
    }
    let beside = uri.authority().map(|authority| authority.as_str());
    let host = text(HOST.as_str()).or(beside).unwrap_or_default();
    text(ORIGIN.as_str()).is_some_and(|origin| {
        origin
            .split_once("://")
            .is_none_or(|(_, authority)| authority != host)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(pairs: &[(&'static str, &'static str)], uri: &'static str) -> bool {
        let pairs = pairs.iter().map(|(name, value)| {
            let name = http::HeaderName::from_static(name);
            (name, http::HeaderValue::from_static(value))
        });
        is_foreign(&pairs.collect(), &Uri::from_static(uri))
    }

    #[test]
    fn a_page_of_another_site_is_told_apart() {
        let host = ("host", "localhost:7410");
        assert!(!from(&[host], "/"), "a program");
        assert!(!from(&[host, ("origin", "http://localhost:7410")], "/"));
        for origin in ["http://example.com", "http://localhost:7400", "null"] {
            assert!(from(&[host, ("origin", origin)], "/"), "{origin}");
        }
        assert!(from(&[host, ("sec-fetch-site", "cross-site")], "/"));
        let behind_a_proxy = [
            host,
            ("origin", "https://keys.example.com"),
            ("sec-fetch-site", "same-origin"),
        ];
        assert!(!from(&behind_a_proxy, "/"));
    }

    #[test]
    fn over_http_2_the_host_stands_beside_the_path() {
        let uri = "https://pd.example.com:7410/v1/config";
        assert!(!from(&[("origin", "https://pd.example.com:7410")], uri));
        assert!(from(&[("origin", "https://pd.example.com")], uri));
    }

    const LOOPBACK: &str = "127.0.0.1:7400";

    fn names(address: &str, has_tls: bool, advertised: &str) -> Names {
        Names::new(address.parse().expect("an address"), has_tls, advertised)
    }

    /// Whether a request with these `Host` headers is for the process.
    fn covers(names: &Names, hosts: &[&str]) -> bool {
        let hosts = hosts
            .iter()
            .map(|host| (HOST, http::HeaderValue::from_str(host).expect("a header")));
        names.cover(&hosts.collect(), &Uri::from_static("/v1/kv/a"))
    }

    #[test]
    fn a_page_can_have_no_name_that_covers_loopback() {
        let names = names(LOOPBACK, false, "");
        for ours in [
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
            assert!(covers(&names, &[ours]), "{ours:?}");
        }
        for foreign in [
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
            assert!(!covers(&names, &[foreign]), "{foreign:?}");
        }
    }

    #[test]
    fn every_host_that_a_request_names_counts() {
        let names = names(LOOPBACK, false, "");
        assert!(covers(&names, &[]), "no browser leaves it out");
        assert!(covers(&names, &["localhost", "127.0.0.1"]));
        assert!(!covers(&names, &["localhost", "example.com"]));
        assert!(!covers(&names, &["example.com", "localhost"]));
        let over_http_2 = |uri| names.cover(&HeaderMap::new(), &Uri::from_static(uri));
        assert!(over_http_2("http://localhost:7400/v1/kv/a"));
        assert!(!over_http_2("http://example.com:7400/v1/kv/a"));
    }

    #[test]
    fn the_advertised_host_is_covered_at_any_port() {
        for advertised in ["kv.example.com", "KV.example.com:7400"] {
            let names = names("[::1]:7400", false, advertised);
            assert!(covers(&names, &["kv.example.com"]) && covers(&names, &["kv.example.com:443"]));
            assert!(covers(&names, &["localhost:7400"]));
            assert!(!covers(&names, &["example.com"]) && !covers(&names, &["a.kv.example.com"]));
        }
    }

    #[test]
    fn names_matter_only_on_loopback_in_plain_text() {
        assert!(covers(&names(LOOPBACK, true, ""), &["example.com"]));
        assert!(covers(&names("0.0.0.0:7400", false, ""), &["example.com"]));
        assert!(covers(&Names::default(), &["example.com"]));
    }
}
