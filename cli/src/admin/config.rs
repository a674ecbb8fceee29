//! `holdfast config`: shows and changes live cluster settings.

use clap::Subcommand;
use serde_json::Value;

use super::print;
use crate::args::{AdminArgs, check_unique, parse_pair};
use crate::exit::CliResult;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show the live settings
    Show(AdminArgs),
    /// Change live settings
    Set {
        /// Settings to change, such as split_bytes=64MiB, merge_after_ms=10m or
        /// schedulers.hot=false; write lists as JSON
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = parse)]
        settings: Vec<(String, Value)>,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Runs a config command.
pub(crate) async fn run(command: ConfigCommand) -> CliResult {
    let (settings, admin) = match command {
        ConfigCommand::Show(admin) => (admin.api()?.config().await?, admin),
        ConfigCommand::Set { settings, admin } => {
            check_unique(&settings)?;
            let patch = Value::from_iter(settings);
            (admin.api()?.patch_config(&patch).await?, admin)
        }
    };
    output::print(admin.output, &settings, &["SETTING", "VALUE"], rows)
}

/// Lists the settings under the names that `config set` accepts.
fn rows(settings: &Value) -> Vec<Vec<String>> {
    let row = |(name, value)| vec![name, print::value(value)];
    print::fields(settings).into_iter().map(row).collect()
}

fn parse(setting: &str) -> Result<(String, Value), &'static str> {
    let (name, text) = parse_pair(setting)?;
    let value = match serde_json::from_str(&text) {
        Ok(json) => json,
        // This is the only setting that is a list. Accept it with commas too, as `rule set` does.
        Err(_) if name == "leader_preference" && !text.starts_with('[') => {
            text.split(',').collect()
        }
        Err(_) => Value::String(text),
    };
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn value_is_parsed_as_json_or_string() {
        assert_eq!(
            parse("replication_factor=5").unwrap(),
            ("replication_factor".into(), json!(5))
        );
        assert_eq!(parse("mode=fast").unwrap(), ("mode".into(), json!("fast")));
        let (_, labels) = parse("leader_preference=zone=a,zone=b").unwrap();
        assert_eq!(labels, json!(["zone=a", "zone=b"]));
        assert!(parse("nothing").is_err());
    }
}
