//! Cuts: the whole key space at one moment, for exports (`docs/operations/backup.md`). From a router to every store.
//!
//! First each store [holds](Hold) the ranges that it leads: reads go on, writes wait. Once the answers of all stores leave no gap in the key
//! space, there is a moment at which every range was held. Then each store [takes](Take) a view of its data, if nobody has written since, and lets
//! writes go on. What the views have is what that moment had, and is [read](CutScan) at leisure.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::kv::Row;
use super::txn::{Holder, TxnId};
use crate::types::key::{Key, Span};

/// Longest time that a store holds writes back, whatever it hears, or does not.
pub const LONGEST_HOLD: Duration = Duration::from_secs(1);

/// A cut that nobody has read from for so long is given up.
pub const IDLE_CUT: Duration = Duration::from_secs(60);

/// Names a cut: a number that its router drew at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CutId(pub u64);

/// Holds back the writes of every range that the store leads, until [`Take`] or [`LetGo`], and for [`LONGEST_HOLD`] at most. Answered with
/// `Result<Held, Refused>` once what was under way is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The cut.
    pub cut: CutId,
}

/// The answer to [`Hold`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// What the store holds, in order; neighbours are joined. No two stores hold the same key at one moment.
    pub spans: Vec<Span>,
}

/// Takes the view, and lets writes go on. Answered with `Result<(), Refused>`: [`Refused::Broken`] if any range that was held might have been
/// written to since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    /// The cut.
    pub cut: CutId,
}

/// Lets writes go on, and gives the view up. Answered with `()`, also if there is no such cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LetGo {
    /// The cut.
    pub cut: CutId,
}

/// Reads a page of a cut that was taken, in order. Answered with `Result<CutPage, Refused>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutScan {
    /// The cut.
    pub cut: CutId,
    /// What is wanted; it has to lie within one of [`Held::spans`].
    pub span: Span,
    /// As in [`super::kv::ScanRequest`].
    pub max_bytes: u32,
}

/// The answer to [`CutScan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPage {
    /// The rows. Those that had expired when the view was taken are not among them.
    pub rows: Vec<Row>,
    /// Keys of the page that a transaction had locked to change them, in order. Where it [had committed](CutDecision), the key has what is
    /// left to do there; else what `rows` say.
    pub locked: Vec<Holder>,
    /// Where the next page begins, if this is not the last.
    pub resume: Option<Bytes>,
}

/// Asks the store that held the anchor's range what had become of a transaction at the moment of the cut. Answered with
/// `Result<Option<txn::Left>, Refused>`: what it had left to do if it had committed, none if it had not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutDecision {
    /// The cut.
    pub cut: CutId,
    /// The transaction's anchor.
    pub anchor: Key,
    /// The transaction.
    pub txn: TxnId,
}

/// Why there is no cut.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refused {
    /// Some range has changed its leader or its bounds meanwhile, or writes were held back for too long: try again.
    #[error("the ranges did not stand still: {0}")]
    Broken(String),
    /// The store has as many cuts as it may have, or is making one, or its disk runs short.
    #[error("no cut can be taken now: {0}")]
    Busy(String),
    /// The store does not know the cut, or does not any more.
    #[error("the cut is gone: the store began anew or runs short of room, or nobody read it for a minute")]
    Gone,
    /// The request makes no sense to this store; a bug in the sender.
    #[error("invalid request: {0}")]
    Invalid(String),
}
