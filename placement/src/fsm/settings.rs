//! Live cluster settings: replicated, read with `GET /v1/config` and changed with
//! `PATCH /v1/config`. Performs no I/O.

use holdfast_common::proto::sequencer::{DEFAULT_RETENTION_SECONDS, MIN_RETENTION_SECONDS};
use holdfast_common::text::units::Unit;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::rules::parse_label;

/// Settings that can be changed while the cluster runs. Sizes are in bytes, and the name of a
/// duration gives its unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Number of voting replicas per range, 1 to 7. An even number tolerates no more failures than
    /// the odd number below it.
    pub replication_factor: u8,
    /// Size above which a range is split. At least 1 MiB.
    pub split_bytes: u64,
    /// Size below which a range is merged with a neighbor, provided that the result is below half
    /// of `split_bytes`. 0 disables merging.
    pub merge_bytes: u64,
    /// Maximum combined request rate, per second, at which two ranges are merged.
    pub merge_ops_per_second: u64,
    /// Minimum time for which the bounds of both ranges must be unchanged before they are merged.
    pub merge_after_ms: u64,
    /// Interval between store heartbeats, 100 ms to 60 s.
    pub heartbeat_interval_ms: u64,
    /// Time without a heartbeat after which a store is suspect and receives no new leaders.
    pub store_suspect_after_ms: u64,
    /// Time without a heartbeat after which a store is down and receives no leaders or replicas.
    pub store_down_after_ms: u64,
    /// Time that a store can be down before its replicas are replaced.
    pub store_replace_after_ms: u64,
    /// Maximum number of running operators.
    pub max_operators: u32,
    /// Maximum number of running operators that move data to or from one store.
    pub max_operators_per_store: u32,
    /// Operations per second above which a range is split. At least 10.
    pub split_operations_per_second: u64,
    /// Bytes read and written per second above which a range is split. At least 64 KiB.
    pub split_bytes_per_second: u64,
    /// Time for which a range must exceed a load threshold before it is split.
    pub split_load_after_ms: u64,
    /// Per-store rate limit for sending data of moving replicas, in bytes per second: 64 KiB to 1
    /// TiB.
    pub move_bytes_per_second: u64,
    /// Time for which past revisions stay available to reads and watches, 10 s to 30 days.
    pub history_retention_seconds: u64,
    /// Store labels such as `zone=a`, most preferred first. A range's leader is placed on a store
    /// with the first label that matches any of its voters.
    pub leader_preference: Vec<String>,
    /// Enables or disables each scheduler.
    pub schedulers: Schedulers,
}

/// On/off switch for each scheduler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedulers {
    /// Adds and removes replicas to maintain the replication factor, and enforces placement rules.
    pub repair: bool,
    /// Splits ranges that exceed `split_bytes`.
    pub split: bool,
    /// Merges adjacent small, cold ranges.
    pub merge: bool,
    /// Balances replicas across stores.
    pub balance: bool,
    /// Balances leaders across stores.
    pub balance_leaders: bool,
    /// Splits ranges under high load.
    pub split_by_load: bool,
    /// Balances load across stores by moving hot ranges.
    pub hot: bool,
}

impl Schedulers {
    /// All schedulers disabled.
    pub(crate) const OFF: Self = Self {
        repair: false,
        split: false,
        merge: false,
        balance: false,
        balance_leaders: false,
        split_by_load: false,
        hot: false,
    };
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            replication_factor: 3,
            split_bytes: 96 << 20,
            merge_bytes: 16 << 20,
            merge_ops_per_second: 2,
            merge_after_ms: 600_000,
            heartbeat_interval_ms: 1_000,
            store_suspect_after_ms: 5_000,
            store_down_after_ms: 30_000,
            store_replace_after_ms: 600_000,
            max_operators: 64,
            max_operators_per_store: 8,
            split_operations_per_second: 32_000,
            split_bytes_per_second: 64 << 20,
            split_load_after_ms: 10_000,
            move_bytes_per_second: 64 << 20,
            history_retention_seconds: DEFAULT_RETENTION_SECONDS,
            leader_preference: Vec::new(),
            schedulers: Schedulers {
                repair: true,
                split: true,
                merge: true,
                balance: true,
                balance_leaders: true,
                split_by_load: true,
                hot: true,
            },
        }
    }
}

/// Reason for rejecting a settings change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A setting is unknown or has the wrong type.
    #[error("{0}")]
    Malformed(String),
    /// A value is outside its allowed range.
    #[error("{name} must be {expected}")]
    OutOfRange {
        /// Name of the setting.
        name: &'static str,
        /// Description of the allowed values.
        expected: &'static str,
    },
}

impl Settings {
    /// Returns the settings with a JSON merge patch (RFC 7396) applied. The patch may use dotted
    /// names (`schedulers.hot`), and strings with units for sizes and durations (`"64MiB"`).
    ///
    /// # Errors
    /// Fails if the patch names an unknown setting or the result is invalid.
    pub fn patched(&self, patch: &Value) -> Result<Self, SettingsError> {
        let patch = patch.as_object().ok_or_else(|| {
            SettingsError::Malformed("expected a JSON object of settings".to_owned())
        })?;
        let mut settings = self.clone();
        for (name, value) in patch {
            settings = settings
                .with(name, value)
                .map_err(|error| SettingsError::Malformed(format!("{name}: {error}")))?;
        }
        settings.validate()?;
        // A stored value that already exceeds the limit stays valid, but cannot be raised.
        if settings.store_down_after_ms > MAX_STORE_DOWN_AFTER_MS.max(self.store_down_after_ms) {
            return Err(SettingsError::OutOfRange {
                name: "store_down_after_ms",
                expected: "at most 600,000; to wait longer before replacing replicas, set \
                           store_replace_after_ms",
            });
        }
        Ok(settings)
    }

    /// Returns the settings with one of them changed. Checks its type, but not its range.
    fn with(&self, name: &str, value: &Value) -> Result<Self, Box<dyn std::error::Error>> {
        let value = match (Unit::of_setting(name), value) {
            (Some(unit), Value::String(text)) => unit.parse::<u64>(text)?.into(),
            _ => value.clone(),
        };
        let patch = match name.split_once('.') {
            Some((table, name)) => json!({table: {name: value}}),
            None => json!({name: value}),
        };
        let mut document = serde_json::to_value(self)?;
        merge_patch(&mut document, &patch);
        Ok(serde_json::from_value(document)?)
    }

    /// Checks that every setting is within its allowed range.
    ///
    /// # Errors
    /// Returns the first setting that is not.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let check = |condition: bool, name, expected| {
            if condition {
                Ok(())
            } else {
                Err(SettingsError::OutOfRange { name, expected })
            }
        };
        check(
            (1..=7).contains(&self.replication_factor),
            "replication_factor",
            "1 to 7",
        )?;
        check(
            (1 << 20..=1 << 40).contains(&self.split_bytes),
            "split_bytes",
            "1 MiB to 1 TiB",
        )?;
        check(
            self.merge_after_ms <= MAX_DURATION_MS,
            "merge_after_ms",
            "at most 30 days",
        )?;
        check(
            (100..=60_000).contains(&self.heartbeat_interval_ms),
            "heartbeat_interval_ms",
            "100 to 60,000",
        )?;
        let covers_two_heartbeats = self.store_suspect_after_ms / 2 >= self.heartbeat_interval_ms;
        check(
            covers_two_heartbeats,
            "store_suspect_after_ms",
            "at least twice heartbeat_interval_ms",
        )?;
        let is_ordered = self.store_down_after_ms > self.store_suspect_after_ms;
        check(
            is_ordered,
            "store_down_after_ms",
            "greater than store_suspect_after_ms",
        )?;
        let is_ordered = self.store_replace_after_ms >= self.store_down_after_ms
            && self.store_replace_after_ms <= MAX_DURATION_MS;
        check(
            is_ordered,
            "store_replace_after_ms",
            "at least store_down_after_ms and at most 30 days",
        )?;
        check(
            (1..=10_000).contains(&self.max_operators),
            "max_operators",
            "1 to 10,000",
        )?;
        check(
            (1..=1_000).contains(&self.max_operators_per_store),
            "max_operators_per_store",
            "1 to 1,000",
        )?;
        check(
            (10..=1_000_000_000).contains(&self.split_operations_per_second),
            "split_operations_per_second",
            "10 to 1,000,000,000",
        )?;
        check(
            (64 << 10..=1 << 40).contains(&self.split_bytes_per_second),
            "split_bytes_per_second",
            "64 KiB to 1 TiB",
        )?;
        check(
            self.split_load_after_ms <= 3_600_000,
            "split_load_after_ms",
            "at most an hour",
        )?;
        check(
            (64 << 10..=1 << 40).contains(&self.move_bytes_per_second),
            "move_bytes_per_second",
            "64 KiB to 1 TiB",
        )?;
        check(
            (MIN_RETENTION_SECONDS..=MAX_DURATION_MS / 1_000)
                .contains(&self.history_retention_seconds),
            "history_retention_seconds",
            "10 seconds to 30 days",
        )?;
        let is_label = |label: &String| parse_label(label).is_some();
        check(
            self.leader_preference.len() <= MAX_PREFERENCES
                && self.leader_preference.iter().all(is_label),
            "leader_preference",
            "at most 16 labels such as \"zone=a\"",
        )
    }
}

/// Maximum number of labels in [`Settings::leader_preference`].
const MAX_PREFERENCES: usize = 16;

/// Maximum for duration settings: 30 days.
const MAX_DURATION_MS: u64 = 30 * 24 * 3_600_000;

/// Maximum for `store_down_after_ms`. A new leader may wait this long before it changes anything.
const MAX_STORE_DOWN_AFTER_MS: u64 = 600_000;

fn merge_patch(target: &mut Value, patch: &Value) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (name, value) in patch {
                merge_patch(target.entry(name.clone()).or_insert(Value::Null), value);
            }
        }
        (target, value) => *target = value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Settings::default().validate(), Ok(()));
    }

    #[test]
    fn patch_changes_only_the_named_settings() {
        let patched = Settings::default()
            .patched(&json!({"replication_factor": 5, "schedulers": {"repair": false}}))
            .unwrap();
        assert_eq!(patched.replication_factor, 5);
        assert_eq!(
            patched.schedulers,
            Schedulers {
                repair: false,
                ..Settings::default().schedulers
            }
        );
        assert_eq!(patched.split_bytes, Settings::default().split_bytes);
    }

    #[test]
    fn patch_accepts_dotted_names_and_units() {
        let patch = |patch: Value| Settings::default().patched(&patch);
        let mut expected = Settings::default();
        (expected.schedulers.hot, expected.schedulers.merge) = (false, false);
        (expected.split_bytes, expected.merge_after_ms) = (64 << 20, 10_000);
        let patched = patch(json!({
            "schedulers.hot": false,
            "schedulers.merge": false,
            "split_bytes": "64MiB",
            "merge_after_ms": "10s",
        }));
        assert_eq!(patched, Ok(expected));
        for name in ["split_bytes", "max_operators", "schedulers.hot.x", "."] {
            let error = patch(json!({name: "10s"})).unwrap_err().to_string();
            assert!(error.starts_with(name), "{error}");
        }
    }

    #[test]
    fn invalid_patches_are_rejected() {
        let patch = |patch: Value| Settings::default().patched(&patch);
        assert!(matches!(
            patch(json!({"replication_facto": 5})),
            Err(SettingsError::Malformed(_))
        ));
        assert!(matches!(
            patch(json!({"schedulers": {"nothing": true}})),
            Err(SettingsError::Malformed(_))
        ));
        assert!(matches!(
            patch(json!({"split_bytes": "many"})),
            Err(SettingsError::Malformed(_))
        ));
        assert!(matches!(
            patch(json!([1])),
            Err(SettingsError::Malformed(_))
        ));
        assert!(matches!(
            patch(json!({"replication_factor": 0})),
            Err(SettingsError::OutOfRange { .. })
        ));
        assert!(matches!(
            patch(json!({"store_down_after_ms": 1})),
            Err(SettingsError::OutOfRange { .. })
        ));
        assert!(patch(json!({"store_down_after_ms": 600_000})).is_ok());
        assert!(matches!(
            patch(json!({"store_down_after_ms": 600_001, "store_replace_after_ms": 900_000})),
            Err(SettingsError::OutOfRange {
                name: "store_down_after_ms",
                ..
            })
        ));
        for label in [json!(["zone"]), json!(["=a"]), json!(["zone="])] {
            assert!(matches!(
                patch(json!({"leader_preference": label})),
                Err(SettingsError::OutOfRange { .. })
            ));
        }
        assert!(patch(json!({"leader_preference": ["zone=a"]})).is_ok());
    }
}
