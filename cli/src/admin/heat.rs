//! `holdfast range heat`: lists the hottest ranges.

use holdfast_client::admin::range::{HotKey, Range};

use super::names::StoreNames;
use super::print::{self, cells, optional};
use crate::args::AdminArgs;
use crate::exit::CliResult;
use crate::output;

const HEADER: [&str; 10] = [
    "RANGE",
    "START",
    "END",
    "LEADER",
    "LOAD",
    "READS/S",
    "WRITES/S",
    "BYTES READ/S",
    "BYTES WRITTEN/S",
    "HOT KEY",
];

/// Prints the `top` ranges in descending order of load.
pub(super) async fn run(admin: &AdminArgs, top: usize) -> CliResult {
    let api = admin.api()?;
    let names = StoreNames::fetch(&api).await?;
    let mut ranges = api.ranges(false).await?;
    ranges.sort_by(|a, b| b.load.total_cmp(&a.load));
    ranges.truncate(top);
    print::table(admin, &ranges, &HEADER, |range| row(range, &names))
}

fn row(range: &Range, names: &StoreNames) -> Vec<String> {
    let (start, end) = print::bounds(&range.span);
    let hot_key = range.hot_key.as_ref().map(|HotKey { key, percent }| {
        let key = print::key(Some(&key.key), &key.key_base64);
        format!("{key} ({percent}%)")
    });
    cells![
        range.id,
        start,
        end,
        names.optional(range.leader_store),
        format!("{:.0}", range.load),
        format!("{:.0}", range.reads_per_second),
        format!("{:.0}", range.writes_per_second),
        output::bytes(range.read_bytes_per_second as u64),
        output::bytes(range.written_bytes_per_second as u64),
        optional(hot_key)
    ]
}
