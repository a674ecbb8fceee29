//! Router configuration. Flags, environment variables and the config file all use these names.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_common::security::tls::{ClientTlsFiles, TlsFiles};
use holdfast_common::types::limits::{MAX_DEADLINE, MAX_TXN_OPS, MAX_VALUE_BYTES};
use holdfast_common::types::version::SupportedVersions;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

/// The Rust client retries a write for 100 s, and requests this window.
const MIN_IDEMPOTENCY_WINDOW_MS: u64 = 120_000;

/// Router configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// HTTP listen address: an IP address or a host name of this machine, and a port.
    #[serde(deserialize_with = "resolve_address")]
    pub http: SocketAddr,
    /// RPC addresses (`HOST:PORT`) of the placement driver members. At least one is required.
    pub placement: Vec<String>,
    /// Name of this router, used in logs and sent to the processes it connects to.
    #[serde(default = "default_name")]
    pub name: String,
    /// Address at which the placement driver reaches this router, if it differs from the listen
    /// address. It identifies the router, so it must be unique. A router on loopback does not
    /// register it, and only accepts its host in the `Host` header.
    pub advertise: Option<String>,
    /// Allow plaintext on a non-loopback address.
    #[serde(default)]
    pub insecure: bool,
    /// Require a credential on every request, even while authentication is off.
    #[serde(default)]
    pub auth: bool,
    /// Trusted CA certificates (PEM). Together with [`Config::tls_cert`] and [`Config::tls_key`],
    /// enables TLS on all connections.
    pub tls_ca: Option<PathBuf>,
    /// Certificate of this process (PEM).
    pub tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    pub tls_key: Option<PathBuf>,
    /// CA certificates (PEM) for clients. A certificate from them is the user in its common name,
    /// and never a node or an admin certificate. Defaults to [`Config::tls_ca`].
    pub client_ca: Option<PathBuf>,
    /// Accept a password or a token without a certificate, although [`Config::client_ca`] is set.
    #[serde(default)]
    pub client_cert_optional: bool,
    /// Certificate chain (PEM) that clients receive. Defaults to [`Config::tls_cert`].
    pub client_tls_cert: Option<PathBuf>,
    /// Private key of [`Config::client_tls_cert`] (PEM).
    pub client_tls_key: Option<PathBuf>,
    /// Origins of the web pages that may use the client port (CORS), such as
    /// `https://app.example.com`.
    #[serde(default)]
    pub cors_origins: Vec<String>,
    /// Latency, in milliseconds, from which a request enters the slow-request log. 0 disables the
    /// log.
    #[serde(default = "default_slow_request_ms")]
    pub slow_request_ms: u64,
    /// URL of an OTLP/gRPC collector, such as `http://127.0.0.1:4317`. Enables tracing.
    pub otlp_endpoint: Option<String>,
    /// Headers for the collector, such as an API key.
    #[serde(default)]
    pub otlp_headers: BTreeMap<String, String>,
    /// Fraction, from 0 to 1, of the requests without a `traceparent` header that are traced.
    #[serde(default = "default_trace_sample_ratio")]
    pub trace_sample_ratio: f64,
    /// Resource limits and timeouts for clients.
    #[serde(default)]
    pub limits: Limits,
    /// The cluster versions that this process supports. Only tests change them.
    #[serde(skip)]
    pub versions: SupportedVersions,
}

/// Deserializes a socket address. A host name resolves to its first address.
fn resolve_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(deserializer)?;
    let invalid_address = |reason: String| {
        D::Error::custom(format!("http = {text:?} is not a valid address: {reason}"))
    };
    let mut addresses = text
        .to_socket_addrs()
        .map_err(|error| invalid_address(error.to_string()))?;
    addresses
        .next()
        .ok_or_else(|| invalid_address("the host name resolves to no address".to_owned()))
}

/// Returns true if `text` is a scheme, a host and an optional port, as a browser sends them.
fn is_origin(text: &str) -> bool {
    let uri = text.parse::<http::Uri>().ok();
    let parts = uri
        .as_ref()
        .and_then(|uri| uri.scheme().zip(uri.authority()));
    let has_default_port = |scheme, port| text.starts_with(scheme) && text.ends_with(port);
    !text.contains(['*', '@'])
        && !has_default_port("http:", ":80")
        && !has_default_port("https:", ":443")
        && parts.is_some_and(|(scheme, authority)| text == format!("{scheme}://{authority}"))
}

fn default_slow_request_ms() -> u64 {
    500
}

fn default_trace_sample_ratio() -> f64 {
    1.0
}

fn default_name() -> String {
    "router".to_owned()
}

/// Limits on the connections, memory and time that clients can use on a router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Maximum number of client connections. Further connections get a 503 and are closed. If
    /// credentials are required, the router first closes connections that have presented none. One
    /// credential can use at most half.
    pub max_connections: usize,
    /// Maximum size of a value in bytes, at most [`MAX_VALUE_BYTES`].
    pub max_value_bytes: usize,
    /// Maximum number of conditions in a transaction, and of operations in each branch, like etcd's
    /// `--max-txn-ops`. From 1 to 10,000.
    pub max_txn_ops: usize,
    /// Memory budget, in bytes, for requests, responses and watch events. 0 selects half of the
    /// memory of the cgroup or machine, from 64 MiB to 4 GiB. Requests wait while it is used up. A
    /// response can use 5/8 of it, or half as much for a credential without the admin role.
    pub max_body_bytes_in_flight: usize,
    /// Maximum number of concurrent scans of each API. Further HTTP scans get a 429, and etcd
    /// requests wait. A credential without the admin role can use at most half.
    pub max_scans: usize,
    /// Maximum number of concurrent watches. Further watches get a 429. A credential without the
    /// admin role can use at most half. A watch counts once more for each KiB of its bounds.
    pub max_watches: usize,
    /// Interval, in milliseconds, between the progress notifications of an idle watch, like etcd's
    /// `--watch-progress-notify-interval`. From 100 to 3600000. HTTP watches may get more.
    pub watch_progress_interval_ms: u64,
    /// Time, in milliseconds, without traffic in either direction after which a connection is
    /// closed. A response that an HTTP/2 client leaves unread for this long is reset. Must exceed
    /// the maximum request deadline.
    pub idle_timeout_ms: u64,
    /// Time, in milliseconds, for which ranges remember an `Idempotency-Key`. At least 120000.
    pub idempotency_window_ms: u64,
    /// Time, in milliseconds, without an update from the placement driver after which a router that
    /// requires credentials rejects all requests, because tokens may have been revoked in the
    /// meantime. 0 disables the limit.
    pub access_stale_ms: u64,
    /// Time, in seconds, without use after which a login expires, like etcd's `--auth-token-ttl`.
    pub login_ttl_seconds: u64,
    // The remaining fields are not settings. Only tests change them.
    /// Time, in milliseconds, that in-flight requests have to finish at shutdown.
    #[serde(skip)]
    pub shutdown_grace_ms: u64,
    /// Time, in milliseconds, that a store has to respond to the first attempt before the router
    /// tries another replica. It doubles after each attempt without a response.
    #[serde(skip)]
    pub attempt_timeout_ms: u64,
    /// Maximum time, in milliseconds, from the first byte of a request to the end of its headers.
    #[serde(skip)]
    pub header_timeout_ms: u64,
    /// Maximum pause, in milliseconds, while a client sends a request body. A longer pause gets
    /// a 408.
    #[serde(skip)]
    pub body_idle_timeout_ms: u64,
    /// Maximum time, in milliseconds, to receive a complete request body.
    #[serde(skip)]
    pub body_timeout_ms: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections: 10_000,
            max_value_bytes: MAX_VALUE_BYTES,
            max_body_bytes_in_flight: 0,
            max_txn_ops: 1_024,
            max_scans: 64,
            max_watches: 262_144,
            watch_progress_interval_ms: 5_000,
            header_timeout_ms: 10_000,
            body_idle_timeout_ms: 10_000,
            body_timeout_ms: 60_000,
            idle_timeout_ms: 75_000,
            attempt_timeout_ms: 2_000,
            idempotency_window_ms: 600_000,
            access_stale_ms: 900_000,
            login_ttl_seconds: 300,
            shutdown_grace_ms: 10_000,
        }
    }
}

/// An invalid router configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// No placement member is configured, so the range map cannot be fetched.
    #[error("no placement member is configured: pass --placement HOST:PORT")]
    NoPlacement,
    /// A plaintext listener would be reachable from other machines.
    #[error(
        "http = {0} can be reached from other machines and TLS is not enabled: bind to loopback, \
         set --tls-ca, --tls-cert and --tls-key, or pass --insecure"
    )]
    Exposed(SocketAddr),
    /// Only some of the TLS files are set.
    #[error("--tls-ca, --tls-cert and --tls-key must be set together")]
    Tls,
    /// A file for clients is set without the others that it needs.
    #[error(
        "--client-tls-cert and --client-tls-key must be set together, and they and --client-ca \
         need --tls-ca, --tls-cert and --tls-key"
    )]
    ClientTls,
    /// An entry of `cors_origins` is not an origin.
    #[error(
        "cors_origins has {0:?}: expected a scheme, a host and an optional port, such as \
         https://app.example.com, without a path, a wildcard or a default port"
    )]
    Origin(String),
    /// A tracing setting is invalid.
    #[error("invalid {0}: {1}")]
    Tracing(&'static str, String),
    /// A limit is out of range.
    #[error("limits.{name} is {value}; it must be {must_be}")]
    Limit {
        /// Name of the setting.
        name: &'static str,
        /// Configured value.
        value: u64,
        /// Description of the allowed values.
        must_be: String,
    },
}

impl Config {
    /// Returns the default settings for a router at `http`. They have no placement member yet.
    pub fn new(http: SocketAddr) -> Self {
        Self {
            http,
            placement: Vec::new(),
            name: default_name(),
            advertise: None,
            insecure: false,
            auth: false,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            client_ca: None,
            client_cert_optional: false,
            client_tls_cert: None,
            client_tls_key: None,
            cors_origins: Vec::new(),
            slow_request_ms: default_slow_request_ms(),
            otlp_endpoint: None,
            otlp_headers: BTreeMap::new(),
            trace_sample_ratio: default_trace_sample_ratio(),
            limits: Limits::default(),
            versions: SupportedVersions::default(),
        }
    }

    /// Returns the TLS files, or `None` if TLS is disabled.
    ///
    /// # Errors
    /// Only some of the three files are set.
    pub fn tls_files(&self) -> Result<Option<TlsFiles>, ConfigError> {
        TlsFiles::from_paths(&self.tls_ca, &self.tls_cert, &self.tls_key)
            .map_err(|_| ConfigError::Tls)
    }

    /// Returns the TLS files for clients.
    ///
    /// # Errors
    /// Only one of the certificate and its key is set, or a file is set while TLS is disabled.
    pub fn client_tls_files(&self) -> Result<ClientTlsFiles, ConfigError> {
        let cert = self.client_tls_cert.clone();
        let key = self.client_tls_key.clone();
        let needs_tls = cert.is_some() || self.client_ca.is_some();
        if cert.is_some() != key.is_some() || (needs_tls && self.tls_ca.is_none()) {
            return Err(ConfigError::ClientTls);
        }
        Ok(ClientTlsFiles {
            ca: self.client_ca.clone(),
            cert_and_key: cert.zip(key),
        })
    }

    /// Returns true if every request needs a credential from the start: either `auth` is set, or
    /// the address is reachable from other machines and `insecure` is not set.
    pub fn requires_auth(&self) -> bool {
        self.auth || (!self.insecure && !self.http.ip().is_loopback())
    }

    /// Checks the constraints that the types cannot express.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.placement.is_empty() {
            return Err(ConfigError::NoPlacement);
        }
        self.client_tls_files()?;
        let may_be_exposed = self.tls_files()?.is_some() || self.insecure;
        if !self.http.ip().is_loopback() && !may_be_exposed {
            return Err(ConfigError::Exposed(self.http));
        }
        if let Some(invalid) = self.cors_origins.iter().find(|it| !is_origin(it)) {
            return Err(ConfigError::Origin(invalid.clone()));
        }
        if !(0.0..=1.0).contains(&self.trace_sample_ratio) {
            let reason = "expected a number from 0 to 1".to_owned();
            return Err(ConfigError::Tracing("trace_sample_ratio", reason));
        }

        let limits = &self.limits;
        let must_be_positive = [
            ("max_connections", limits.max_connections as u64),
            ("max_value_bytes", limits.max_value_bytes as u64),
            ("max_scans", limits.max_scans as u64),
            ("max_watches", limits.max_watches as u64),
        ];
        for (name, value) in must_be_positive {
            check_limit(name, value, 1.., "greater than 0")?;
        }

        let interval = limits.watch_progress_interval_ms;
        let rule = "from 100 to 3600000";
        check_limit(
            "watch_progress_interval_ms",
            interval,
            100..=3_600_000,
            rule,
        )?;

        let value = limits.max_value_bytes as u64;
        let rule = format!("at most {MAX_VALUE_BYTES}");
        check_limit("max_value_bytes", value, ..=MAX_VALUE_BYTES as u64, &rule)?;
        if let in_flight @ 1.. = limits.max_body_bytes_in_flight as u64 {
            let rule = format!("0, or at least {value} (limits.max_value_bytes)");
            check_limit("max_body_bytes_in_flight", in_flight, value.., &rule)?;
        }

        let ops = limits.max_txn_ops as u64;
        let rule = format!("from 1 to {MAX_TXN_OPS}");
        check_limit("max_txn_ops", ops, 1..=MAX_TXN_OPS as u64, &rule)?;

        let window = limits.idempotency_window_ms;
        let min = MIN_IDEMPOTENCY_WINDOW_MS;
        let rule = format!("at least {min}, to outlast the clients' retries");
        check_limit("idempotency_window_ms", window, min.., &rule)?;

        let deadline = MAX_DEADLINE.as_millis() as u64;
        let idle = limits.idle_timeout_ms;
        let rule = format!("greater than {deadline}, the maximum request deadline");
        check_limit("idle_timeout_ms", idle, deadline + 1.., &rule)
    }
}

fn check_limit(
    name: &'static str,
    value: u64,
    valid: impl RangeBounds<u64>,
    must_be: &str,
) -> Result<(), ConfigError> {
    if valid.contains(&value) {
        return Ok(());
    }
    Err(ConfigError::Limit {
        name,
        value,
        must_be: must_be.to_owned(),
    })
}

impl Limits {
    /// Returns [`Limits::shutdown_grace_ms`] as a duration.
    pub(crate) fn shutdown_grace(&self) -> Duration {
        Duration::from_millis(self.shutdown_grace_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        serde_json::from_str(r#"{"http": "127.0.0.1:0", "placement": ["127.0.0.1:1"]}"#)
            .expect("valid config")
    }

    #[test]
    fn defaults_are_valid() {
        assert_eq!(config().validate(), Ok(()));
        assert_eq!(config().limits, Limits::default());
    }

    #[test]
    fn listen_address_may_be_a_host_name() {
        let parse_http = |http: &str| {
            let text = format!(r#"{{"http": "{http}", "placement": ["a:1"]}}"#);
            serde_json::from_str::<Config>(&text).map(|config| config.http)
        };
        let local = parse_http("localhost:7400").expect("localhost resolves");
        assert!(local.ip().is_loopback() && local.port() == 7400);
        for invalid in ["localhost", "127.0.0.1", "", "127.0.0.1:99999"] {
            assert!(parse_http(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn unknown_setting_is_rejected() {
        let unknown =
            r#"{"http": "127.0.0.1:0", "placement": ["a:1"], "limits": {"max_conections": 1}}"#;
        assert!(serde_json::from_str::<Config>(unknown).is_err());
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let is_rejected = |change: fn(&mut Config)| {
            let mut config = config();
            change(&mut config);
            config.validate().is_err()
        };
        assert!(is_rejected(|config| config.placement.clear()));
        assert!(is_rejected(|config| config.trace_sample_ratio = f64::NAN));
        assert!(is_rejected(|config| config.limits.max_connections = 0));
        assert!(is_rejected(
            |config| config.limits.max_value_bytes = MAX_VALUE_BYTES + 1
        ));
        assert!(is_rejected(|config| config
            .limits
            .max_body_bytes_in_flight = 1));
        assert!(is_rejected(|config| config.limits.idle_timeout_ms = 60_000));
    }

    #[test]
    fn idempotency_window_must_outlast_retries() {
        let mut config = config();
        config.limits.idempotency_window_ms = 100_000;
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains("at least 120000"), "{error}");
    }

    #[test]
    fn origin_has_no_path_or_wildcard() {
        for text in [
            "https://app.example.com",
            "http://localhost:5173",
            "http://[::1]:81",
        ] {
            assert!(is_origin(text), "{text}");
        }
        for text in [
            "*",
            "null",
            "example.com",
            "https://*.example.com",
            "https://a.com/",
            "https://a.com:443",
            "",
        ] {
            assert!(!is_origin(text), "{text}");
        }
    }
}
