//! `holdfast store compact`: removes a store's deleted and overwritten data from its files.

use std::time::Duration;

use holdfast_client::admin::store::CompactionState::{Failed, Idle, Queued, Running};
use holdfast_common::env::clock;
use indicatif::ProgressBar;
use serde_json::json;

use super::names::StoreNames;
use super::print::cells;
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(args: &ChangeArgs, store: &str) -> CliResult {
    let api = args.admin.api()?;
    let names = StoreNames::fetch(&api).await?;
    let id = names.id(store)?;
    let name = names.name(id);

    let mut status = api.compact(id).await?;
    let progress = ProgressBar::new_spinner();
    while !args.no_wait && matches!(status.state, Queued | Running) {
        let [size, dead] = [status.sst_bytes, status.dead_bytes].map(output::bytes);
        progress.set_message(format!(
            "compacting store {name}: {dead} of {size} left to free"
        ));
        progress.tick();
        clock::sleep(POLL_INTERVAL).await;
        status = api.polling().compaction(id).await?;
    }
    progress.finish_and_clear();

    let [size, dead] = [status.sst_bytes, status.dead_bytes].map(output::bytes);
    let header = ["STORE", "STATE", "SIZE", "DEAD"];
    let rows = vec![cells![name, status.state, size, dead]];
    output::print(args.admin.output, &json!(status), &header, |_| rows)?;

    match status.state {
        Failed => Err(CliError::new(
            ExitKind::Other,
            format!(
                "store {name} could not rewrite all files, so deleted values may remain: check \
                 that health is ok and the store has free disk space, wait for any replica moves, \
                 backups and exports to end, and run the command again"
            ),
        )),
        Idle => Err(CliError::new(
            ExitKind::OutcomeUnknown,
            format!("store {name} restarted during the compaction: run the command again"),
        )),
        _ => Ok(()),
    }
}
