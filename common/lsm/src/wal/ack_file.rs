//! The `acknowledged` file, which stores the number of the last acknowledged WAL batch and the
//! secret that authenticates sequence markers.
//!
//! If the last batch of the WAL is invalid, it was either torn by a crash or corrupted after its
//! fsync. The WAL alone cannot distinguish the two, so the number of each batch is also written to
//! this file once the batch is durable. That write is not fsynced. The number is exact after a
//! process crash. After a power failure it may be stale, which only weakens corruption detection.
//!
//! Each batch also has a *sequence marker*: a row with the batch's number, and that of the last
//! batch that was durable when it was written. A marker after an invalid batch can thus prove that
//! the invalid one had been synced. But client values are stored verbatim in the WAL and may
//! contain entire batches, forged or copied from another WAL. A marker's durable batch number is
//! therefore masked with a secret that is stored only in this file. The secret is fsynced before
//! any marker uses it.
//!
//! ```text
//! u64 last batch number, u64 xxh3 of the number
//! u64 secret, u64 xxh3 of the secret
//! ```
//!
//! Integers are big-endian.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_common::env::clock;
use xxhash_rust::xxh3::xxh3_64;

use super::error::OpenError;

const FILE_NAME: &str = "acknowledged";
/// Length of a record: a number and its checksum.
const RECORD_BYTES: usize = 16;

/// Handle to a database's `acknowledged` file.
#[derive(Debug)]
pub struct AckFile {
    file: File,
    secret: u64,
}

impl AckFile {
    /// Opens or creates the file in `dir`. The database must already be open, and its last batch,
    /// `last_batch`, must be durable.
    ///
    /// # Errors
    /// Fails if a batch after `last_batch` was acknowledged, or on an I/O error.
    pub fn open(dir: &Path, last_batch: u64) -> Result<Self, OpenError> {
        let path = dir.join(FILE_NAME);
        let io_error = |error| OpenError::io(&path, error);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(io_error)?;
        let stored = AckFileContents::read(&file).map_err(io_error)?;
        if let Some(number) = stored.batch_number.filter(|number| *number > last_batch) {
            let reason =
                format!("batch {number} was acknowledged, but the WAL ends at batch {last_batch}");
            return Err(OpenError::corrupt(dir, reason));
        }

        let secret = match stored.secret {
            Some(secret) => secret,
            None => init_secret(dir, &file, last_batch).map_err(io_error)?,
        };
        Ok(Self { file, secret })
    }

    /// Masks the number of the last durable batch with the secret, for use in a
    /// [`SequenceMarker`](super::SequenceMarker).
    pub fn mask(&self, durable: u64) -> u64 {
        durable ^ self.secret
    }

    /// Records that batch `batch_number` is durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn record(&self, batch_number: u64) -> io::Result<()> {
        #[cfg(all(feature = "simulation", feature = "failpoints"))]
        if holdfast_common::testing::simulation::crash_points::has_crashed() {
            return Ok(());
        }
        self.file.write_all_at(&encode(batch_number), 0)
    }
}

/// Generates and persists a new secret. The last batch number is persisted with it, because the
/// markers up to that batch can no longer be authenticated.
fn init_secret(dir: &Path, file: &File, last_batch: u64) -> io::Result<u64> {
    let secret = u64::from_be_bytes(clock::random_secret());
    file.write_all_at(&[encode(last_batch), encode(secret)].concat(), 0)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(secret)
}

/// Contents of the file. A record that is missing or invalid is `None`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct AckFileContents {
    /// Number of the last batch known to have been acknowledged.
    pub(super) batch_number: Option<u64>,
    /// The secret used by [`AckFile::mask`].
    pub(super) secret: Option<u64>,
}

impl AckFileContents {
    /// Reads the file in `dir`. Returns empty contents if it is unreadable.
    pub(super) fn load(dir: &Path) -> Self {
        let file = File::open(dir.join(FILE_NAME));
        file.and_then(|file| Self::read(&file)).unwrap_or_default()
    }

    fn read(file: &File) -> io::Result<Self> {
        Ok(Self {
            batch_number: read_record(file, 0)?,
            secret: read_record(file, RECORD_BYTES as u64)?,
        })
    }
}

fn read_record(file: &File, offset: u64) -> io::Result<Option<u64>> {
    let mut record = [0; RECORD_BYTES];
    match file.read_exact_at(&mut record, offset) {
        Ok(()) => Ok(decode(&record)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

fn encode(number: u64) -> [u8; RECORD_BYTES] {
    let number = number.to_be_bytes();
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&number);
    record[8..].copy_from_slice(&xxh3_64(&number).to_be_bytes());
    record
}

fn decode(record: &[u8; RECORD_BYTES]) -> Option<u64> {
    let (number, checksum) = record.split_first_chunk::<8>()?;
    (xxh3_64(number).to_be_bytes() == *checksum).then(|| u64::from_be_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persists_last_batch_number_and_secret() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        let file = AckFile::open(dir.path(), 0).expect("create");
        file.record(7).expect("write");
        file.record(8).expect("write");
        let reopened = AckFile::open(dir.path(), 9).expect("open");
        assert_eq!(reopened.mask(5), file.mask(5));
        assert_ne!(reopened.mask(5), 5);
        assert_eq!(AckFileContents::load(dir.path()).batch_number, Some(8));
    }

    #[test]
    fn lost_acknowledged_batch_fails_every_open() {
        let dir = tempfile::tempdir().expect("create a temp directory");
        // The record that holds the secret is missing.
        std::fs::write(dir.path().join(FILE_NAME), encode(8)).expect("write");
        for _ in 0..2 {
            let error = AckFile::open(dir.path(), 7).expect_err("batch 8 is missing");
            assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
        }
        AckFile::open(dir.path(), 10).expect("no batch is missing");
        AckFile::open(dir.path(), 9).expect_err("batch 10 was recorded with the new secret");
    }

    #[test]
    fn corrupt_record_is_ignored() {
        let mut record = encode(8);
        record[7] ^= 1;
        assert_eq!(decode(&record), None);
    }
}
