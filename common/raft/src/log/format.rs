//! The `FORMAT` file, which identifies a Raft log directory and its format version. It is checked
//! before any other file is touched.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use holdfast_common::env::data_dir;
use holdfast_lsm::wal::OpenError;

const FILE_NAME: &str = "FORMAT";
/// Contents of the file. Increment the version whenever an older build could misread what a newer
/// one writes.
const CONTENT: &str = "holdfast raft log 1\n";

/// Creates `dir` if needed. Writes the `FORMAT` file if the directory is empty, and otherwise
/// checks that it holds a Raft log of this version.
pub(super) fn check_or_create(dir: &Path) -> Result<(), OpenError> {
    data_dir::create_dir(dir).map_err(|e| OpenError::io(dir, e))?;
    let path = dir.join(FILE_NAME);
    match std::fs::read(&path) {
        Ok(content) if content == CONTENT.as_bytes() => Ok(()),
        // Creation was interrupted, so nothing has been stored yet.
        Ok(content) if content.is_empty() && !has_other_files(dir)? => {
            write_format_file(dir, &path)
        }
        Ok(content) => Err(mismatch(dir, &content)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(OpenError::io(&path, error)),
        Err(_) if has_other_files(dir)? => Err(OpenError::corrupt(&path, "the file is missing")),
        Err(_) => write_format_file(dir, &path),
    }
}

fn write_format_file(dir: &Path, path: &Path) -> Result<(), OpenError> {
    let write = || -> io::Result<()> {
        let mut file = File::create(path)?;
        file.write_all(CONTENT.as_bytes())?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|e| OpenError::io(path, e))
}

fn has_other_files(dir: &Path) -> Result<bool, OpenError> {
    let mut entries = std::fs::read_dir(dir).map_err(|e| OpenError::io(dir, e))?;
    Ok(entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != FILE_NAME)))
}

/// Returns the error for a file with other `content`. That is corruption, unless it names another
/// version. A single flipped bit can also give another version, and counts as corruption: the data
/// directory's `IDENTITY` file has already shown that this build can read the directory.
fn mismatch(dir: &Path, content: &[u8]) -> OpenError {
    let text = str::from_utf8(content).unwrap_or_default();
    let number = text.strip_prefix("holdfast raft log ");
    let version = number.and_then(|it| it.strip_suffix('\n')?.parse::<u16>().ok());
    let pairs = content.iter().zip(CONTENT.bytes());
    let flipped_bits: u32 = pairs.map(|(a, b)| (a ^ b).count_ones()).sum();
    if version.is_none() || flipped_bits <= 1 {
        return OpenError::corrupt(&dir.join(FILE_NAME), "invalid content");
    }
    OpenError::UnsupportedFormat {
        dir: dir.to_owned(),
        found: text.trim_end().to_owned(),
        expected: CONTENT.trim_end().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_directory_is_initialized_and_recognized() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        check_or_create(dir.path()).expect("initialize an empty directory");
        check_or_create(dir.path()).expect("accept the initialized directory");
    }

    #[test]
    fn interrupted_initialization_is_completed() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        std::fs::write(dir.path().join(FILE_NAME), "").expect("write");
        check_or_create(dir.path()).expect("complete the initialization");
        assert_eq!(
            std::fs::read_to_string(dir.path().join(FILE_NAME)).expect("read the FORMAT file"),
            CONTENT
        );
    }

    #[test]
    fn other_version_or_content_is_rejected() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        std::fs::write(dir.path().join(FILE_NAME), "holdfast raft log 2\n").expect("write");
        let error = check_or_create(dir.path()).expect_err("newer version is rejected");
        assert!(
            matches!(error, OpenError::UnsupportedFormat { ref found, .. } if found == "holdfast \
                raft log 2"),
            "{error}"
        );

        let dir = tempfile::tempdir().expect("create a temp directory");
        std::fs::write(dir.path().join("photos"), "").expect("write");
        assert!(matches!(
            check_or_create(dir.path()),
            Err(OpenError::Corrupt { .. })
        ));
    }
}
