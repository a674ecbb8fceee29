//! `holdfast range heat`: lists the hottest ranges.

use holdfast_client::admin::range::{HotKey, Range};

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
    let mut ranges = admin.api()?.ranges(false).await?;
    ranges.sort_by(|a, b| b.load.total_cmp(&a.load));
    ranges.truncate(top);
    print::table(admin, &ranges, &HEADER, row)
}

fn row(range: &Range) -> Vec<String> {
    let (start, end) = print::bounds(&range.span);
    let hot_key = range.hot_key.as_ref().map(|HotKey { key, percent }| {
        let key = print::key(Some(&key.key), &key.key_base64);
        format!("{key} ({percent}%)")
    });
    cells![
        range.id,
        start,
        end,
        optional(range.leader_store),
        format!("{:.0}", range.load),
        format!("{:.0}", range.reads_per_second),
        format!("{:.0}", range.writes_per_second),
        output::bytes(range.read_bytes_per_second as u64),
        output::bytes(range.written_bytes_per_second as u64),
        optional(hot_key)
    ]
}
