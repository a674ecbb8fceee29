//! `holdfast status`: a summary of cluster health.

use serde_json::Value;

use super::{cell, replicas_cell};
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Prints a cluster summary. Fails if health is critical.
pub(crate) async fn run(args: AdminArgs) -> CliResult {
    let api = args.api()?;
    let cluster = api.get("/v1/cluster").await?;
    if args.output == OutputFormat::Json {
        output::json(&cluster)?;
    } else {
        output::line(format!(
            "cluster {}: {}",
            cell(&cluster["id"]),
            cell(&cluster["health"])
        ))?;
        for reason in cluster["reasons"].as_array().into_iter().flatten() {
            output::line(format!("  {}", cell(reason)))?;
        }
        output::print(args.output, &cluster, &["FIELD", "VALUE"], rows)?;
    }
    check_health(&cluster)
}

/// Reports critical health through the exit code, so that scripts need not parse the output.
fn check_health(cluster: &Value) -> CliResult {
    if cluster["health"] == "critical" {
        return Err(CliError::silent(ExitKind::Critical));
    }
    Ok(())
}

/// Builds one row for each scalar field and count of the cluster.
fn rows(cluster: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (name, value) in cluster.as_object().into_iter().flatten() {
        match value {
            // Already printed above the table.
            Value::Array(_) if name == "reasons" || name == "problems" => {}
            Value::Object(fields) => rows.extend(fields.iter().map(|(field, value)| match value {
                Value::Array(_) if field == "replicas" => {
                    vec![format!("{name}.stores"), replicas_cell(value)]
                }
                _ => vec![format!("{name}.{field}"), cell(value)],
            })),
            Value::Array(items) => rows.push(vec![name.clone(), items.len().to_string()]),
            value => rows.push(vec![name.clone(), cell(value)]),
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_critical_health_fails() {
        let exit =
            |health: &str| check_health(&json!({"health": health})).map_err(|error| error.kind());
        assert_eq!(exit("critical"), Err(ExitKind::Critical));
        for health in ["ok", "degraded"] {
            assert_eq!(exit(health), Ok(()), "{health}");
        }
    }
}
