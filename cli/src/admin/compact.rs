//! `holdfast store compact`: frees the disk space of a store's deleted and overwritten data.

use std::time::Duration;

use holdfast_common::env::clock;
use indicatif::ProgressBar;
use reqwest::Method;
use serde_json::{Value, json};

use super::{cell, wait};
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(args: &ChangeArgs, id: u64) -> CliResult {
    let (api, path) = (args.admin.api()?, format!("/v1/stores/{id}/compact"));
    let mut status = api.send_json(Method::POST, &path, &json!({})).await?;
    let progress = ProgressBar::new_spinner().with_message(format!("compacting store {id}"));
    while !args.no_wait && matches!(status["state"].as_str(), Some("queued" | "running")) {
        progress.tick();
        clock::sleep(POLL_INTERVAL).await;
        status = wait::get_with_retry(&api, &path).await?;
    }
    progress.finish_and_clear();
    let size = |bytes: &Value| bytes.as_u64().map(output::bytes).unwrap_or_default();
    let header = ["STORE", "STATE", "SIZE", "DEAD"];
    output::print(args.admin.output, &status, &header, |status| {
        vec![vec![
            id.to_string(),
            cell(&status["state"]),
            size(&status["sst_bytes"]),
            size(&status["dead_bytes"]),
        ]]
    })?;
    match status["state"].as_str() {
        Some("failed") => Err(CliError::new(
            ExitKind::Other,
            format!(
                "store {id} has no space for a copy of its live data, or has a compaction backlog: \
                 grow its disk, or retry under a lighter write load"
            ),
        )),
        Some("idle") => Err(CliError::new(
            ExitKind::OutcomeUnknown,
            format!("store {id} restarted during the compaction: run the command again"),
        )),
        _ => Ok(()),
    }
}
