//! Creates the reads that a client's rights allow. Each function fails with `Forbidden` otherwise.
//!
//! The data layer keeps the constructors of reads private, and a handler gets a read only from
//! `Reads`. So it cannot forget the access check.

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::security::acl::{AccessAction, AccessTarget};
use holdfast_common::types::du::Parent;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::Client;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::kv::count;
use crate::data::kv::du::Du;
use crate::data::kv::history::HistoryOp;
use crate::data::kv::point::GetOp;
use crate::data::kv::scan::{ScanOptions, Scanner};
use crate::data::watch::WatchFilter;
use crate::problem::Problem;

/// The source of one client's reads.
pub(crate) struct Reads<'a, C> {
    client: &'a C,
    includes_writable: bool,
}

impl<'a, C: Client> Reads<'a, C> {
    pub(crate) fn new(client: &'a C) -> Self {
        Self {
            client,
            includes_writable: false,
        }
    }

    /// Also allows reads of keys that the client may write but not read. A range delete needs only
    /// the right to write, but must list the keys that it deletes. The caller must not return those
    /// records to the client.
    pub(crate) fn including_writable(self) -> Self {
        Self {
            includes_writable: true,
            ..self
        }
    }

    /// Returns a read of one key.
    pub(crate) fn get(&self, key: Key, consistency: Consistency) -> Result<GetOp, Problem> {
        self.check(AccessTarget::Key(key.as_bytes()))?;
        Ok(GetOp::new(self.client.txn_sender(), key, consistency))
    }

    /// Returns a scan.
    pub(crate) fn scan(&self, options: ScanOptions) -> Result<Scanner, Problem> {
        if let Some(span) = &options.span {
            self.check(AccessTarget::Span(span))?;
        }
        Ok(Scanner::new(options))
    }

    /// Returns a future that counts the keys in the first part of `span`. See
    /// [`count::count_next`].
    pub(crate) fn count_next<'s>(
        &self,
        span: &'s Span,
        revision: Revision,
        deadline: Instant,
    ) -> Result<impl Future<Output = Counted> + use<'a, 's, C>, Problem> {
        self.check(AccessTarget::Span(span))?;
        Ok(count::count_next(
            self.client.txn_sender(),
            span,
            revision,
            deadline,
        ))
    }

    /// Returns a request for at most `limit` changes to `key`. `through` is the newest revision to
    /// include, and `compact` is the compact revision, below which history is no longer readable.
    pub(crate) fn history(
        &self,
        key: Key,
        through: Revision,
        compact: Revision,
        limit: u32,
    ) -> Result<HistoryOp, Problem> {
        self.check(AccessTarget::Key(key.as_bytes()))?;
        Ok(HistoryOp {
            key,
            through,
            compact,
            limit,
        })
    }

    /// Returns a request for the keys and bytes under the prefix of `parent`, by child prefix.
    pub(crate) fn du(
        &self,
        parent: Parent,
        limit: u64,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Du<'a>, Problem> {
        self.check(AccessTarget::Span(&Span::prefix(parent.prefix.clone())))?;
        let sender = self.client.txn_sender();
        Ok(Du {
            sender,
            parent,
            limit,
            revision,
            deadline,
        })
    }

    /// Returns the filter that a watch needs.
    pub(crate) fn watch(&self, span: Span, projection: Projection) -> Result<WatchFilter, Problem> {
        self.check(AccessTarget::Span(&span))?;
        Ok(WatchFilter { span, projection })
    }

    fn check(&self, target: AccessTarget<'_>) -> Result<(), Problem> {
        if self.includes_writable && self.client.has_rights(AccessAction::Write, target) {
            return Ok(());
        }
        self.client.check_rights(AccessAction::Read, target)
    }
}

/// The number of keys that were counted, and the part of the span that remains, if any.
type Counted = Result<(u64, Option<Span>), RequestError>;
