//! Metrics that every process exports, whatever its role.

use std::sync::LazyLock;

use crate::{declare_labels, declare_metrics};

/// The handles. They record nothing if they are first used before the recorder is installed.
pub static METRICS: LazyLock<ProcessMetrics> = LazyLock::new(ProcessMetrics::register);

declare_metrics! {
    /// Build information, and access, TLS and logging metrics.
    pub struct ProcessMetrics {
        /// Wall-clock time of the process when scraped, in seconds since the Unix epoch. Subtract
        /// the sample's `timestamp()` to get the clock skew.
        wall_clock: Gauge = "holdfast_wall_clock_seconds",

        /// Build information. The value is always 1.
        build_info: Gauge[
            version: "the build version",
            commit: "the commit that was built, or `unknown`",
            role: "`server`, `placement`, `store` or `router`",
            name: "the name of the process",
        ] = "holdfast_build_info",

        /// 1 if the process was started with `--insecure`, so that its traffic can be read and
        /// forged; otherwise 0.
        insecure: Gauge = "holdfast_insecure",

        /// Access control decisions: rejected requests by reason, and changes allowed by placement
        /// members.
        access_decisions: Counter[decision: AccessDecision] = "holdfast_access_decisions_total",

        /// Attempts to reload changed TLS certificate files, by result. Each role of a server
        /// makes its own.
        tls_reloads: Counter[result: ReloadResult] = "holdfast_tls_reloads_total",

        /// Earliest expiry time of the process's certificates, their issuers and its client CA, in
        /// seconds since the Unix epoch; absent without a certificate.
        certificate_not_after: ScopedGauge = "holdfast_tls_certificate_not_after_seconds",

        /// Log lines dropped because standard error was not read fast enough.
        log_lines_dropped: Counter = "holdfast_log_lines_dropped_total",
    }
}

declare_labels! {
    /// The result of an access check.
    pub enum AccessDecision {
        /// The request was allowed.
        Allowed,
        /// The request had no credential.
        Missing,
        /// The `Authorization` header was not a bearer token.
        Malformed,
        /// The token was unknown or revoked.
        Unknown,
        /// The credential had expired.
        Expired,
        /// The client certificate had no permissions.
        NoGrant,
        /// The principal lacked permission for the operation.
        Forbidden,
    }

    /// The result of reloading TLS certificates.
    pub enum ReloadResult {
        /// The new certificates are in use.
        Ok,
        /// The old certificates remain in use.
        Failed,
    }
}
