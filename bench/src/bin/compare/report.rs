//! Summarizes the rounds as a Markdown table and a geometric mean.

use serde::Serialize;

use crate::rounds::Measurement;
use crate::workloads::Workload;

/// The title, number of decimals and value of a column.
type Column = (&'static str, usize, fn(&Measurement) -> f64);

const COLUMNS: [Column; 7] = [
    ("Ops/s", 0, |it| it.operations_per_second),
    ("p50 (ms)", 2, |it| it.p50_ms),
    ("p99 (ms)", 1, |it| it.p99_ms),
    ("Server CPU (µs)", 0, |it| it.server_cpu_us),
    ("Client CPU (µs)", 0, |it| it.client_cpu_us),
    ("Raft entries", 2, |it| it.raft_entries),
    ("Disk bytes", 0, |it| it.disk_bytes),
];

/// The measurements of one row.
#[derive(Serialize)]
pub(crate) struct RowResult {
    pub(crate) name: &'static str,
    #[serde(skip)]
    pub(crate) workload: Workload,
    pub(crate) clients: usize,
    /// The rounds of Holdfast, followed by those of the other system, if any.
    pub(crate) systems: Vec<Vec<Measurement>>,
}

impl RowResult {
    pub(crate) fn errors(&self) -> u64 {
        let rounds = self.systems.iter().flatten();
        rounds.flat_map(|round| round.errors.values()).sum()
    }

    /// Returns the spread of the rounds' ratios. Above 1, Holdfast is better. A row with an error,
    /// or with a round that completed nothing, has no ratio.
    fn ratio(&self) -> Option<[f64; 3]> {
        let ([holdfast, other], 0) = (&self.systems[..], self.errors()) else {
            return None;
        };
        let ratios = holdfast
            .iter()
            .zip(other)
            .map(|(a, b)| match self.workload {
                Workload::Watch => b.p50_ms / a.p50_ms,
                _ => a.operations_per_second / b.operations_per_second,
            });
        ratios.clone().all(f64::is_normal).then(|| spread(ratios))
    }
}

/// Renders the medians. A cell has one value for each system.
pub(crate) fn render(rows: &[RowResult]) -> String {
    let titles = COLUMNS.map(|(title, ..)| title).join(" | ");
    let mut text = format!("| Row | Clients | Ratio (min–max) | {titles} |\n");
    text += &format!("{}|\n", "|---".repeat(3 + COLUMNS.len()));
    for row in rows {
        let ratio = match (row.ratio(), row.errors()) {
            (Some([min, median, max]), _) => format!("{median:.2} ({min:.2}–{max:.2})"),
            (None, 0) => "–".to_owned(),
            (None, errors) => format!("{errors} errors"),
        };
        let cells = COLUMNS.map(|(_, decimals, value)| {
            let medians = row.systems.iter().map(|it| spread(it.iter().map(value))[1]);
            Vec::from_iter(medians.map(|median| format!("{median:.decimals$}"))).join(" / ")
        });
        let name = row.name;
        let clients = row.clients;
        let cells = cells.join(" | ");
        text += &format!("| {name} | {clients} | {ratio} | {cells} |\n");
    }

    // The mean covers only the rows in which both systems get the same requests.
    let scored = rows.iter().filter(|row| row.workload != Workload::HttpPut);
    let count = scored.clone().count();
    let sum: Option<f64> = scored.map(|row| Some(row.ratio()?[1].ln())).sum();
    if let (Some(sum), 1..) = (sum, count) {
        let mean = (sum / count as f64).exp();
        text += &format!("\nGeometric mean of {count} rows: {mean:.2}\n");
    }
    text
}

/// Returns the minimum, median and maximum of one or more values.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    let median = values[last / 2].midpoint(values[last.div_ceil(2)]);
    [values[0], median, values[last]]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(workload: Workload, systems: [&[f64]; 2]) -> RowResult {
        let round = |value: &f64| Measurement {
            operations_per_second: *value,
            p50_ms: *value,
            ..Measurement::default()
        };
        let systems = systems.map(|rounds| rounds.iter().map(round).collect());
        RowResult {
            name: "row",
            workload,
            clients: 1,
            systems: systems.into(),
        }
    }

    #[test]
    fn mean_scores_watches_by_latency_and_omits_http() {
        let text = render(&[
            row(Workload::Put, [&[30.0, 20.0], &[10.0, 20.0]]),
            row(Workload::Watch, [&[1.0], &[8.0]]),
            row(Workload::HttpPut, [&[100.0], &[1.0]]),
        ]);
        assert!(text.contains("| 2.00 (1.00–3.00) | 25 / 15 |"), "{text}");
        assert!(text.ends_with("mean of 2 rows: 4.00\n"), "{text}");
    }

    #[test]
    fn a_failed_or_empty_round_prevents_a_score() {
        let mut failed = row(Workload::Put, [&[9.0], &[1.0]]);
        failed.systems[0][0].errors.insert("lost".into(), 3);
        for broken in [failed, row(Workload::Watch, [&[0.0], &[1.0]])] {
            let text = render(&[broken, row(Workload::Put, [&[1.0], &[1.0]])]);
            assert!(!text.contains("mean"), "{text}");
        }
    }
}
