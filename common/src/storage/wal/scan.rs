//! Walks the batches of a journal file and judges what stands after the last whole one.

use std::fs::File;
use std::io;

use super::ack_file::Noted;
use super::batch::{self, Batch, Flaw};
use super::cursor::Cursor;
use super::marker::Seal;

/// How many times the length of a file the search for later batches may read. Values can be made to look like
/// batches; past this bound the search gives up and calls it damage, unless all that was acknowledged is there.
const MAX_SEARCH_FACTOR: u64 = 8;

/// What the batches read so far demand of the next one.
#[derive(Debug, Default)]
pub(super) struct Chain {
    seqno: Option<u64>,
    commit: Option<u64>,
    noted: Noted,
}

/// How a journal file ends.
#[derive(Debug)]
pub(super) enum Tail {
    /// In a whole batch, and zeroes at most.
    Whole,
    /// At `at`, before a batch that was never made durable.
    Torn { at: u64 },
    /// In a batch that had been made durable.
    Damaged { at: u64, why: String },
}

impl Chain {
    pub(super) fn new(noted: Noted) -> Self {
        Self {
            noted,
            ..Self::default()
        }
    }

    /// Takes the next whole batch.
    fn follow(&mut self, batch: &Batch) -> Result<(), &'static str> {
        if self.seqno.is_some_and(|last| batch.seqno <= last) {
            return Err("a sequence number does not follow the one before");
        }
        if let Some(seal) = batch.seal {
            if !seal.admits(batch.seqno) {
                return Err("a sequence number does not match its seal");
            }
            if self
                .commit
                .is_some_and(|last| last.checked_add(1) != Some(seal.commit))
            {
                return Err("the batch before this one is missing");
            }
            self.commit = Some(seal.commit);
        } else if self.commit.is_some() {
            return Err("a batch has no seal");
        }
        self.seqno = Some(batch.seqno);
        Ok(())
    }

    /// Whether all that is known to have been acknowledged has been read.
    fn is_complete(&self) -> bool {
        let acknowledged = self.noted.commit;
        acknowledged.is_some_and(|acknowledged| self.commit.unwrap_or(0) >= acknowledged)
    }

    /// Whether a whole batch that stands *after* a broken one shows that the broken one had been durable.
    fn is_testified_by(&self, later: &Batch) -> bool {
        let durable = later.seal.and_then(|seal| self.known_durable(&seal));
        Some(later.seqno) > self.seqno && durable > Some(self.commit.unwrap_or(0))
    }

    /// The last batch that was durable when the seal was written, if the seal is this database's.
    /// If the secret is lost, no seal of the database's writer passes.
    fn known_durable(&self, seal: &Seal) -> Option<u64> {
        seal.durable_by(self.noted.secret.unwrap_or(0))
    }
}

/// Reads a journal. Only the active one may end in a torn batch: fjall syncs a journal before it
/// starts the next.
pub(super) fn scan(file: &File, chain: &mut Chain, is_active: bool) -> io::Result<Tail> {
    let mut cursor = Cursor::new(file)?;
    loop {
        let at = cursor.position();
        let why = match batch::read(&mut cursor) {
            Ok(batch) => match chain.follow(&batch) {
                Ok(()) => continue,
                Err(why) => {
                    return Ok(Tail::Damaged {
                        at,
                        why: why.to_owned(),
                    });
                }
            },
            Err(Flaw::Broken(why)) => why,
            Err(Flaw::Io(error)) => return Err(error),
        };
        cursor.seek(at);
        if !cursor.find(|byte| byte != 0)? {
            return Ok(Tail::Whole);
        }
        if !is_active {
            return Ok(Tail::Damaged {
                at,
                why: format!("{why}, in a journal that had been synced"),
            });
        }
        return Ok(match find_testimony(&mut cursor, at, chain)? {
            Some(testimony) => Tail::Damaged {
                at,
                why: format!("{why}; {testimony}"),
            },
            None => Tail::Torn { at },
        });
    }
}

/// Whether nothing was ever written to the file.
pub(super) fn is_blank(file: &File) -> io::Result<bool> {
    Ok(!Cursor::new(file)?.find(|byte| byte != 0)?)
}

/// Looks behind the broken batch at `broken` for a whole one that shows it had been durable.
fn find_testimony(cursor: &mut Cursor<'_>, broken: u64, chain: &Chain) -> io::Result<Option<String>> {
    let mut budget = cursor.len().saturating_mul(MAX_SEARCH_FACTOR);
    cursor.seek(broken + 1);
    while cursor.find(|byte| byte == 1)? {
        let candidate = cursor.position();
        cursor.seek(candidate);
        if batch::may_start(cursor)? {
            cursor.seek(candidate);
            match batch::read(cursor) {
                Ok(later) if chain.is_testified_by(&later) => {
                    return Ok(Some(format!("a later batch, at byte {candidate}, is whole")));
                }
                Ok(later) => {
                    cursor.seek(later.end);
                    continue;
                }
                Err(Flaw::Broken(_)) => budget = budget.saturating_sub(cursor.position() - candidate),
                Err(Flaw::Io(error)) => return Err(error),
            }
            if budget == 0 {
                if chain.is_complete() {
                    return Ok(None);
                }
                return Ok(Some("too much of what follows looks like batches".to_owned()));
            }
        }
        cursor.seek(candidate + 1);
    }
    Ok(None)
}
