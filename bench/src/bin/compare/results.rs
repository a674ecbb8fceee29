//! What a comparison leaves in a file: enough to say later what was measured, when, and on what.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::host::Host;
use crate::rounds::Run;
use crate::summary::Summary;

/// The length of values where nothing else is said.
pub(crate) const USUAL_VALUE_BYTES: usize = 128;

/// A comparison and what it found.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Results {
    /// The day, `2026-12-20`, in universal time.
    pub(crate) date: String,
    /// The commit and Cargo profile of the measured binary.
    pub(crate) build: String,
    pub(crate) host: Host,
    /// Ranges that Holdfast's keys were in.
    pub(crate) ranges: u32,
    /// Ranges that the baseline's keys were in, if that was told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline_ranges: Option<u32>,
    /// The length of the values, if it was not [the usual one](USUAL_VALUE_BYTES).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_bytes: Option<usize>,
    /// Operations a second that were due, in an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate: Option<f64>,
    pub(crate) summary: Summary,
    /// Every run, for whoever wants to reckon for themselves.
    #[serde(skip_deserializing)]
    pub(crate) runs: Vec<Run>,
}

impl Results {
    /// Writes them to a file.
    pub(crate) fn write(&self, file: &Path) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(self)?;
        text.push(b'\n');
        fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Reads what [`Results::write`] wrote, but for the runs.
    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is not what `compare --json` of this version writes",
                file.display()
            )
        })
    }
}

/// The commit that the sources here are at, with `-dirty` if they differ from it; `unknown` outside a repository.
pub(crate) fn commit_here() -> String {
    Command::new("git")
        .args(["describe", "--always", "--dirty", "--exclude=*"])
        .output()
        .ok()
        .filter(|output| output.status.success())
        .and_then(|output| String::from_utf8(output.stdout).ok())
        .map_or_else(|| "unknown".to_owned(), |commit| commit.trim().to_owned())
}
