//! The only way for an API to read or write keys.
//!
//! A handler that forgot a check would let a client exceed its rights or its storage quota. The
//! functions that create reads and send writes are therefore private to the data layer. A handler
//! gets a read only from [`Reads`], and can send a write only as one of the `Admitted` values,
//! which only the checks in this module return.
//!
//! Handlers may check rights earlier too, for example before they read a body. `storage` checks the
//! quotas, and `comparisons` charges the values that conditions read.
//!
//! Puts also count toward *history limits*. A write that exceeds one gets a `delay` from
//! `storage::pace`, for which its response is held back. If that would be too long, it is rejected.

mod comparisons;
mod reads;
mod storage;

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, Consistency, IdempotencyKey, Mutation, Txn, WriteOutcome,
};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::security::acl::{AccessAction, AccessTarget};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

pub(crate) use self::reads::Reads;
use self::storage::Verdict;
use super::kv::point::WriteOp;
use super::kv::span_delete;
use super::txn::{self, LockedSpans, SpanTxn, TxnResult, TxnSender};
use crate::auth::authorizer::Authorizer;
use crate::cluster::diagnostics::timeline;
use crate::cluster::dispatch::origin;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;
use crate::problem::{Problem, ProblemCode};

/// The client for which an operation is checked.
pub(crate) trait Client: Sync {
    fn txn_sender(&self) -> &TxnSender;

    fn authorizer(&self) -> &Authorizer;

    /// Checks that the client may perform `action` on `target`.
    fn check_rights(&self, action: AccessAction, target: AccessTarget<'_>) -> Result<(), Problem>;

    /// Like [`Self::check_rights`], but a denial is not audited.
    fn has_rights(&self, action: AccessAction, target: AccessTarget<'_>) -> bool;

    /// Checks that the client may attach each key, which it may write, to its lease. Skips
    /// [`LeaseId::NONE`]. Returns the nonces of the leases that needed a check.
    fn check_attachments<'k>(
        &self,
        puts: impl IntoIterator<Item = (LeaseId, &'k Key)>,
        deadline: Instant,
    ) -> impl Future<Output = Result<LeaseNonces, Problem>> + Send;

    /// Returns true if the client's bytes per second are limited.
    fn has_byte_limit(&self) -> bool;

    /// Charges bytes that a check has read.
    fn charge_check(&self, bytes: usize);
}

/// A write of one key that has not been checked.
pub(crate) struct Write {
    pub key: Key,
    pub condition: Condition,
    pub mutation: Mutation,
    pub idempotency_key: Option<IdempotencyKey>,
}

/// A write of one key that has passed all checks.
pub(crate) struct AdmittedWrite<'a> {
    sender: &'a TxnSender,
    write: Write,
    nonces: LeaseNonces,
    delay: Duration,
}

impl Write {
    /// Creates an unconditional write without an idempotency key.
    pub(crate) fn new(key: Key, mutation: Mutation) -> Self {
        Self {
            key,
            condition: Condition::None,
            mutation,
            idempotency_key: None,
        }
    }

    /// Checks the client's rights and the storage quotas. A restore's ingest is exempt from quotas,
    /// because a backup can be larger than the quotas in it.
    pub(crate) async fn admit(
        mut self,
        client: &impl Client,
        deadline: Instant,
    ) -> Result<AdmittedWrite<'_>, Problem> {
        let key = AccessTarget::Key(self.key.as_bytes());
        // The result of a condition reveals something about the record, so it counts as a read.
        if self.condition != Condition::None {
            client.check_rights(AccessAction::Read, key)?;
        }
        client.check_rights(AccessAction::Write, key)?;
        comparisons::charge(client, [(&self.key, &self.condition)], deadline).await?;

        let mut nonces = LeaseNonces::new();
        let mut delay = Duration::ZERO;
        match &self.mutation {
            Mutation::Put { value, lease, .. } => {
                let puts = [(*lease, &self.key)];
                nonces = authorize_attachments(client, puts, deadline).await?.0;
                let change = [(&self.key, Some(value.len()))];
                if storage::is_at_quota(client, change) {
                    let retry = self.idempotency_key.as_mut();
                    // Boxed to keep the future of a put small.
                    Box::pin(storage::check_put(client, change[0], retry, deadline)).await?;
                }
                delay = storage::pace(client, change, deadline)?;
            }
            Mutation::Delete => {}
            // Any other mutation, such as a restore's ingest, is only for administrators.
            _ => client.check_rights(AccessAction::Administer, AccessTarget::Cluster)?,
        }
        Ok(AdmittedWrite {
            sender: client.txn_sender(),
            write: self,
            nonces,
            delay,
        })
    }
}

impl AdmittedWrite<'_> {
    /// Sends the write.
    ///
    /// # Errors
    /// Nothing was applied, unless the code is `OutcomeUnknown`.
    pub(crate) async fn send(self, deadline: Instant) -> Result<WriteOutcome, RequestError> {
        let Self {
            sender,
            write,
            nonces,
            delay,
        } = self;
        let mut op = WriteOp::new(sender, write.key, write.condition, write.mutation)
            .with_idempotency_key(write.idempotency_key.clone())
            .with_nonces(&nonces);
        let key = write.idempotency_key.as_ref();
        let result = sender.send(&mut op, deadline).await;
        let outcome = result.map_err(|error| storage::explain_rejection(error, key))?;
        drop(op);
        wait(delay).await;
        Ok(outcome)
    }
}

/// Checks the client's rights, and deletes the keys of `span` if one log entry can do that. Returns
/// the revision and the number of keys, or `None` if nothing was deleted and locks are needed.
///
/// The store continues if the client cancels its request. So does the router, which passes the
/// number of keys to `charge` in any case. `charge` must hold one of the client's transaction
/// slots.
///
/// # Errors
/// Nothing was applied, unless the code is `OutcomeUnknown`.
pub(crate) async fn delete_small_span<E: From<RequestError> + From<Problem>>(
    client: &impl Client,
    span: &Span,
    deadline: Instant,
    charge: impl FnOnce(usize) + Send + 'static,
) -> Result<Option<(Revision, u64)>, E> {
    client.check_rights(AccessAction::Write, AccessTarget::Span(span))?;
    let (sender, span) = (client.txn_sender().clone(), span.clone());
    let delete = timeline::inherit(async move {
        let deleted = span_delete::delete_span(&sender, &span, deadline).await?;
        charge(deleted.map_or(0, |(_, keys)| keys as usize));
        Ok(deleted)
    });

    let tasks = &client.txn_sender().manager.detached_tasks;
    let task = tasks.spawn(origin::scope(origin::current(), delete));
    let stopped = RequestError::new(ProblemCode::OutcomeUnknown, AttemptFailure::ShuttingDown);
    Ok(task.await.unwrap_or(Err(stopped))?)
}

/// Proof that the leases of a transaction's puts were checked, in all of its branches.
pub(crate) struct AuthorizedLeases(LeaseNonces);

/// Checks that the client may attach each key, which it may write, to its lease.
pub(crate) fn authorize_attachments<'a, 'k, W, P>(
    client: &'a W,
    puts: P,
    deadline: Instant,
) -> impl Future<Output = Result<AuthorizedLeases, Problem>> + Send + use<'a, 'k, W, P>
where
    W: Client,
    P: IntoIterator<Item = (LeaseId, &'k Key)>,
{
    let check = client.check_attachments(puts, deadline);
    check.map_ok(AuthorizedLeases)
}

/// A transaction that has passed all checks.
pub(crate) struct AdmittedTxn<'a> {
    sender: &'a TxnSender,
    txn: &'a Txn,
    idempotency_key: Option<IdempotencyKey>,
    nonces: &'a LeaseNonces,
    /// The error for `then` and for `otherwise`, if that branch would exceed a quota.
    exceeded: [Option<Problem>; 2],
    /// *Guards*: conditions that the router adds to the transaction. At a quota, `then` may add
    /// data only if it also frees as much. The guards ensure that the records that it shrinks or
    /// deletes have not changed since the check.
    guards: Vec<(Key, Condition)>,
    delay: Duration,
}

/// Checks the client's rights for both branches, because the commit chooses between them.
pub(crate) fn authorize_txn(client: &impl Client, txn: &Txn) -> Result<(), Problem> {
    for (key, _) in &txn.conditions {
        client.check_rights(AccessAction::Read, AccessTarget::Key(key.as_bytes()))?;
    }
    txn.actions()
        .try_for_each(|it| authorize_action(client, it))
}

fn authorize_action(client: &impl Client, action: &Action) -> Result<(), Problem> {
    let key = AccessTarget::Key(action.key.as_bytes());
    match action.kind {
        ActionKind::Get => client.check_rights(AccessAction::Read, key),
        ActionKind::DeleteSpan { .. } => {
            client.check_rights(AccessAction::Write, AccessTarget::Span(&action.span()))
        }
        _ => client.check_rights(AccessAction::Write, key),
    }
}

/// Returns true if one of `actions` is a put under a quota that has been reached.
pub(crate) fn is_at_quota<'a>(
    client: &impl Client,
    actions: impl IntoIterator<Item = &'a Action>,
) -> bool {
    storage::is_at_quota(client, actions.into_iter().filter_map(storage::change))
}

/// Checks the client's rights and the storage quotas. A branch that would exceed a quota fails only
/// if it is taken, unless the transaction has an idempotency key.
pub(crate) async fn admit_txn<'a>(
    client: &'a impl Client,
    txn: &'a Txn,
    leases: &'a AuthorizedLeases,
    idempotency_key: Option<IdempotencyKey>,
    deadline: Instant,
) -> Result<AdmittedTxn<'a>, Problem> {
    authorize_txn(client, txn)?;
    let conditions = txn.conditions.iter().map(|(key, it)| (key, it));
    comparisons::charge(client, conditions, deadline).await?;
    let mut admitted = AdmittedTxn {
        sender: client.txn_sender(),
        txn,
        idempotency_key,
        nonces: &leases.0,
        exceeded: [None, None],
        guards: Vec::new(),
        delay: Duration::ZERO,
    };
    if is_at_quota(client, txn.actions()) {
        // Boxed to keep the future of a transaction small.
        Box::pin(admitted.check_quotas(client, deadline)).await?;
    }

    let branches = [&txn.then, &txn.otherwise]
        .into_iter()
        .zip(&admitted.exceeded);
    let possible = branches.filter(|(_, exceeded)| exceeded.is_none());
    let changes = possible
        .flat_map(|(actions, _)| actions)
        .filter_map(storage::change);
    admitted.delay = storage::pace(client, changes, deadline)?;
    Ok(admitted)
}

impl AdmittedTxn<'_> {
    /// Sets `guards` and `exceeded` for a transaction that puts a key under a quota that has been
    /// reached. Fails if it is already certain that the transaction must be rejected.
    async fn check_quotas(
        &mut self,
        client: &impl Client,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let txn = self.txn;
        let has_conditions = !txn.conditions.is_empty();
        let check = async |actions: &[Action]| {
            let changes = Vec::from_iter(actions.iter().filter_map(storage::change));
            storage::check(client, &changes, |_| Consistency::Linearizable, deadline).await
        };

        // A failed condition selects `otherwise`, so guards can protect only `then`. They cannot be
        // combined with an idempotency key: the range would record the changed transaction, and
        // then reject a retry of the original.
        if let Verdict::Exceeds(problem, guards) = check(&txn.then).await? {
            let is_new = |guard: &_| !txn.conditions.contains(guard);
            match guards.map(|it| Vec::from_iter(it.into_iter().filter(is_new))) {
                Some(new) if new.is_empty() || self.idempotency_key.is_none() => self.guards = new,
                _ => self.exceeded[0] = Some(problem),
            }
        }
        if has_conditions && let Verdict::Exceeds(problem, _) = check(&txn.otherwise).await? {
            self.exceeded[1] = Some(problem);
        }

        let Some(exceeded) = self.exceeded.iter().flatten().next().cloned() else {
            return Ok(());
        };
        // A branch exceeds a quota. With an idempotency key, this may be the retry of a transaction
        // that was applied, so admit it only to get the recorded outcome. Without one, the
        // transaction can still succeed if its conditions select the other branch.
        match self.idempotency_key.as_mut().zip(txn.keys().min()) {
            Some((key, anchor)) => {
                storage::admit_retry(self.sender, anchor, key, exceeded, deadline).await?;
                self.exceeded = [None, None];
                Ok(())
            }
            None if has_conditions && self.exceeded.iter().any(Option::is_none) => Ok(()),
            None => Err(exceeded),
        }
    }

    /// Executes the transaction. See [`txn::execute`] for the arguments.
    ///
    /// # Errors
    /// Nothing was applied, unless the code is `OutcomeUnknown`.
    pub(crate) async fn execute<E: From<RequestError> + From<Problem>>(
        &self,
        deadline: Instant,
        reservation: impl Send + Sync + 'static,
        reserve_reads: impl FnMut(usize) -> bool + Clone + Send + 'static,
    ) -> Result<TxnResult, E> {
        let reservation = Arc::new(reservation);
        let mut guards = &self.guards[..];
        let [mut then_refusal, otherwise_refusal] = self.exceeded.clone();
        loop {
            // A refused branch is emptied, so that taking it changes nothing. `otherwise` must not
            // run either if only a guard has failed.
            let mut txn = self.txn.clone();
            txn.conditions.extend_from_slice(guards);
            if then_refusal.is_some() {
                txn.then.clear();
            }
            if otherwise_refusal.is_some() || !guards.is_empty() {
                txn.otherwise.clear();
            }

            let key = self.idempotency_key.clone();
            let (held, reads) = (reservation.clone(), reserve_reads.clone());
            let nonces = self.nonces.clone();
            let result = txn::execute(self.sender, txn, key, nonces, deadline, held, reads).await;
            let key = self.idempotency_key.as_ref();
            let result = result.map_err(|error| storage::explain_rejection(error, key))?;
            if result.succeeded || guards.is_empty() {
                let refusal = if result.succeeded {
                    then_refusal
                } else {
                    otherwise_refusal
                };
                if let Some(refusal) = refusal {
                    return Err(refusal.into());
                }
                wait(self.delay).await;
                return Ok(result);
            }

            // Either a guard or one of the client's conditions has failed, and nothing was written.
            // To find out which, run again without the guards and with `then` refused.
            let detail = "a key changed while the storage quota was being checked: retry";
            let changed = Problem::new(ProblemCode::Unavailable, detail);
            if self.txn.conditions.is_empty() {
                return Err(changed.into());
            }
            (guards, then_refusal) = (&[], Some(changed));
        }
    }
}

/// The writes of a transaction under span locks that have passed all checks.
pub(crate) struct AdmittedActions {
    writes: Vec<Action>,
    delay: Duration,
}

/// Checks the client's rights and the storage quotas for `writes`, whose keys are `locked`.
pub(crate) async fn admit_locked(
    client: &impl Client,
    locked: &LockedSpans,
    writes: Vec<Action>,
    deadline: Instant,
) -> Result<AdmittedActions, Problem> {
    writes
        .iter()
        .try_for_each(|it| authorize_action(client, it))?;

    let changes = Vec::from_iter(writes.iter().filter_map(storage::change));
    let at_lock = |key: &Key| match locked.parts(&Span::single(key)).first() {
        Some((_, revision)) => Consistency::Snapshot(*revision),
        None => Consistency::Linearizable,
    };
    // A verdict with guards means that the other writes free enough space. The locked records
    // cannot change before the commit, so the guards themselves are not needed.
    let verdict = storage::check(client, &changes, at_lock, deadline).await?;
    if let Verdict::Exceeds(problem, None) = verdict {
        return Err(problem);
    }
    let delay = storage::pace(client, changes, deadline)?;
    Ok(AdmittedActions { writes, delay })
}

/// Like [`txn::execute_locked`], for a `plan` that ends with [`admit_locked`].
pub(crate) async fn execute_locked<T, E, F>(
    sender: &TxnSender,
    locking: SpanTxn,
    leases: &AuthorizedLeases,
    deadline: Instant,
    mut plan: impl FnMut(LockedSpans) -> F + Send + 'static,
) -> Result<(Revision, T), E>
where
    T: Send + 'static,
    E: From<RequestError> + Send + 'static,
    F: Future<Output = Result<(AdmittedActions, T), E>> + Send + 'static,
{
    let plan = move |locked| {
        plan(locked).map_ok(|(admitted, output)| (admitted.writes, (admitted.delay, output)))
    };
    let nonces = leases.0.clone();
    let (revision, (delay, output)) =
        txn::execute_locked(sender, locking, nonces, deadline, plan).await?;
    wait(delay).await;
    Ok((revision, output))
}

/// Delays a response by the result of [`storage::pace`]. A delay before the write would hold its
/// locks, and let the sizes that were checked change.
async fn wait(delay: Duration) {
    if !delay.is_zero() {
        clock::sleep(delay).await;
    }
}
