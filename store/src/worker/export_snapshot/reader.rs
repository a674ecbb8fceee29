//! What a cut has: a view, and how the ranges lay in it.

use holdfast_common::proto::export_snapshot::{CutPage, Refused};
use holdfast_common::proto::txn::{Left, TxnId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;

use crate::fsm::transactions::format::{read_decision, read_lock};
use crate::replica::read::page::Page;
use crate::storage::corruption::Damage;
use crate::storage::engine::{Engine, Error, View};
use crate::storage::keys;

/// What a lock counts for beside its key and its anchor, bytes of a page. It brings what its transaction has left to write there, which whoever
/// reads the page has in memory with it: so there are few.
const LOCK_BYTES: usize = MAX_SCAN_PAGE_BYTES / 16;

/// A range that was held when the view was taken.
pub(super) struct Part {
    /// Its keys.
    pub(super) span: Span,
    /// What was "now" for its records then, milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
}

/// See the module. Everything here reads from the disk: it is for threads that may block.
pub(super) struct Taken {
    engine: Engine,
    view: View,
    /// In the order of their keys.
    parts: Vec<Part>,
}

impl Taken {
    /// `parts` in the order of their keys.
    pub(super) fn new(engine: Engine, view: View, parts: Vec<Part>) -> Self {
        Self { engine, view, parts }
    }

    /// A page of what is asked for. It ends with the range that it begins in, at the latest.
    ///
    /// # Errors
    /// It does not begin in a range that was held; or the store has failed.
    pub(super) fn page(&self, asked: &Span, max_bytes: u32) -> Result<CutPage, Refused> {
        let part = self.part(asked.start())?;
        let span = part.span.intersection(asked).ok_or_else(not_held)?;
        let read = self.read(&span, Page::of(max_bytes, part.now_ms));
        let mut page = read.map_err(|error| self.failed(error))?;
        if page.resume.is_none() && span.end() != asked.end() {
            page.resume = Some(span.end().clone());
        }
        Ok(page)
    }

    /// What a transaction had left to do if it had committed. A decision is remembered from the commit until every key is finished, unless
    /// nothing was left to be written: so a key that was still locked then has its record as it is to stay if there is none.
    ///
    /// # Errors
    /// The anchor is not in a range that was held; or the store has failed.
    pub(super) fn left(&self, anchor: &Key, txn: TxnId) -> Result<Option<Left>, Refused> {
        self.part(anchor.as_bytes())?;
        let decision = self.view.get(&keys::decision(anchor.as_bytes(), txn));
        let Some(row) = decision.map_err(|error| self.failed(error))? else {
            return Ok(None);
        };
        let (_, actions) = read_decision(row).map_err(|damage| self.failed(damage.into()))?;
        Ok(Some(Left { actions }))
    }

    /// The range that has a key, or begins where the key space does.
    fn part(&self, key: &[u8]) -> Result<&Part, Refused> {
        let behind = self.parts.partition_point(|part| part.span.start()[..] <= *key);
        let part = behind.checked_sub(1).and_then(|place| self.parts.get(place));
        part.filter(|part| part.span.contains(key)).ok_or_else(not_held)
    }

    /// Puts on a page what it takes of a span: rows, and those locks up to its end that readers had to wait for. Such a key may have no row.
    fn read(&self, span: &Span, mut page: Page) -> Result<CutPage, Error> {
        for row in self.view.rows(&keys::records(span)) {
            let (key, stored) = row?;
            let Some(key) = keys::user_key(&key) else { break };
            if !page.offer(key, &stored)? {
                break;
            }
        }
        let (mut rows, mut resume) = page.finish();
        let mut shown = keys::locks(span);
        if let Some(resume) = &resume {
            shown.end = keys::lock(resume);
        }
        let (mut locked, mut bytes) = (Vec::new(), 0);
        for row in self.view.rows(&shown) {
            let (key, stored) = row?;
            let lock = read_lock(stored)?;
            if !lock.hides {
                continue;
            }
            let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
            let key = key.ok_or_else(|| Damage::new("lock", "not its key"))?;
            if bytes >= MAX_SCAN_PAGE_BYTES {
                rows.retain(|row| row.key < key);
                resume = Some(key.into_bytes());
                break;
            }
            bytes += key.as_bytes().len() + lock.anchor.as_bytes().len() + LOCK_BYTES;
            locked.push(*lock.holder(&key));
        }
        Ok(CutPage { rows, locked, resume })
    }

    /// What the engine holds can't be relied upon: the store ends, and the cut with it.
    fn failed(&self, error: Error) -> Refused {
        self.engine.distrust(error);
        Refused::Gone
    }
}

fn not_held() -> Refused {
    Refused::Invalid("that is not in what this store has held for the cut".to_owned())
}
