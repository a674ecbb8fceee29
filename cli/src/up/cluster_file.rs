//! `cluster.json`: the list of members and their state, published for external tools.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::plan::MemberRole;

/// Name of the file in the data directory.
pub(super) const FILE_NAME: &str = "cluster.json";

/// State of a member's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ProcessState {
    /// The process is running.
    Running,
    /// The launcher stopped the process on request.
    Stopped,
    /// The process exited by itself or was killed.
    Exited,
}

/// One member in `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberEntry {
    pub(super) role: MemberRole,
    pub(super) name: String,
    /// Ordinal within its role, which determines its ports.
    pub(super) number: u16,
    /// For a store, its store ID once it has registered. For other roles, the same as `number`.
    pub(super) id: Option<u64>,
    /// Process ID, while the member is running.
    pub(super) pid: Option<u32>,
    pub(super) http: String,
    pub(super) rpc: Option<String>,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) state: ProcessState,
}

/// Contents of `cluster.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClusterFile {
    pub(super) members: Vec<MemberEntry>,
    /// Numbers of removed stores. The next start does not create new stores with these numbers.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) removed_stores: BTreeSet<u16>,
}

impl ClusterFile {
    /// Reads the file that an earlier run left in `dir`, or returns `None` if there is none.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(FILE_NAME);
        let context = || path.display().to_string();
        match fs::read(&path) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text).with_context(context)?)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(context),
        }
    }

    /// Replaces the file atomically, so readers see either the old or the new version.
    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let partial = dir.join(format!(".{FILE_NAME}.partial"));
        let mut file = fs::File::create(&partial)?;
        serde_json::to_writer_pretty(&mut file, self)?;
        file.write_all(b"\n")?;
        fs::rename(partial, dir.join(FILE_NAME))?;
        Ok(())
    }

    fn with_role(&self, role: MemberRole) -> impl Iterator<Item = &MemberEntry> {
        self.members.iter().filter(move |it| it.role == role)
    }

    /// Returns the number and name of each store.
    pub(super) fn stores(&self) -> Vec<(u16, String)> {
        self.with_role(MemberRole::Store)
            .map(|member| (member.number, member.name.clone()))
            .collect()
    }

    /// Returns true if the cluster ran with `--tls`.
    pub(super) fn uses_tls(&self) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.http.starts_with("https:"))
    }

    /// Returns the number of members with this role.
    pub(super) fn count(&self, role: MemberRole) -> u16 {
        u16::try_from(self.with_role(role).count()).unwrap_or(u16::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_round_trips_and_may_be_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ClusterFile::read(dir.path()).unwrap(), None);
        let entry = MemberEntry {
            role: MemberRole::Store,
            name: "store-1".into(),
            number: 1,
            id: Some(1),
            pid: Some(42),
            http: "http://127.0.0.1:7420".into(),
            rpc: Some("127.0.0.1:7460".into()),
            data_dir: Some("store-1".into()),
            state: ProcessState::Running,
        };
        let mut file = ClusterFile {
            members: vec![entry],
            ..ClusterFile::default()
        };
        for removed in [BTreeSet::new(), BTreeSet::from([2, 4])] {
            file.removed_stores = removed;
            file.write(dir.path()).unwrap();
            assert_eq!(ClusterFile::read(dir.path()).unwrap().as_ref(), Some(&file));
        }
        assert!(
            std::fs::read_to_string(dir.path().join(FILE_NAME))
                .unwrap()
                .contains("\"role\": \"store\"")
        );
    }
}
