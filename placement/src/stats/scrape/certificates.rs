//! Warnings about certificates that expire soon. Performs no I/O.

use std::collections::BTreeMap;

use holdfast_common::text::rfc3339;

use super::sample::{ScrapeTarget, ScrapedMetrics};

/// Time before the expiry at which a warning appears: 14 days, as in `HoldfastCertificateExpiring`.
const WARNING_MS: u64 = 14 * 86_400_000;

/// The earliest expiry time of each process's certificates, in Unix milliseconds.
#[derive(Debug, Default)]
pub(crate) struct CertificateExpiries(BTreeMap<ScrapeTarget, u64>);

impl CertificateExpiries {
    /// Records a scrape of `targets`. A process that did not respond keeps its time, because an
    /// expired certificate makes the scrape fail.
    pub(crate) fn update(
        &mut self,
        targets: impl IntoIterator<Item = ScrapeTarget>,
        scrape: &BTreeMap<ScrapeTarget, ScrapedMetrics>,
    ) {
        let expiries = targets.into_iter().filter_map(|target| {
            let scraped = scrape.get(&target).map(|it| it.certificate_expiry_ms);
            let expiry_ms = scraped.unwrap_or_else(|| self.0.get(&target).copied())?;
            Some((target, expiry_ms))
        });
        self.0 = expiries.collect();
    }

    /// Returns a warning for each process whose certificates expire soon, earliest first.
    pub(crate) fn warnings(&self, now_ms: u64) -> Vec<String> {
        let mut expiring = Vec::from_iter(&self.0);
        expiring.retain(|(_, expiry_ms)| expiry_ms.saturating_sub(now_ms) < WARNING_MS);
        expiring.sort_by_key(|(_, expiry_ms)| **expiry_ms);

        let describe = |(target, &expiry_ms): (&ScrapeTarget, &u64)| {
            let process = match target {
                ScrapeTarget::Router(address) => format!("router {address}"),
                ScrapeTarget::Store(name, _) => format!("store {name}"),
                ScrapeTarget::Placement(name) => format!("placement member {name}"),
                ScrapeTarget::Server(name, _) => format!("server {name}"),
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
        let [a, b] = ["a", "b"].map(|name| ScrapeTarget::Placement(name.to_owned()));
        let expiring = |target: &ScrapeTarget, day: u64| {
            let seconds = day * 86_400;
            let text = format!("holdfast_tls_certificate_not_after_seconds {seconds}");
            (target.clone(), ScrapedMetrics::parse(&text))
        };
        let both = || [a.clone(), b.clone()];
        let mut expiries = CertificateExpiries::default();
        expiries.update(both(), &[expiring(&a, 21), expiring(&b, 20)].into());
        assert_eq!(expiries.warnings(6 * DAY_MS), [""; 0]);
        assert_eq!(expiries.warnings(7 * DAY_MS).len(), 1);
        let warnings = expiries.warnings(8 * DAY_MS);
        assert!(warnings[0].contains("member b expires at 1970-01-21"));
        assert!(warnings[1].contains("member a expires at 1970-01-22"));

        // `a` has a new certificate, and `b` no longer responds.
        expiries.update(both(), &[expiring(&a, 400)].into());
        let warnings = expiries.warnings(30 * DAY_MS);
        assert!(matches!(&warnings[..], [it] if it.contains("member b expired")));

        expiries.update([a.clone()], &BTreeMap::new());
        assert_eq!(expiries.warnings(30 * DAY_MS), [""; 0]);
    }
}
