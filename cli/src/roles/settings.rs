//! Layered configuration: the file is overridden by the environment, which is overridden by flags.
//! Performs no I/O except for reading the file.
//!
//! Each layer is a table of settings by name. The role's config type rejects unknown names and
//! wrong types, so the schema is defined in only one place.

use std::ffi::OsString;
use std::path::Path;

use holdfast_common::text::units::Unit;
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::args::check_unique;
use crate::exit::{CliError, CliResult};

/// List settings, which are comma-separated in environment variables and flags.
const LIST_SETTINGS: [&str; 5] = [
    "placement",
    "members",
    "join",
    "initial_cluster",
    "cors_origins",
];

/// String settings, which are never parsed as numbers.
const STRING_SETTINGS: [&str; 2] = ["adopt", "name"];

/// Merges the layers for `role`. A flag that is `None`, false or an empty list was not given, and
/// overrides nothing.
pub(super) fn merge_layers(
    role: &str,
    file: Option<&Path>,
    environment: impl Iterator<Item = (OsString, OsString)>,
    flags: &impl Serialize,
) -> CliResult<Table> {
    let mut settings = match file {
        Some(file) => read(file)?,
        None => Table::new(),
    };
    settings.extend(from_environment(role, environment)?);
    let mut flags = Table::try_from(flags).map_err(anyhow::Error::from)?;
    flags.retain(|_, value| ![Value::Boolean(false), Value::Array(Vec::new())].contains(value));
    settings.extend(flags);

    // The deserializer's error would quote the value, which is a secret.
    if let Some(Value::String(_)) = settings.get("otlp_headers") {
        return Err(CliError::usage(
            "invalid configuration: otlp_headers: expected a table",
        ));
    }
    // An unset shell variable must not turn a joining server into one that founds a cluster.
    for name in ["join", "initial_cluster"] {
        if settings.get(name) == Some(&Value::Array(Vec::new())) {
            let message =
                format!("invalid configuration: {name} is empty: list servers, or omit it");
            return Err(CliError::usage(message));
        }
    }
    convert_units(&mut settings)?;
    check_rpc_addresses(role, &settings)?;
    Ok(settings)
}

/// Replaces sizes and durations that have a unit with plain numbers.
fn convert_units(settings: &mut Table) -> CliResult {
    for (name, value) in settings {
        match (&mut *value, Unit::of_setting(name)) {
            // Label and header names are user-defined, so a suffix such as `_ms` implies no unit.
            (Value::Table(table), _) if name != "labels" && name != "otlp_headers" => {
                convert_units(table)?
            }
            (Value::String(text), Some(unit)) => {
                *value = Value::Integer(unit.parse(text).map_err(|error| {
                    CliError::usage(format!("invalid configuration: {name} = {text:?}: {error}"))
                })?);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks the syntax of RPC addresses. They are resolved only when a process connects, and it would
/// retry a malformed one forever.
fn check_rpc_addresses(role: &str, settings: &Table) -> CliResult {
    let placement = settings.get("placement").and_then(Value::as_array);
    let needs_port = matches!(role, "placement" | "store");
    let advertise = settings.get("advertise").filter(|_| needs_port);
    let addresses = placement.into_iter().flatten().chain(advertise);
    for address in addresses.filter_map(Value::as_str) {
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        if host.is_empty() || host.contains('/') || port.parse::<u16>().is_err() {
            return Err(CliError::usage(format!(
                "invalid configuration: {address:?} is not an RPC address: expected HOST:PORT"
            )));
        }
    }
    Ok(())
}

/// Deserializes a role's configuration from the merged settings. An unknown setting is a usage
/// error.
pub(super) fn parse<T: DeserializeOwned>(settings: Table) -> CliResult<T> {
    settings.try_into().map_err(|error: toml::de::Error| {
        // The second line of the error names the setting.
        let error = error.to_string().trim_end().replace('\n', " ");
        CliError::usage(format!("invalid configuration: {error}"))
    })
}

/// Removes one setting and deserializes it, if it is present.
pub(super) fn take<T: DeserializeOwned>(settings: &mut Table, name: &str) -> CliResult<Option<T>> {
    let Some(value) = settings.remove(name) else {
        return Ok(None);
    };
    value.try_into().map(Some).map_err(|error| {
        CliError::usage(format!(
            "invalid configuration: {name}: {}",
            error.message()
        ))
    })
}

fn read(file: &Path) -> CliResult<Table> {
    let text = std::fs::read_to_string(file).map_err(|error| CliError::file(file, error))?;
    let table = text.parse::<Table>().map_err(|error| {
        // The full error quotes the line, which may contain a secret.
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| *byte == b'\n').count();
        CliError::file(file, format!("line {line}: {}", error.message()))
    })?;
    // Accept the hyphenated spelling that flags use.
    let pairs = table
        .into_iter()
        .map(|(name, value)| (name.replace('-', "_"), value));
    unique_table(pairs.collect())
}

fn unique_table(pairs: Vec<(String, Value)>) -> CliResult<Table> {
    check_unique(&pairs)?;
    Ok(Table::from_iter(pairs))
}

fn from_environment(
    role: &str,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> CliResult<Table> {
    let prefix = format!("HOLDFAST_{}_", role.to_uppercase());
    let mut settings = Table::new();
    for (name, value) in environment {
        let Some(setting) = name.to_str().and_then(|name| name.strip_prefix(&prefix)) else {
            continue;
        };
        let text = value
            .to_str()
            .ok_or_else(|| CliError::usage(format!("{prefix}{setting} is not valid UTF-8")))?;
        let setting = setting.to_lowercase();
        let value = parse_env_value(&setting, text)?;
        settings.insert(setting, value);
    }
    Ok(settings)
}

/// Converts an environment variable to a typed value. A table is written as comma-separated
/// `name=value` pairs.
fn parse_env_value(setting: &str, text: &str) -> CliResult<Value> {
    let parts = || {
        text.split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
    };
    if STRING_SETTINGS.contains(&setting) {
        return Ok(Value::String(text.to_owned()));
    }
    if LIST_SETTINGS.contains(&setting) {
        return Ok(parts().collect::<Vec<_>>().into());
    }

    let table = |read: fn(&str) -> Value| {
        let pairs = parts().map(|part| match part.split_once('=') {
            Some((name, text)) => Ok((name.trim().to_owned(), read(text.trim()))),
            None => Err(CliError::usage(format!(
                "invalid configuration: {setting}: expected NAME=VALUE pairs, separated by commas"
            ))),
        });
        unique_table(pairs.collect::<CliResult<_>>()?).map(Value::Table)
    };
    match setting {
        "labels" | "otlp_headers" => table(|text| Value::String(text.to_owned())),
        "limits" => table(parse_scalar),
        _ => Ok(parse_scalar(text)),
    }
}

/// Parses a number or a boolean, falling back to a string.
fn parse_scalar(text: &str) -> Value {
    let parsed = format!("value = {text}")
        .parse::<Table>()
        .ok()
        .and_then(|mut table| table.remove("value"));
    match parsed {
        Some(value @ (Value::Integer(_) | Value::Boolean(_) | Value::Float(_))) => value,
        _ => Value::String(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct TestConfig {
        name: String,
        placement: Vec<String>,
        max_pending_requests: u64,
    }

    #[derive(Serialize)]
    struct TestFlags {
        #[serde(skip_serializing_if = "Option::is_none")]
        name: Option<&'static str>,
    }

    fn merge(
        file: &str,
        environment: &[(&str, &str)],
        name: Option<&'static str>,
    ) -> CliResult<TestConfig> {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, file).unwrap();
        let environment = environment
            .iter()
            .map(|(name, value)| (OsString::from(name), OsString::from(value)));
        parse(merge_layers(
            "store",
            Some(path.path()),
            environment,
            &TestFlags { name },
        )?)
    }

    #[test]
    fn absent_flags_override_nothing() {
        let environment = [("HOLDFAST_SERVER_AUTH".into(), "true".into())].into_iter();
        let flags: Table = "auth = false\njoin = []".parse().unwrap();
        let merged = merge_layers("server", None, environment, &flags).ok();
        assert_eq!(merged, "auth = true".parse().ok());
    }

    #[test]
    fn flags_override_environment_overrides_file() {
        let file = "name = 'file'\nmax-pending-requests = 5\nplacement = ['a:1']";
        let environment = [
            ("HOLDFAST_STORE_NAME", "environment"),
            ("HOLDFAST_STORE_PLACEMENT", "b:1, c:1"),
            ("HOLDFAST_OTHER", "x"),
        ];
        let placement = vec!["b:1".to_owned(), "c:1".to_owned()];
        let merged = merge(file, &environment, Some("flag")).unwrap();
        assert_eq!(
            merged,
            TestConfig {
                name: "flag".into(),
                placement,
                max_pending_requests: 5
            }
        );
        assert_eq!(merge(file, &environment, None).unwrap().name, "environment");
        let number = [("HOLDFAST_STORE_NAME", "7")];
        assert_eq!(merge(file, &number, None).unwrap().name, "7");
        assert_eq!(
            merge(file, &[("HOLDFAST_STORE_MAX_PENDING_REQUESTS", "7")], None)
                .unwrap()
                .max_pending_requests,
            7
        );
    }

    #[test]
    fn env_limits_are_numbers_and_labels_are_strings() {
        let limits = toml::toml! {
            max_scans = 8
            access_stale_ms = 0
        };
        assert_eq!(
            parse_env_value("limits", "max_scans=8, access_stale_ms=0").unwrap(),
            limits.into()
        );
        assert_eq!(
            parse_env_value("labels", "rack=7").unwrap(),
            toml::toml! { rack = "7" }.into()
        );
    }

    #[test]
    fn unknown_setting_is_rejected_in_any_layer() {
        let file = "name = 'a'\nmax_pending_requests = 5\nplacement = []";
        assert!(
            merge(&format!("{file}\nnmae = 'b'"), &[], None)
                .unwrap_err()
                .to_string()
                .contains("nmae")
        );
        assert!(
            merge(file, &[("HOLDFAST_STORE_MAX_PENDING_REQEUSTS", "7")], None)
                .unwrap_err()
                .to_string()
                .contains("max_pending_reqeusts")
        );
        assert!(merge("name = ", &[], None).is_err());
    }

    #[test]
    fn units_are_converted_in_the_file_and_the_environment() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "memory-bytes = '1KiB'\nlabels.ping_ms = '1s'").unwrap();
        let environment = [
            ("HOLDFAST_ROUTER_GRACE_MS", "2s"),
            ("HOLDFAST_ROUTER_OTLP_HEADERS", "key_bytes=SECRET"),
            (
                "HOLDFAST_ROUTER_LIMITS",
                "max_value_bytes=2KiB,access_stale_ms=1m",
            ),
        ];
        let environment = environment
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()));
        let merged = merge_layers("router", Some(file.path()), environment, &Table::new());
        let expected = toml::toml! {
            memory_bytes = 1024
            grace_ms = 2000
            labels = { ping_ms = "1s" }
            otlp_headers = { key_bytes = "SECRET" }
            limits = { max_value_bytes = 2048, access_stale_ms = 60000 }
        };
        assert_eq!(merged.unwrap(), expected);
    }

    #[test]
    fn errors_do_not_quote_collector_headers() {
        for result in [
            merge("", &[("HOLDFAST_STORE_OTLP_HEADERS", "key: SECRET")], None),
            merge("otlp_headers = 'key=SECRET'", &[], None),
            merge("otlp_headers = { key = SECRET }", &[], None),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(!error.contains("SECRET"), "{error}");
            assert!(!error.contains("unknown field"), "{error}");
        }
    }

    #[test]
    fn malformed_values_are_explained() {
        for (name, value, expected) in [
            ("MEMORY_BYTES", "10s", "expected a size"),
            ("MAX_PENDING_REQUESTS", "many", "max_pending_requests"),
            ("LABELS", "zone", "NAME=VALUE"),
            ("LABELS", "zone=a,zone=b", "more than once"),
            ("PLACEMENT", "http://a:7410", "HOST:PORT"),
            ("ADVERTISE", ":7460", "HOST:PORT"),
        ] {
            let error = merge("", &[(&format!("HOLDFAST_STORE_{name}"), value)], None).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
