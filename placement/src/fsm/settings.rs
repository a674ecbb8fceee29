//! The live cluster settings: their replicated form, patching and validation. Performs no I/O.
//!
//! The log and the snapshot hold named values, so adding or removing a setting changes no format.
//! A binary keeps the names that it does not know, and ignores them.
//!
//! An upgrade must not change a cluster's behavior, and neither must a change of leader between two
//! releases. A cluster therefore stores all its defaults when it is created, and a later change to
//! a default affects only new clusters. A setting that a later release adds has no stored value, so
//! its default must keep the earlier behavior. A setting's type never changes under the same name.

use std::collections::BTreeMap;
use std::ops::Deref;

use holdfast_api::settings::{Schedulers, Settings};
use holdfast_common::proto::sequencer::MIN_RETENTION_SECONDS;
use holdfast_common::text::units::Unit;
use holdfast_common::types::ids::MemberId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::member_slot::MemberSlot;
use super::rules::parse_label;

/// The JSON text of each setting, by dotted name (`schedulers.hot`).
pub type SettingValues = BTreeMap<String, String>;

/// The stored values. Dereferences to the [`Settings`] that this binary derives from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SettingValues", into = "SettingValues")]
pub struct ReplicatedSettings {
    values: SettingValues,
    known: Settings,
}

impl ReplicatedSettings {
    /// Returns the values of `settings`, and the stored ones that this binary does not know.
    pub fn values_with(&self, settings: &Settings) -> SettingValues {
        let mut values = self.values.clone();
        flatten("", &json!(settings), &mut values);
        values
    }
}

impl From<SettingValues> for ReplicatedSettings {
    fn from(values: SettingValues) -> Self {
        let mut known = Settings::default();
        for (name, text) in &values {
            if let Ok(value) = serde_json::from_str(text) {
                known = with_setting(&known, name, &value).unwrap_or(known);
            }
        }
        Self { values, known }
    }
}

impl From<ReplicatedSettings> for SettingValues {
    fn from(settings: ReplicatedSettings) -> Self {
        settings.values
    }
}

impl Deref for ReplicatedSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.known
    }
}

/// Returns the settings with which the member `founder` creates a cluster, or adopts one whose
/// placement state is lost (see `fsm::adoption`). An adoption disables all schedulers, because the
/// cluster's own settings are lost too.
pub fn initial(founder: MemberId) -> SettingValues {
    let mut settings = Settings::default();
    // The founder of a new cluster has generation 0. Only an adoption uses a later one.
    if MemberSlot::generation(founder) > 0 {
        settings.schedulers = Schedulers::OFF;
    }
    ReplicatedSettings::default().values_with(&settings)
}

fn flatten(name: &str, value: &Value, values: &mut SettingValues) {
    if let Value::Object(table) = value {
        for (field, value) in table {
            flatten(
                format!("{name}.{field}").trim_start_matches('.'),
                value,
                values,
            );
        }
    } else {
        values.insert(name.to_owned(), value.to_string());
    }
}

/// Reason for rejecting a settings change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A setting is unknown or has the wrong type.
    #[error("{0}")]
    Malformed(String),
    /// A value is outside its allowed range.
    #[error("{0}")]
    OutOfRange(&'static str),
}

/// Returns the settings with a JSON merge patch (RFC 7396) applied. The patch may use dotted
/// names (`schedulers.hot`), and strings with units for sizes and durations (`"64MiB"`).
///
/// # Errors
/// Fails if the patch names an unknown setting or the result is invalid.
pub fn patched(current: &Settings, patch: &Value) -> Result<Settings, SettingsError> {
    let patch = patch
        .as_object()
        .ok_or_else(|| SettingsError::Malformed("expected a JSON object of settings".to_owned()))?;
    let mut settings = current.clone();
    for (name, value) in patch {
        settings = with_setting(&settings, name, value)
            .map_err(|error| SettingsError::Malformed(format!("{name}: {error}")))?;
    }
    validate(&settings)?;
    Ok(settings)
}

/// Returns the settings with one of them changed. Checks its type, but not its range.
fn with_setting(
    current: &Settings,
    name: &str,
    value: &Value,
) -> Result<Settings, Box<dyn std::error::Error>> {
    let value = match (Unit::of_setting(name), value) {
        (Some(unit), Value::String(text)) => unit.parse::<u64>(text)?.into(),
        _ => value.clone(),
    };
    let patch = match name.split_once('.') {
        Some((table, name)) => json!({table: {name: value}}),
        None => json!({name: value}),
    };
    let mut document = serde_json::to_value(current)?;
    merge_patch(&mut document, &patch);
    Ok(serde_json::from_value(document)?)
}

/// Checks that every setting is within its allowed range.
///
/// # Errors
/// Returns the first setting that is not.
fn validate(settings: &Settings) -> Result<(), SettingsError> {
    let check = |is_valid: bool, rule| {
        if !is_valid {
            return Err(SettingsError::OutOfRange(rule));
        }
        Ok(())
    };

    check(
        (1..=7).contains(&settings.replication_factor),
        "replication_factor must be 1 to 7",
    )?;
    check(
        (1 << 20..=1 << 40).contains(&settings.split_bytes),
        "split_bytes must be 1 MiB to 1 TiB",
    )?;
    check(
        settings.merge_after_ms <= MAX_DURATION_MS,
        "merge_after_ms must be at most 30 days",
    )?;

    check(
        (100..=60_000).contains(&settings.heartbeat_interval_ms),
        "heartbeat_interval_ms must be 100 to 60,000",
    )?;
    let covers_two_heartbeats =
        settings.store_suspect_after_ms / 2 >= settings.heartbeat_interval_ms;
    check(
        covers_two_heartbeats,
        "store_suspect_after_ms must be at least twice heartbeat_interval_ms",
    )?;
    let is_ordered = settings.store_down_after_ms > settings.store_suspect_after_ms;
    check(
        is_ordered,
        "store_down_after_ms must be greater than store_suspect_after_ms",
    )?;
    check(
        settings.store_down_after_ms <= MAX_STORE_DOWN_AFTER_MS,
        "store_down_after_ms must be at most 600,000; to wait longer before replacing replicas, \
         set store_replace_after_ms",
    )?;
    let is_ordered = settings.store_replace_after_ms >= settings.store_down_after_ms
        && settings.store_replace_after_ms <= MAX_DURATION_MS;
    check(
        is_ordered,
        "store_replace_after_ms must be at least store_down_after_ms and at most 30 days",
    )?;

    check(
        (1..=10_000).contains(&settings.max_operators),
        "max_operators must be 1 to 10,000",
    )?;
    check(
        (1..=1_000).contains(&settings.max_operators_per_store),
        "max_operators_per_store must be 1 to 1,000",
    )?;

    check(
        settings.split_load_after_ms <= 3_600_000,
        "split_load_after_ms must be at most an hour",
    )?;
    check(
        (64 << 10..=1 << 40).contains(&settings.move_bytes_per_second),
        "move_bytes_per_second must be 64 KiB to 1 TiB",
    )?;
    check(
        (MIN_RETENTION_SECONDS..=MAX_DURATION_MS / 1_000)
            .contains(&settings.history_retention_seconds),
        "history_retention_seconds must be 10 seconds to 30 days",
    )?;

    let is_label = |label: &String| parse_label(label).is_some();
    check(
        settings.leader_preference.len() <= MAX_PREFERENCES
            && settings.leader_preference.iter().all(is_label),
        "leader_preference must be at most 16 labels such as \"zone=a\"",
    )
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
    use std::ops::DerefMut;

    use holdfast_common::proto;
    use holdfast_common::proto::sequencer::DEFAULT_RETENTION_SECONDS;

    use super::*;

    /// Lets scheduling tests change a setting without a command.
    impl DerefMut for ReplicatedSettings {
        fn deref_mut(&mut self) -> &mut Settings {
            &mut self.known
        }
    }

    #[test]
    fn new_cluster_stores_its_defaults() {
        let values = initial(MemberId(1));
        assert_eq!(values["replication_factor"], "3");
        assert_eq!(values["schedulers.hot"], "true");
        assert_eq!(values["leader_preference"], "[]");
        assert_eq!(*ReplicatedSettings::from(values), Settings::default());
    }

    #[test]
    fn unknown_names_survive_a_snapshot_and_a_change() {
        let unknown = [("later", "[1]"), ("schedulers.later", "true"), ("x.y", "{")];
        let values = unknown.into_iter().chain([("max_operators", "7")]);
        let values: SettingValues = values.map(|(k, v)| (k.into(), v.into())).collect();
        let encoded = proto::encode(&ReplicatedSettings::from(values.clone()));
        assert_eq!(encoded, proto::encode(&values));

        let stored: ReplicatedSettings = proto::decode(&encoded).unwrap();
        let settings = patched(&stored, &json!({"schedulers.hot": false})).unwrap();
        assert_eq!(
            (settings.max_operators, settings.replication_factor),
            (7, 3)
        );
        let changed = stored.values_with(&settings);
        assert!(unknown.iter().all(|(name, text)| changed[*name] == *text));
        assert_eq!(*ReplicatedSettings::from(changed), settings);
    }

    #[test]
    fn defaults_are_valid() {
        let settings = Settings::default();
        assert_eq!(validate(&settings), Ok(()));
        assert_eq!(
            settings.history_retention_seconds,
            DEFAULT_RETENTION_SECONDS
        );
    }

    #[test]
    fn patch_changes_only_the_named_settings() {
        let patched = patched(
            &Settings::default(),
            &json!({"replication_factor": 5, "schedulers": {"repair": false}}),
        )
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
        let patch = |patch: Value| patched(&Settings::default(), &patch);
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
        let patch = |patch: Value| patched(&Settings::default(), &patch);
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
            Err(SettingsError::OutOfRange(_))
        ));
        assert!(matches!(
            patch(json!({"store_down_after_ms": 1})),
            Err(SettingsError::OutOfRange(_))
        ));
        assert!(patch(json!({"store_down_after_ms": 600_000})).is_ok());
        assert!(matches!(
            patch(json!({"store_down_after_ms": 600_001, "store_replace_after_ms": 900_000})),
            Err(SettingsError::OutOfRange(rule)) if rule.starts_with("store_down_after_ms")
        ));
        for label in [json!(["zone"]), json!(["=a"]), json!(["zone="])] {
            assert!(matches!(
                patch(json!({"leader_preference": label})),
                Err(SettingsError::OutOfRange(_))
            ));
        }
        assert!(patch(json!({"leader_preference": ["zone=a"]})).is_ok());
    }
}
