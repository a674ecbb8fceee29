//! The JSON result file of a comparison. Records what was measured, when, and on which machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::host::HostInfo;
use crate::rounds::RunResult;
use crate::summary::Summary;

/// Default value size, in bytes.
pub(crate) const DEFAULT_VALUE_BYTES: usize = 128;

/// The parameters and results of a comparison.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ComparisonResults {
    /// UTC date, such as `2026-12-20`.
    pub(crate) date: String,
    /// The commit and Cargo profile of the measured binary.
    pub(crate) build: String,
    pub(crate) host: HostInfo,
    /// Number of Holdfast ranges.
    pub(crate) ranges: u32,
    /// Number of ranges of the baseline, if specified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline_ranges: Option<u32>,
    /// Value size in bytes, if it differs from [the default](DEFAULT_VALUE_BYTES).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_bytes: Option<usize>,
    /// Target rate of an open loop, in operations per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate: Option<f64>,
    pub(crate) summary: Summary,
    /// Raw data of every run, for further analysis.
    #[serde(skip_deserializing)]
    pub(crate) runs: Vec<RunResult>,
}

impl ComparisonResults {
    /// Writes the results to `file` as JSON.
    pub(crate) fn write(&self, file: &Path) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(self)?;
        text.push(b'\n');
        fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Reads a file written by [`ComparisonResults::write`], skipping the runs.
    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is not a result file from this version of `compare --json`",
                file.display()
            )
        })
    }
}

/// Returns the current git commit, with `-dirty` if the work tree is modified, or `unknown` outside
/// a repository.
pub(crate) fn current_commit() -> String {
    Command::new("git")
        .args(["describe", "--always", "--dirty", "--exclude=*"])
        .output()
        .ok()
        .filter(|output| output.status.success())
        .and_then(|output| String::from_utf8(output.stdout).ok())
        .map_or_else(|| "unknown".to_owned(), |commit| commit.trim().to_owned())
}
