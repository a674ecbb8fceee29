//! Verification of fjall's manifests and SST checksums.
//!
//! A keyspace lists its SSTs in a *version* file, and `current` holds the number and checksum of
//! that file. fjall writes these checksums but does not verify them on open. A bit flip in a
//! version file can shift sequence numbers, and fjall treats a keyspace without `current` as
//! incompletely created and **deletes** it with all its SSTs. This module therefore reads the
//! manifests first:
//!
//! ```text
//! keyspaces/<id>/current     u64 version, u128 xxh3 of the version file, u8 = 0
//! keyspaces/<id>/v<version>  an archive ("SFA!") whose "tables" section is
//!                            u8 levels × u8 runs × u32 SSTs × SST
//! SST                        u64 ID, u8 = 0, u128 xxh3 of the file, u64 sequence number
//! section "blob_files"       u32 files × (u64 ID, u8 = 0, u128 xxh3 of the file)
//! keyspaces/<id>/tables/<SST ID>
//! keyspaces/<id>/blobs/<blob file ID>
//! ```
//!
//! Integers are little-endian. Keyspace 0 is internal to fjall and stores the names and settings of
//! the others.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::{Buf, TryGetError};
use xxhash_rust::xxh3::xxh3_128;

use super::archive;
use super::error::OpenError;
use crate::file::{BLOB_DIR, SST_DIR, hash_file};

const KEYSPACES_DIR: &str = "keyspaces";
const CURRENT_FILE: &str = "current";
const CURRENT_BYTES: usize = 25;
/// Name prefix that NFS gives a file that is deleted while still open. The file disappears when it
/// is closed, unless the client machine crashes first.
const NFS_REMOVED_PREFIX: &str = ".nfs";
/// ID of fjall's internal keyspace.
const META_KEYSPACE: u64 = 0;

/// An SST or a blob file as listed in its keyspace's manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestFile {
    /// Path of the file.
    pub path: PathBuf,
    /// XXH3-128 of the whole file.
    checksum: u128,
}

/// Checks the manifests of the database in `dir`. Once it has been written to (`has_wal_data`), the
/// database must have at least `keyspaces` user keyspaces. Also verifies the parts of each file
/// that fjall trusts when it opens it, and all SSTs of its internal keyspace, which are tiny.
pub(super) fn check(dir: &Path, keyspaces: usize, has_wal_data: bool) -> Result<(), OpenError> {
    let manifests = read_manifests(dir, has_wal_data)?;
    let is_used = has_wal_data || manifests.iter().any(KeyspaceManifest::is_used);
    let (meta, user): (Vec<_>, Vec<_>) = manifests
        .iter()
        .partition(|keyspace| keyspace.id == META_KEYSPACE);
    if is_used && (user.len() < keyspaces || meta.is_empty()) {
        let path = dir.join(KEYSPACES_DIR);
        return Err(OpenError::corrupt(&path, "a keyspace is missing"));
    }

    for ManifestFile { path, .. } in user.iter().flat_map(|keyspace| &keyspace.files) {
        archive::check(path).map_err(|error| OpenError::io(path, error))?;
    }
    meta.iter()
        .flat_map(|meta| &meta.files)
        .try_for_each(verify_file)
}

/// Returns the path of the first keyspace, if any. fjall creates keyspaces only after the
/// database's top-level `version` file. So a keyspace in a database without that file shows that
/// the file was lost, and not that the creation was interrupted.
pub(super) fn first_keyspace(dir: &Path) -> Result<Option<PathBuf>, OpenError> {
    Ok(list_dir(&dir.join(KEYSPACES_DIR))?.into_iter().next())
}

/// Removes NFS leftovers of deleted SSTs, which fjall would treat as corruption. The database in
/// `dir` must be closed.
pub(super) fn remove_nfs_leftovers(dir: &Path) -> Result<(), OpenError> {
    for keyspace in list_dir(&dir.join(KEYSPACES_DIR))? {
        for path in list_data_files(&keyspace)? {
            if file_name(&path).starts_with(NFS_REMOVED_PREFIX) {
                std::fs::remove_file(&path).map_err(|error| OpenError::io(&path, error))?;
            }
        }
    }
    Ok(())
}

/// Lists the SSTs and blob files of the database in `dir`, which may be open. The list is empty if
/// there is no database.
///
/// # Errors
/// Fails if a manifest is corrupt or unreadable.
pub fn list_files(dir: &Path) -> Result<Vec<ManifestFile>, OpenError> {
    let manifests = read_manifests(dir, false)?.into_iter();
    Ok(manifests.flat_map(|keyspace| keyspace.files).collect())
}

/// Reads an entire file and verifies its checksum. A missing file is real corruption only if the
/// database is closed, because compactions delete their inputs.
///
/// # Errors
/// [`OpenError::Corrupt`] if the file is missing or modified, or [`OpenError::Io`].
pub fn verify_file(ManifestFile { path, checksum }: &ManifestFile) -> Result<(), OpenError> {
    match hash_file(path) {
        Ok(hash) if hash.digest128() == *checksum => Ok(()),
        Ok(_) => Err(OpenError::corrupt(path, "file checksum mismatch")),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(OpenError::corrupt(path, FILE_MISSING))
        }
        Err(error) => Err(OpenError::io(path, error)),
    }
}

/// Error message for a file that is listed in the manifest but does not exist.
const FILE_MISSING: &str = "data file is missing";

/// The parsed manifest of a keyspace.
struct KeyspaceManifest {
    id: u64,
    version: u64,
    files: Vec<ManifestFile>,
}

impl KeyspaceManifest {
    /// Returns true if this is a user keyspace that has ever been written to.
    fn is_used(&self) -> bool {
        self.id != META_KEYSPACE && (self.version > 0 || !self.files.is_empty())
    }
}

/// Reads the manifests of all keyspaces. A keyspace without one is skipped as an interrupted
/// creation, unless the WAL has data or the keyspace has content, which makes it corruption.
fn read_manifests(dir: &Path, has_wal_data: bool) -> Result<Vec<KeyspaceManifest>, OpenError> {
    let mut manifests = Vec::new();
    for path in list_dir(&dir.join(KEYSPACES_DIR))? {
        let id =
            parse_id(&path).ok_or_else(|| OpenError::corrupt(&path, "unexpected file name"))?;
        match read_manifest(id, &path)? {
            Some(keyspace) => manifests.push(keyspace),
            None if has_wal_data || has_content(&path)? => {
                return Err(OpenError::corrupt(
                    &path.join(CURRENT_FILE),
                    "keyspace manifest is missing",
                ));
            }
            None => {}
        }
    }
    Ok(manifests)
}

/// Reads the manifest of the keyspace at `path`. Returns `None` if it has no manifest.
fn read_manifest(id: u64, path: &Path) -> Result<Option<KeyspaceManifest>, OpenError> {
    let current = path.join(CURRENT_FILE);
    let Some(content) = read_if_exists(&current)? else {
        return Ok(None);
    };
    let content: [u8; CURRENT_BYTES] = content
        .try_into()
        .map_err(|_| OpenError::corrupt(&current, "invalid file length"))?;
    let mut content = &content[..];
    let version = content.get_u64_le();
    let checksum = content.get_u128_le();
    let kind = content.get_u8();

    let file = path.join(format!("v{version}"));
    let Some(bytes) = read_if_exists(&file)? else {
        return Err(OpenError::corrupt(
            &file,
            format!(
                "version file referenced by {} is missing",
                current.display()
            ),
        ));
    };

    if kind != 0 || xxh3_128(&bytes) != checksum {
        return Err(OpenError::corrupt(
            &file,
            format!("checksum does not match the one in {}", current.display()),
        ));
    }

    let files = parse_files(&file, path, &bytes)?;
    for listed in &files {
        match listed.path.try_exists() {
            Ok(true) => {}
            Ok(false) => return Err(OpenError::corrupt(&listed.path, FILE_MISSING)),
            Err(error) => return Err(OpenError::io(&listed.path, error)),
        }
    }

    for path in list_data_files(path)? {
        if parse_id(&path).is_none() && !file_name(&path).starts_with(NFS_REMOVED_PREFIX) {
            return Err(OpenError::corrupt(&path, "unexpected file name"));
        }
        // fjall's `lsm-tree` crate would panic on a directory here.
        if path.is_dir() {
            return Err(OpenError::corrupt(&path, "unexpected directory"));
        }
    }
    Ok(Some(KeyspaceManifest { id, version, files }))
}

/// Parses the list of files from a version file whose checksum has been verified.
fn parse_files(file: &Path, keyspace: &Path, bytes: &[u8]) -> Result<Vec<ManifestFile>, OpenError> {
    let invalid_archive = |_| OpenError::corrupt(file, "version file is not a valid archive");
    let archive = sfa::Reader::from_reader(&mut io::Cursor::new(bytes)).map_err(invalid_archive)?;
    let section = |name: &[u8]| {
        let section = archive.toc().section(name)?;
        let start = usize::try_from(section.pos()).ok()?;
        bytes.get(start..start.checked_add(usize::try_from(section.len()).ok()?)?)
    };
    let (Some(tables), Some(blobs)) = (section(b"tables"), section(b"blob_files")) else {
        return Err(OpenError::corrupt(file, "version file lacks a section"));
    };
    parse_sections(keyspace, tables, blobs)
        .map_err(|_| OpenError::corrupt(file, "unexpected end of file"))
}

fn parse_sections(
    keyspace: &Path,
    mut tables: &[u8],
    mut blobs: &[u8],
) -> Result<Vec<ManifestFile>, TryGetError> {
    let mut files = Vec::new();
    let mut parse_file = |section: &mut &[u8], dir| -> Result<(), TryGetError> {
        let path = keyspace
            .join(dir)
            .join(section.try_get_u64_le()?.to_string());
        let _kind = section.try_get_u8()?;
        let checksum = section.try_get_u128_le()?;
        files.push(ManifestFile { path, checksum });
        Ok(())
    };
    for _level in 0..tables.try_get_u8()? {
        for _run in 0..tables.try_get_u8()? {
            for _sst in 0..tables.try_get_u32_le()? {
                parse_file(&mut tables, SST_DIR)?;
                let _seqno = tables.try_get_u64_le()?;
            }
        }
    }
    for _file in 0..blobs.try_get_u32_le()? {
        parse_file(&mut blobs, BLOB_DIR)?;
    }
    Ok(files)
}

fn list_data_files(keyspace: &Path) -> Result<Vec<PathBuf>, OpenError> {
    Ok([
        list_dir(&keyspace.join(SST_DIR))?,
        list_dir(&keyspace.join(BLOB_DIR))?,
    ]
    .concat())
}

/// Returns true if a keyspace without a manifest holds more than an interrupted creation leaves
/// behind.
fn has_content(path: &Path) -> Result<bool, OpenError> {
    let files = list_dir(path)?;
    let mut names = files.iter().map(|file| file_name(file));
    let has_later_version = names.any(|name| name.starts_with('v') && name != "v0");
    Ok(!list_data_files(path)?.is_empty() || has_later_version)
}

/// Parses the name of a keyspace directory or an SST file, which is its ID.
fn parse_id(path: &Path) -> Option<u64> {
    file_name(path).parse().ok()
}

/// Returns the last component of `path`, or an empty string if it is not UTF-8.
pub(super) fn file_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Lists a directory in path order. A missing directory is treated as empty.
pub(super) fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let paths = match std::fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    let mut paths = paths.map_err(|error| OpenError::io(dir, error))?;
    paths.sort();
    Ok(paths)
}

/// Reads a small file. Returns `None` if it does not exist.
fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, OpenError> {
    match std::fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(OpenError::io(path, error)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use fjall::{Database, KeyspaceCreateOptions, PersistMode};
    use tempfile::TempDir;

    use super::super::WalCheckResult;
    use super::*;

    /// Creates a database with one keyspace, whose data is partly in SSTs and partly only in the
    /// WAL.
    fn create_database() -> TempDir {
        let dir = tempfile::tempdir().expect("create a temp directory");
        let fjall = Database::builder(dir.path()).open().expect("open");
        let rows = fjall
            .keyspace("rows", KeyspaceCreateOptions::default)
            .expect("create");
        for round in 0..3_u32 {
            for row in 0..100_u32 {
                rows.insert(
                    [round.to_be_bytes(), row.to_be_bytes()].concat(),
                    [b'v'; 300],
                )
                .expect("insert");
            }
            if round < 2 {
                rows.rotate_memtable_and_wait().expect("flush");
            }
        }
        fjall.persist(PersistMode::SyncData).expect("sync");
        dir
    }

    fn keyspace_dir(dir: &TempDir) -> PathBuf {
        dir.path().join("keyspaces/1")
    }

    /// Runs the check and returns a description of the corruption, if any.
    fn find_corruption(dir: &TempDir) -> Option<String> {
        match super::super::check(dir.path(), 1) {
            Err(OpenError::Corrupt { file, reason, .. }) => {
                Some(format!("{}: {reason}", file.display()))
            }
            Ok(WalCheckResult::Clean) => None,
            other => panic!("unexpected result: {other:?}"),
        }
    }

    fn version_file(dir: &TempDir) -> PathBuf {
        let current = fs::read(keyspace_dir(dir).join(CURRENT_FILE)).expect("read");
        let version = u64::from_le_bytes(*current.first_chunk().expect("read the version number"));
        keyspace_dir(dir).join(format!("v{version}"))
    }

    fn flip_bit(path: &Path, offset: usize) {
        let mut content = fs::read(path).expect("read");
        content[offset] ^= 1 << (offset % 8);
        fs::write(path, content).expect("write");
    }

    #[test]
    fn intact_database_passes_and_lists_all_ssts() {
        let dir = create_database();
        assert_eq!(find_corruption(&dir), None);
        let files = list_files(dir.path()).expect("read");
        let user_ssts = files
            .iter()
            .filter(|listed| listed.path.starts_with(keyspace_dir(&dir)));
        assert_eq!(user_ssts.count(), 2);
        for listed in &files {
            verify_file(listed).expect("verify");
        }
    }

    #[test]
    fn manifest_bit_flip_is_corruption_and_deletes_nothing() {
        let dir = create_database();
        let files = list_files(dir.path()).expect("read");
        for file in [keyspace_dir(&dir).join(CURRENT_FILE), version_file(&dir)] {
            let original = fs::read(&file).expect("read");
            for offset in 0..original.len() {
                flip_bit(&file, offset);
                assert!(
                    find_corruption(&dir).is_some(),
                    "byte {offset} of {}",
                    file.display()
                );
                fs::write(&file, &original).expect("write");
            }
            fs::remove_file(&file).expect("remove");
            assert!(
                find_corruption(&dir).is_some(),
                "without {}",
                file.display()
            );
            fs::write(&file, &original).expect("write");
        }
        assert_eq!(find_corruption(&dir), None);
        assert!(files.iter().all(|listed| listed.path.exists()));
    }

    #[test]
    fn modified_or_missing_sst_is_corruption() {
        let dir = create_database();
        let listed = list_files(dir.path())
            .expect("read")
            .pop()
            .expect("find an SST");
        let original = fs::read(&listed.path).expect("read");
        for offset in (0..original.len()).step_by(97) {
            flip_bit(&listed.path, offset);
            assert!(
                matches!(verify_file(&listed), Err(OpenError::Corrupt { .. })),
                "byte {offset}"
            );
            fs::write(&listed.path, &original).expect("write");
        }
        fs::write(&listed.path, &original[..original.len() - 1]).expect("truncate");
        assert!(matches!(
            verify_file(&listed),
            Err(OpenError::Corrupt { .. })
        ));
        fs::remove_file(&listed.path).expect("remove");
        assert!(matches!(
            verify_file(&listed),
            Err(OpenError::Corrupt { .. })
        ));
        assert!(find_corruption(&dir).is_some_and(|message| message.contains("missing")));
    }

    #[test]
    fn missing_keyspace_is_corruption() {
        let dir = create_database();
        fs::remove_dir_all(keyspace_dir(&dir)).expect("remove");
        assert!(
            find_corruption(&dir).is_some_and(|message| message.contains("a keyspace is missing"))
        );
        let dir = create_database();
        fs::remove_dir_all(dir.path().join("keyspaces/0")).expect("remove");
        assert!(
            find_corruption(&dir).is_some_and(|message| message.contains("a keyspace is missing"))
        );
        let dir = create_database();
        fs::remove_file(dir.path().join("version")).expect("remove");
        assert!(find_corruption(&dir).is_some());
    }

    #[test]
    fn meta_keyspace_ssts_are_verified() {
        let dir = create_database();
        let meta = list_files(dir.path()).expect("read");
        let meta = meta
            .iter()
            .find(|listed| listed.path.starts_with(dir.path().join("keyspaces/0")))
            .expect("find an SST");
        flip_bit(&meta.path, 40);
        assert!(find_corruption(&dir).is_some_and(|message| message.contains("checksum")));
    }

    #[test]
    fn incompletely_created_keyspace_is_ignored() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        drop(Database::builder(dir.path()).open().expect("open"));
        assert_eq!(find_corruption(&dir), None);
        fs::create_dir_all(keyspace_dir(&dir).join(SST_DIR)).expect("create");
        fs::write(keyspace_dir(&dir).join("v0"), "cut").expect("write");
        assert_eq!(find_corruption(&dir), None);
        fs::write(keyspace_dir(&dir).join("v1"), "whole").expect("write");
        assert!(
            find_corruption(&dir).is_some(),
            "the keyspace was fully created, so its manifest was lost"
        );
    }

    /// On NFS, a machine crash leaves behind the files that its processes had deleted but not
    /// closed.
    #[test]
    fn nfs_leftovers_are_removed_and_not_corruption() {
        let dir = create_database();
        let leftover = keyspace_dir(&dir)
            .join(SST_DIR)
            .join(".nfs0000000000d2a1c400000003");
        fs::write(&leftover, "a table").expect("write");
        let files = list_files(dir.path()).expect("read");
        assert!(files.iter().all(|listed| listed.path != leftover));
        assert_eq!(find_corruption(&dir), None);
        assert!(!leftover.exists());
        fs::write(leftover.with_file_name("stray"), "").expect("write");
        assert!(find_corruption(&dir).is_some_and(|message| message.contains("stray")));
    }
}
