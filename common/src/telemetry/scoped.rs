//! Gauges and counters whose series exist only while a guard is held.
//!
//! The recorder never removes a series, so it cannot take labels for things that come and go, such
//! as stores and ranges. These series are kept here instead, and appended to its output.

use std::collections::BTreeMap;
use std::fmt::Write;

use metrics::IntoF64;
use metrics_exporter_prometheus::formatting::sanitize_label_value;
use parking_lot::Mutex;

use super::declare::{Handle, SeriesKey};

/// The value of each guard, by series.
static SERIES: Mutex<BTreeMap<SeriesKey, Vec<f64>>> = Mutex::new(BTreeMap::new());

/// A series that is absent unless it is [exported](Self::export).
pub struct ScopedGauge(SeriesKey);

/// A [`ScopedGauge`] that is exposed as a counter. Its owner keeps the total, and exports each new
/// one before it drops the previous guard.
pub type ScopedCounter = ScopedGauge;

impl Handle for ScopedGauge {
    fn register(key: SeriesKey) -> Self {
        Self(key)
    }
}

impl ScopedGauge {
    /// Exports `value` until the guard is dropped. A series with several guards has the lowest of
    /// their values. Takes a lock and allocates.
    pub fn export(&self, value: impl IntoF64) -> GaugeGuard {
        let (key, value) = (self.0.clone(), value.into_f64());
        SERIES.lock().entry(key.clone()).or_default().push(value);
        GaugeGuard { key, value }
    }

    /// Returns the exported value, if there is one.
    pub fn value(&self) -> Option<f64> {
        SERIES.lock().get(&self.0)?.iter().copied().reduce(f64::min)
    }
}

/// An exported value of a [`ScopedGauge`].
#[derive(Debug)]
#[must_use = "dropping the guard removes the series"]
pub struct GaugeGuard {
    key: SeriesKey,
    value: f64,
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        let mut series = SERIES.lock();
        let Some(values) = series.get_mut(&self.key) else {
            return;
        };
        let is_own = |value: &f64| value.to_bits() == self.value.to_bits();
        if let Some(position) = values.iter().position(is_own) {
            values.swap_remove(position);
        }
        if values.is_empty() {
            series.remove(&self.key);
        }
    }
}

/// Renders the exported series in the Prometheus text format.
pub fn render() -> String {
    let mut text = String::new();
    let mut previous = "";
    for (key, values) in SERIES.lock().iter() {
        let SeriesKey { name, help, .. } = *key;
        if std::mem::replace(&mut previous, name) != name {
            let kind = name.strip_suffix("_total").map_or("gauge", |_| "counter");
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        }

        let labels = key.labels.iter();
        let labels =
            labels.map(|it| format!("{}=\"{}\"", it.key(), sanitize_label_value(it.value())));
        let value = values.iter().copied().fold(f64::NAN, f64::min);
        let _ = match Vec::from_iter(labels).join(",").as_str() {
            "" => writeln!(text, "{name} {value}"),
            labels => writeln!(text, "{name}{{{labels}}} {value}"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::declare::Dynamic;

    #[test]
    fn series_has_the_lowest_value_until_its_last_guard_is_dropped() {
        let key = SeriesKey::new("scoped_lag", "Lag.", &["peer"], Vec::new());
        let gauge = Dynamic::<ScopedGauge>::register(key).with("a\"b");
        let (low, high) = (gauge.export(1), gauge.export(2));
        assert!(render().contains(r#"scoped_lag{peer="a\"b"} 1"#));
        drop(low);
        assert!(render().contains(r#"scoped_lag{peer="a\"b"} 2"#));
        drop(high);
        assert!(!render().contains("scoped_lag"));
    }
}
