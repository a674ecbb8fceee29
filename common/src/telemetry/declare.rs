//! Metric declarations and their cached handles.
//!
//! [`declare_metrics!`](crate::declare_metrics) states each metric's help text, type, labels and
//! name in one place:
//!
//! ```text
//! declare_labels! {
//!     pub(crate) enum Op { Get, DeleteRange }
//! }
//!
//! declare_metrics! {
//!     pub(crate) struct ExampleMetrics {
//!         /// Completed operations.
//!         ops: Counter[op: Op] = "holdfast_ops_total",
//!
//!         /// Follower lag in log entries.
//!         lag: Gauge[peer: "the peer's ID"] = "holdfast_lag_entries",
//!     }
//! }
//!
//! let metrics = ExampleMetrics::register();
//! metrics.ops[Op::DeleteRange].increment(1);   // holdfast_ops_total{op="delete_range"} 1
//! metrics.lag.with("7").set(3);                // holdfast_lag_entries{peer="7"} 3
//! ```
//!
//! A label with a type is [`Fixed`], and a label with a description is [`Dynamic`].
//!
//! Metrics that several roles record are declared as `struct ExampleMetrics(role)`. Then `register`
//! takes the role, and adds it to every series as a label.
//!
//! Handles belong to the recorder that is installed when `register` runs, and do nothing if there
//! is none. Registering again returns handles to the same series and keeps their values.

use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use metrics::SharedString;
pub use metrics::{Counter, Gauge, Histogram};
use strum::{VariantArray, VariantNames};

pub use super::scoped::{ScopedCounter, ScopedGauge};
use crate::types::role::Role;

/// Declares a struct of metric handles, and a `DEFINITIONS` constant that describes them. A field's
/// doc comment is the metric's help text. See [`crate::telemetry::declare`] for an example.
#[macro_export]
macro_rules! declare_metrics {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $metrics:ident $(($role:ident))? {$(
            $(#[doc = $help:literal])+
            $field:ident: $kind:ident $([$($label:ident: $values:tt),+ $(,)?])? = $name:literal,
        )+}
    ) => {
        /// The name, type, labels and help text of each metric in this module.
        pub const DEFINITIONS: &[$crate::telemetry::catalogue::Metric] = {
            use $crate::telemetry::catalogue::{Label, Metric, MetricKind};
            const SKIP_ROLE: usize = stringify!($($role)?).is_empty() as usize;
            &[$(Metric {
                name: $name,
                kind: MetricKind::$kind,
                labels: [Label::ROLE, $($(Label {
                    name: stringify!($label),
                    values: $crate::declare_metrics!(@values $values),
                }),+)?].split_at(SKIP_ROLE).1,
                help: concat!($($help),+).trim_ascii_start(),
            }),+]
        };

        $(#[$attribute])*
        $visibility struct $metrics {$(
            $(#[doc = $help])+
            pub $field: $crate::declare_metrics!(@handle $kind $($($values)+)?),
        )+}

        impl $metrics {
            /// Describes the metrics to the installed recorder, and creates every series whose
            /// labels are all fixed.
            $visibility fn register($($role: $crate::types::role::Role)?) -> Self {
                use $crate::telemetry::declare::{Handle, SeriesKey};
                $crate::telemetry::catalogue::describe(DEFINITIONS);
                let labels = Vec::from([$($crate::telemetry::declare::role_label($role))?]);
                Self {$(
                    $field: Handle::register(SeriesKey::new(
                        $name,
                        concat!($($help),+).trim_ascii_start(),
                        &[$($(stringify!($label)),+)?],
                        labels.clone(),
                    )),
                )+}
            }
        }
    };

    (@values $description:literal) => {
        $crate::telemetry::catalogue::LabelValues::Dynamic($description)
    };
    (@values $label:ident) => {
        $crate::telemetry::catalogue::LabelValues::OneOf(
            <$label as $crate::telemetry::declare::LabelValue>::NAMES,
        )
    };

    // Each label wraps the handle type once, and the first label is the outermost.
    (@handle $kind:ident) => { $crate::telemetry::declare::$kind };
    (@handle $kind:ident $description:literal $($rest:tt)*) => {
        $crate::telemetry::declare::Dynamic<$crate::declare_metrics!(@handle $kind $($rest)*)>
    };
    (@handle $kind:ident $label:ident $($rest:tt)*) => {
        $crate::telemetry::declare::Fixed<$label, $crate::declare_metrics!(@handle $kind $($rest)*)>
    };
}

/// Declares enums whose variant names, in snake case, are the values of a label. The calling crate
/// must depend on `strum`.
#[macro_export]
macro_rules! declare_labels {
    ($($label:item)+) => {$(
        #[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray, strum::VariantNames)]
        #[strum(serialize_all = "snake_case")]
        $label
    )+};
}

/// One value of a label that has a fixed set of values.
pub trait LabelValue: Copy {
    /// The text of every value.
    const NAMES: &'static [&'static str];

    /// Returns the position of this value in [`Self::NAMES`].
    fn position(self) -> usize;

    /// Returns the text of this value.
    fn label(self) -> &'static str {
        Self::NAMES[self.position()]
    }
}

impl<E: Copy + PartialEq + VariantArray + VariantNames> LabelValue for E {
    const NAMES: &'static [&'static str] = <E as VariantNames>::VARIANTS;

    fn position(self) -> usize {
        let variants = <E as VariantArray>::VARIANTS.iter();
        variants.take_while(|variant| **variant != self).count()
    }
}

/// A metric's name and the values of its first labels. It identifies one series once every label
/// has a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesKey {
    pub(super) name: &'static str,
    pub(super) labels: Vec<metrics::Label>,
    pub(super) help: &'static str,
    /// The labels that have no value yet.
    unset: &'static [&'static str],
}

impl SeriesKey {
    /// Creates a key with `labels`, in which the labels named in `unset` have no value yet.
    pub fn new(
        name: &'static str,
        help: &'static str,
        unset: &'static [&'static str],
        labels: Vec<metrics::Label>,
    ) -> Self {
        Self {
            name,
            labels,
            help,
            unset,
        }
    }

    /// Returns a copy in which the next label has `value`.
    fn with(&self, value: SharedString) -> Self {
        let mut key = self.clone();
        key.labels.push(metrics::Label::new(self.unset[0], value));
        key.unset = &self.unset[1..];
        key
    }
}

/// Returns the `role` label.
pub fn role_label(role: Role) -> metrics::Label {
    metrics::Label::new("role", <&str>::from(role))
}

/// A handle to one series, or to all series that share the values of their first labels.
pub trait Handle {
    /// Gets the handle for `key` from the installed recorder.
    fn register(key: SeriesKey) -> Self;
}

impl Handle for Counter {
    fn register(key: SeriesKey) -> Self {
        metrics::counter!(key.name, key.labels)
    }
}

impl Handle for Gauge {
    fn register(key: SeriesKey) -> Self {
        metrics::gauge!(key.name, key.labels)
    }
}

impl Handle for Histogram {
    fn register(key: SeriesKey) -> Self {
        metrics::histogram!(key.name, key.labels)
    }
}

/// A cached handle for each value of the label `L`. Indexing takes no lock and does not allocate.
pub struct Fixed<L, H>(Box<[H]>, PhantomData<L>);

impl<L, H> Fixed<L, H> {
    /// Returns the handles in the order of [`LabelValue::NAMES`].
    pub fn iter(&self) -> impl Iterator<Item = &H> {
        self.0.iter()
    }
}

impl<L: LabelValue> Fixed<L, Gauge> {
    /// Sets each gauge to the number of times that its label value occurs in `values`.
    pub fn set_counts(&self, values: impl IntoIterator<Item = L>) {
        let mut counts = vec![0.0; L::NAMES.len()];
        for value in values {
            counts[value.position()] += 1.0;
        }
        for (gauge, count) in self.iter().zip(counts) {
            gauge.set(count);
        }
    }
}

impl<L: LabelValue, H: Handle> Handle for Fixed<L, H> {
    fn register(key: SeriesKey) -> Self {
        let keys = L::NAMES.iter().map(|&value| key.with(value.into()));
        Self(keys.map(H::register).collect(), PhantomData)
    }
}

impl<L: LabelValue, H> Index<L> for Fixed<L, H> {
    type Output = H;

    fn index(&self, value: L) -> &H {
        &self.0[value.position()]
    }
}

impl<L: LabelValue, H> IndexMut<L> for Fixed<L, H> {
    fn index_mut(&mut self, value: L) -> &mut H {
        &mut self.0[value.position()]
    }
}

/// The handles of a label whose values are known only at run time. Only a [`ScopedGauge`] is ever
/// removed, so for other types the caller must bound the number of values.
pub struct Dynamic<H>(SeriesKey, PhantomData<H>);

impl<H: Handle> Dynamic<H> {
    /// Returns the handle for `value`. This is a registry lookup, so hot paths keep the result.
    pub fn with(&self, value: impl Into<SharedString>) -> H {
        H::register(self.0.with(value.into()))
    }
}

impl<H> Handle for Dynamic<H> {
    fn register(key: SeriesKey) -> Self {
        Self(key, PhantomData)
    }
}

/// Public because the macro defines a public constant.
#[cfg(test)]
pub mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    declare_labels! {
        enum Op { Get, DeleteRange }
    }

    declare_metrics! {
        struct ExampleMetrics {
            /// Completed
            /// operations.
            ops: Counter[op: Op] = "ops_total",

            /// Queued operations.
            queued: Gauge[peer: "the peer's ID", type: Op] = "queued",
        }
    }

    /// Returns the sorted lines that are exposed after `record`, without the types.
    fn exposed(record: impl FnOnce(ExampleMetrics)) -> Vec<String> {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || record(ExampleMetrics::register()));
        let mut lines: Vec<_> = recorder
            .handle()
            .render()
            .lines()
            .map(String::from)
            .collect();
        lines.retain(|line| !line.is_empty() && !line.starts_with("# TYPE"));
        lines.sort();
        lines
    }

    #[test]
    fn only_fixed_series_exist_from_the_start() {
        assert_eq!(
            exposed(drop),
            [
                "# HELP ops_total Completed operations.",
                r#"ops_total{op="delete_range"} 0"#,
                r#"ops_total{op="get"} 0"#,
            ]
        );
    }

    #[test]
    fn second_registration_shares_the_series() {
        let lines = exposed(|first| {
            first.ops[Op::DeleteRange].increment(1);
            first.queued.with("7").set_counts([Op::DeleteRange]);
            let second = ExampleMetrics::register();
            second.ops[Op::DeleteRange].increment(2);
            second.queued.with("7").set_counts([Op::Get, Op::Get]);
        });
        assert_eq!(
            lines[2..],
            [
                r#"ops_total{op="delete_range"} 3"#,
                r#"ops_total{op="get"} 0"#,
                r#"queued{peer="7",type="delete_range"} 0"#,
                r#"queued{peer="7",type="get"} 2"#,
            ]
        );
    }
}
