//! Rejects puts under the prefixes whose storage quotas are exceeded. A restore's ingest requests
//! are exempt, because a backup can be larger than the quotas in it.

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Action, ActionKind, Condition, IdempotencyKey, Mutation, Txn};
use holdfast_common::proto::txn::{PreparedTxn, TxnId, TxnTimestamp};
use holdfast_common::types::key::Key;

use super::Requester;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::data::kv::point::WriteOp;
use crate::problem::{Problem, ProblemCode};

impl Requester {
    /// Checks that no quota forbids a put of `key`.
    pub(crate) fn check_quota(&self, key: &Key) -> Result<(), Problem> {
        let Some(quota) = self.service.authorizer.exceeded_quota(key.as_bytes()) else {
            return Ok(());
        };
        let detail = format!(
            "the keys of rule {} have reached its quota of {} bytes: delete some, or raise the \
             quota with `holdfast rule set`",
            quota.rule, quota.max_bytes
        );
        Err(Problem::new(ProblemCode::QuotaExceeded, detail))
    }

    /// Like [`Self::check_quota`], for the puts among `actions`.
    pub(crate) fn check_quotas<'a>(
        &self,
        actions: impl IntoIterator<Item = &'a Action>,
    ) -> Result<(), Problem> {
        let is_put = |action: &&Action| matches!(action.kind, ActionKind::Put { .. });
        let mut puts = actions.into_iter().filter(is_put);
        puts.try_for_each(|put| self.check_quota(&put.key))
    }

    /// Like [`Self::check_quota`], but admits the retry of a put that was applied.
    pub(crate) async fn admit_put(
        &self,
        key: &Key,
        idempotency_key: Option<&mut IdempotencyKey>,
        deadline: Instant,
    ) -> Result<(), Problem> {
        match (self.check_quota(key), idempotency_key) {
            (Err(exceeded), Some(idempotency_key)) => {
                // Boxed to keep the future of a put small.
                Box::pin(self.admit_retry(key, idempotency_key, exceeded, deadline)).await
            }
            (result, _) => result,
        }
    }

    /// Fails with `exceeded`, unless the range has seen `idempotency_key` for `key`. Then
    /// changes it so that the write, which the caller sends, can only get a recorded outcome.
    pub(crate) async fn admit_retry(
        &self,
        key: &Key,
        idempotency_key: &mut IdempotencyKey,
        exceeded: Problem,
        deadline: Instant,
    ) -> Result<(), Problem> {
        // This commit is never above the abort floor, so the range rejects it and records nothing.
        // But the range first checks whether another write has used the idempotency key.
        let aborted = Condition::Prepared(Box::new(PreparedTxn {
            txn: TxnId {
                started_at: TxnTimestamp(0),
                router: 0,
            },
            first_locked_key: key.clone(),
            conditions_met: false,
        }));
        let read_only = Mutation::Txn(Box::new(Txn {
            conditions: vec![(key.clone(), Condition::Exists)],
            then: Vec::new(),
            otherwise: Vec::new(),
        }));

        let sender = &self.service.sender;
        let mut probe = WriteOp::new(sender, key.clone(), aborted, read_only)
            .with_idempotency_key(Some(idempotency_key.clone()));
        let Err(error) = sender.send(&mut probe, deadline).await else {
            return Err(exceeded);
        };
        match error.failure {
            AttemptFailure::IdempotencyKeyReused => {
                // The record may expire before the write arrives, and a client can arrange that.
                idempotency_key.window_ms = 0;
                Ok(())
            }
            AttemptFailure::TxnAborted { .. } | AttemptFailure::IdempotencyTableFull => {
                Err(exceeded)
            }
            _ => Err(error.into()),
        }
    }
}
