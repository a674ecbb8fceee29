//! Remembers, outside the journal, which batch was the last to be acknowledged, and what its writer's seals are known by.
//!
//! When the last batch of a journal does not read back, it may be one that a crash cut short, or one that was fsynced and
//! then went bad; the journal alone can't tell. So the number of each batch is also written here once it is on disk. That
//! is not fsynced: after a power cut it may be old, which loses nothing but the ability to tell; after a crash of the
//! process it is exact.
//!
//! Clients' values lie in a journal as they are, and one of them may hold whole batches, made up or out of some other journal. So
//! what a seal says of others is disguised by a secret that only this file has. It is fsynced before anything is sealed with it.
//!
//! ```text
//! u64 last batch, u64 xxh3 of it
//! u64 secret, u64 xxh3 of it
//! ```
//!
//! (integers big endian).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::error::OpenError;
use crate::env::clock;

const FILE: &str = "acknowledged";
/// A number and its checksum.
const RECORD_BYTES: usize = 16;

/// The open file.
#[derive(Debug)]
pub struct Acknowledged {
    file: File,
    secret: u64,
}

impl Acknowledged {
    /// Opens the file in `dir`, or makes it. The database there must be open: it ends with batch `last`, which is on disk.
    ///
    /// # Errors
    /// A later batch than `last` was acknowledged, or the file system refuses.
    pub fn open(dir: &Path, last: u64) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        let refused = |error| OpenError::io(&path, error);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(refused)?;
        let Noted { commit, secret } = Noted::read(&file).map_err(refused)?;
        if let Some(commit) = commit.filter(|commit| *commit > last) {
            return Err(OpenError::Damaged {
                file: dir.to_owned(),
                offset: 0,
                why: format!("batch {commit} was acknowledged, and the journal ends with batch {last}"),
            });
        }
        let secret = match secret {
            Some(secret) => secret,
            None => begin(dir, &file, last).map_err(refused)?,
        };
        Ok(Self { file, secret })
    }

    /// What a [`Seal`](super::Seal) says to tell that batch `durable` is on disk.
    pub fn attest(&self, durable: u64) -> u64 {
        durable ^ self.secret
    }

    /// Notes that the batch of this number is on disk.
    ///
    /// # Errors
    /// The file system refuses.
    pub fn record(&self, commit: u64) -> io::Result<()> {
        #[cfg(all(feature = "simulation", feature = "failpoints"))]
        if crate::testing::simulation::crash_points::has_fallen() {
            return Ok(());
        }
        self.file.write_all_at(&encode(commit), 0)
    }
}

/// Gives a directory its secret. The number of the last batch goes to disk with it: no seal up to there will be believed any more.
fn begin(dir: &Path, file: &File, last: u64) -> io::Result<u64> {
    let secret = u64::from_be_bytes(clock::random_secret());
    file.write_all_at(&[encode(last), encode(secret)].concat(), 0)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(secret)
}

/// What the file says, as far as it reads back.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Noted {
    /// The last batch that is known to have been acknowledged.
    pub(super) commit: Option<u64>,
    /// What [`Acknowledged::attest`] disguises numbers with.
    pub(super) secret: Option<u64>,
}

impl Noted {
    /// What the file in `dir` says; nothing if it can't be read.
    pub(super) fn find(dir: &Path) -> Self {
        let file = File::open(dir.join(FILE));
        file.and_then(|file| Self::read(&file)).unwrap_or_default()
    }

    fn read(file: &File) -> io::Result<Self> {
        Ok(Self {
            commit: number_at(file, 0)?,
            secret: number_at(file, RECORD_BYTES as u64)?,
        })
    }
}

fn number_at(file: &File, at: u64) -> io::Result<Option<u64>> {
    let mut record = [0; RECORD_BYTES];
    match file.read_exact_at(&mut record, at) {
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
    fn remembers_the_last_number_and_the_secret() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = Acknowledged::open(dir.path(), 0).expect("created");
        file.record(7).expect("written");
        file.record(8).expect("written");
        let again = Acknowledged::open(dir.path(), 9).expect("opened");
        assert_eq!(again.attest(5), file.attest(5));
        assert_ne!(again.attest(5), 5);
        assert_eq!(Noted::find(dir.path()).commit, Some(8));
    }

    #[test]
    fn a_database_that_lost_what_was_acknowledged_is_refused_however_often() {
        let dir = tempfile::tempdir().expect("a directory");
        // The record with the secret is lost.
        std::fs::write(dir.path().join(FILE), encode(8)).expect("written");
        for _ in 0..2 {
            let refused = Acknowledged::open(dir.path(), 7).expect_err("batch 8 is gone");
            assert!(matches!(refused, OpenError::Damaged { .. }), "{refused}");
        }
        Acknowledged::open(dir.path(), 10).expect("all of it is there");
        Acknowledged::open(dir.path(), 9).expect_err("the seal of batch 10 is not believed any more");
    }

    #[test]
    fn a_damaged_record_says_nothing() {
        let mut record = encode(8);
        record[7] ^= 1;
        assert_eq!(decode(&record), None);
    }
}
