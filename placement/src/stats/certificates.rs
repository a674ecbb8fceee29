//! Warnings about certificates that expire soon. Performs no I/O.

use std::collections::BTreeMap;

use holdfast_common::text::rfc3339;

use super::sample::Source;

/// Time before the expiry at which a warning appears: 14 days, as in `HoldfastCertificateExpiring`.
const WARNING_MS: u64 = 14 * 86_400_000;

/// The earliest expiry time of each process's certificates, in Unix milliseconds.
#[derive(Debug, Default)]
pub(crate) struct CertificateExpiries(BTreeMap<Source, u64>);

impl CertificateExpiries {
    /// Records a report. The entry stays when its process stops reporting, because an expired
    /// certificate may be the reason why it has stopped.
    pub(crate) fn record(&mut self, source: Source, expiry_ms: Option<u64>) {
        match expiry_ms {
            Some(expiry_ms) => self.0.insert(source, expiry_ms),
            None => self.0.remove(&source),
        };
    }

    /// Forgets the processes that have left the cluster.
    pub(crate) fn retain(&mut self, is_present: impl Fn(&Source) -> bool) {
        self.0.retain(|source, _| is_present(source));
    }

    /// Returns a warning for each process whose certificates expire soon, earliest first.
    pub(crate) fn warnings(&self, now_ms: u64) -> Vec<String> {
        let mut expiring = Vec::from_iter(&self.0);
        expiring.retain(|(_, expiry_ms)| expiry_ms.saturating_sub(now_ms) < WARNING_MS);
        expiring.sort_by_key(|(_, expiry_ms)| **expiry_ms);

        let describe = |(target, &expiry_ms): (&Source, &u64)| {
            let process = match target {
                Source::Router(address) => format!("router {address}"),
                Source::Store(name, _) => format!("store {name}"),
                Source::Placement(name) => format!("placement member {name}"),
                Source::Server(name, _) => format!("server {name}"),
            };
            let verb = if expiry_ms < now_ms {
                "expired"
            } else {
                "expires"
            };
            let time = rfc3339::format_ms(expiry_ms);
            format!("a certificate or CA of {process} {verb} at {time}: renew it")
        };
        expiring.into_iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn warning_lasts_until_the_process_is_renewed_or_removed() {
        let [a, b] = ["a", "b"].map(|name| Source::Placement(name.to_owned()));
        let mut expiries = CertificateExpiries::default();
        expiries.record(a.clone(), Some(21 * DAY_MS));
        expiries.record(b, Some(20 * DAY_MS));
        assert_eq!(expiries.warnings(6 * DAY_MS), [""; 0]);
        assert_eq!(expiries.warnings(7 * DAY_MS).len(), 1);
        let warnings = expiries.warnings(8 * DAY_MS);
        assert!(warnings[0].contains("member b expires at 1970-01-21"));
        assert!(warnings[1].contains("member a expires at 1970-01-22"));

        // `a` has a new certificate, and `b` no longer responds.
        expiries.record(a.clone(), Some(400 * DAY_MS));
        let warnings = expiries.warnings(30 * DAY_MS);
        assert!(matches!(&warnings[..], [it] if it.contains("member b expired")));

        expiries.retain(|source| *source == a);
        assert_eq!(expiries.warnings(30 * DAY_MS), [""; 0]);
    }
}
