//! `holdfast status`: a summary of cluster health.

use holdfast_client::admin::cluster::{Cluster, HealthStatus};
use serde_json::{Value, json};

use super::print::{self, cells};
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Prints a cluster summary. Fails if health is critical.
pub(crate) async fn run(args: AdminArgs) -> CliResult {
    let cluster = args.api()?.cluster().await?;
    print::report(&args, &cluster, |cluster| {
        output::line(format!("cluster {}: {}", cluster.id, cluster.health))?;
        print::messages("  ", &cluster.reasons)?;
        output::print(args.output, cluster, &["FIELD", "VALUE"], rows)
    })?;
    check_health(cluster.health)
}

/// Reports critical health through the exit code, so that scripts need not parse the output.
fn check_health(health: HealthStatus) -> CliResult {
    if health == HealthStatus::Critical {
        return Err(CliError::silent(ExitKind::Critical));
    }
    Ok(())
}

/// Builds one row for each scalar field and count of the cluster.
fn rows(cluster: &Cluster) -> Vec<Vec<String>> {
    let replicas = cluster.sequencer.iter().flat_map(|range| &range.replicas);
    let stores = print::replicas(replicas.map(|replica| (replica.store_id, replica.role)));

    let mut rows = Vec::new();
    for (name, value) in print::fields(&json!(cluster)) {
        rows.push(match (name.as_str(), value) {
            // Already printed above the table.
            ("reasons" | "problems", _) => continue,
            ("sequencer.replicas", _) => cells!["sequencer.stores", stores],
            (_, Value::Array(items)) => cells![name, items.len()],
            _ => cells![name, print::value(value)],
        });
    }
    rows
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_critical_health_fails() {
        let exit = |health| check_health(health).map_err(|error| error.kind());
        assert_eq!(exit(HealthStatus::Critical), Err(ExitKind::Critical));
        for health in [HealthStatus::Ok, HealthStatus::Degraded] {
            assert_eq!(exit(health), Ok(()), "{health}");
        }
    }
}
