//! RPC service of the placement driver: store registration, heartbeats, ID allocation, the range
//! map and access streams, and the group's own Raft messages.
//!
//! Requests arrive on the connection's reader task, where small heartbeats are handled inline. A
//! large heartbeat or a request that waits for Raft runs in its own task.
//!
//! A *member* is one process of the placement group. An *adoption* replaces a lost placement driver
//! with a new one, which rebuilds its state from the existing stores. A *rollback* is the return of
//! a disk to an older copy (`docs/internals/disk-rollback.md`). Expensive work goes through the
//! leader's `bulk_work` queue, which lets other tasks run between two items.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::access::WatchAccessRequest;
use holdfast_common::proto::consistency_check::DivergenceReport;
use holdfast_common::proto::placement::{
    CatchUpRequest, Error, IndexedKeysReport, JoinRequest, JoinResponse, MapEvent, MapVersion,
    MemberKind, RegisterRequest, RegisterResponse, StoreHeartbeat, StoreStopping, WatchMapRequest,
};
use holdfast_common::proto::rollback::RestoreStateRequest;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{ErrorCode, PeerInfo, Reply, Request, Service, StreamReply};
use holdfast_common::testing::failpoint;
use holdfast_common::types::ids::{MemberId, StoreId};
use holdfast_common::types::role::Role;
use holdfast_common::types::version::VersionReport;
use holdfast_raft::network::{Inbound, is_raft};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use super::{access_watch, links, routers, stats};
use crate::api::backup_config_json;
use crate::cluster::catch_up;
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::coordinator::access::sync_revocations;
use crate::coordinator::event_loop::start_operators;
use crate::coordinator::leader_state::LeaderState;
use crate::coordinator::member::Member;
use crate::coordinator::reconcile;
use crate::fsm::command::{Command, PlacementResult, check_text, unexpected_result};
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::bootstrap::SharedStatus;
use crate::metrics::{METRICS, WorkKind};
use crate::recovery::rollback;
use crate::recovery::{replacement, store_failure};

/// Maximum number of concurrent requests waiting for Raft.
const MAX_TASKS: usize = 1_024;

/// Size in bytes above which a heartbeat is queued. That is a few hundred replica reports.
const MAX_INLINE_HEARTBEAT: usize = 16 << 10;

/// Maximum total size of the queued heartbeats.
const MAX_QUEUED_HEARTBEAT_BYTES: usize = 64 << 20;

/// A queued heartbeat is rejected if its deadline is closer than this. A store that misses the
/// response sends its report again, so the work would be wasted.
const HEARTBEAT_DEADLINE_MARGIN: Duration = Duration::from_millis(250);

/// Maximum number of concurrent watch streams.
const MAX_WATCHERS: usize = 4_096;

/// Maximum number of labels per store.
const MAX_LABELS: usize = 32;

/// The RPC service of a member. Until the member has joined, it serves only status probes.
pub struct PlacementService {
    status: Arc<SharedStatus>,
    inbound: Inbound<PlacementStateMachine>,
    member: Arc<OnceLock<Arc<Member>>>,
    limits: Limits,
    /// True if admin requests need a credential even if the access rules do not require one.
    require_auth: bool,
}

impl PlacementService {
    /// Creates the service. `member` is set once the member has joined.
    pub fn new(
        status: Arc<SharedStatus>,
        inbound: Inbound<PlacementStateMachine>,
        member: Arc<OnceLock<Arc<Member>>>,
        require_auth: bool,
    ) -> Self {
        let limits = Limits {
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
            waiting_for_raft: Arc::new(Semaphore::new(MAX_TASKS)),
            heartbeat_bytes: Arc::new(Semaphore::new(MAX_QUEUED_HEARTBEAT_BYTES)),
        };
        Self {
            status,
            inbound,
            member,
            limits,
            require_auth,
        }
    }

    /// Handles a request. Returns `None` if decoding has rejected it.
    fn dispatch(&self, call: Call) -> Option<()> {
        let member = call.member.clone();
        let sender = call.request.peer.clone();

        // An adoption loses the access rules, although authentication may have been on.
        let require_auth = self.require_auth || member.is_locked_by_adoption();
        match call.request.method {
            // Streams.
            method::PLACEMENT_WATCH_MAP => {
                let (watch, call) = call.decode::<WatchMapRequest>()?;
                call.watch(match sender.role {
                    Role::Store => WatchKind::Stores,
                    _ => WatchKind::Map(watch.from),
                });
            }
            method::PLACEMENT_WATCH_ACCESS => {
                let (WatchAccessRequest, call) = call.decode()?;
                call.watch(WatchKind::Access);
            }

            // Stores.
            method::PLACEMENT_HEARTBEAT | method::PLACEMENT_HEARTBEAT_CHUNK => {
                admit_heartbeat(call)
            }
            method::PLACEMENT_REPORT_DIVERGENCE => {
                let (report, call) = call.decode_report(|it: &DivergenceReport| it.store)?;
                call.on_leader(|leader| leader.handle_consistency_report(&member, report));
            }

            method::PLACEMENT_REPORT_INDEXED_KEYS => {
                let (report, call) = call.decode_report(|it: &IndexedKeysReport| it.store)?;
                call.on_leader(|leader| leader.reports.lock().record_indexed_keys(report));
            }
            method::PLACEMENT_STORE_STOPPING => {
                let (report, call) = call.decode_report(|it: &StoreStopping| it.store)?;
                call.on_leader(|leader| leader.reports.lock().record_stopping(report));
            }
            method::PLACEMENT_REGISTER => {
                let (store, call) = call.decode::<RegisterRequest>()?;
                if sender.role == Role::Store && sender.name != store.name {
                    call.forbid("a store must register its own name");
                    return None;
                }
                call.spawn(async move { register_store(&member, store, &sender).await });
            }
            method::PLACEMENT_REPORT_CORRUPTION => {
                // The report has the ID of the store's data directory, which proves its sender. So
                // the check of `decode_report` is not needed.
                let (lost, call) = call.decode()?;
                call.spawn(async move { store_failure::handle_store_lost(&member, &lost).await });
            }
            method::PLACEMENT_RESTORE_STATE => {
                let (restore, call) = call.decode_report(|it: &RestoreStateRequest| it.store)?;
                call.spawn(async move { rollback::restore_state(&member, restore).await });
            }

            // Placement members.
            method::PLACEMENT_MEMBERS => call.respond(Ok(member.group.addresses())),
            method::PLACEMENT_JOIN => call.handle(|member, join| join_member(member, join, sender)),
            method::PLACEMENT_RETIRE_MEMBER => call.handle(replacement::retire_member),
            method::PLACEMENT_COPY_HISTORY => {
                let (request, call) = call.decode()?;
                call.respond(Ok(member.history.lock().respond(&request)));
            }
            method::PLACEMENT_IS_MEMBER => {
                let ((id, report), call) = call.decode::<(MemberId, VersionReport)>()?;
                call.on_leader(|leader| {
                    let state = member.state();
                    let record = state.members.get(&id);
                    if record.is_some_and(|it| it.name == sender.name) {
                        let members = &mut leader.reports.lock().members;
                        members.insert(id, (member.now(), report));
                    }
                    record.is_some()
                });
            }

            // Routers.
            method::PLACEMENT_ROUTER_HEARTBEAT => {
                call.handle(|member, heartbeat| routers::heartbeat(member, heartbeat, sender))
            }
            method::PLACEMENT_ROUTER_STOPPING => call.handle(routers::deregister),
            method::PLACEMENT_BACKUP_CONFIG => call.respond(backup_config_json(member)),
            method::PLACEMENT_REPORT_BACKUP => call.handle(routers::report_backup),
            method::PLACEMENT_HEALTH => call.respond(routers::health(&member)),
            method::PLACEMENT_STORES => call.respond(routers::stores(&member)),
            method::PLACEMENT_CHANGE_ACCESS => {
                call.handle(|member, change| routers::change_access(member, change, require_auth))
            }
            method::PLACEMENT_LEAVE => {
                call.handle(|member, leave| routers::leave(member, leave, require_auth))
            }

            // All roles.
            method::PLACEMENT_SYNC_REVOCATIONS => {
                let (request, call) = call.decode()?;
                let response = sync_revocations(call.member.clone(), request, sender);
                let failure = |error| proto::encode(&Err::<(), Error>(error));
                call.spawn_encoded(async move { response.await.unwrap_or_else(failure) });
            }
            method::PLACEMENT_REPORT_TLS_ERROR => {
                let (reason, call) = call.decode::<String>()?;
                call.on_leader(|leader| {
                    let errors = &mut leader.reports.lock().tls.reload_errors;
                    errors.record(&sender.name, &reason, member.now());
                });
            }
            method::PLACEMENT_REPORT_STATS => {
                let (report, call) = call.decode()?;
                call.respond(stats::record(&member, report, &sender));
            }
            method::PLACEMENT_HAS_CAUGHT_UP => call.handle(has_caught_up),
            method::PLACEMENT_REPORT_LINKS => {
                let (report, call) = call.decode()?;
                call.respond(links::record(&member, &report, &sender));
            }
            _ => call
                .reply
                .fail(ErrorCode::UnknownMethod, "unknown placement driver method"),
        }
        Some(())
    }
}

impl Service for PlacementService {
    fn call(&self, request: Request, reply: Reply) {
        let not_running = || {
            if self.status.has_cluster() {
                Error::Unavailable("the placement member is still starting".to_owned())
            } else {
                Error::NotBootstrapped
            }
        };
        match (request.method, self.member.get()) {
            (method, _) if is_raft(method) => self.inbound.handle(request, reply),
            (method::PLACEMENT_PROBE, _) => {
                if let Some((probe, reply)) = decode_request(&request, reply) {
                    let mut status = self.status.handle_probe(probe);
                    if let Some(member) = self.member.get() {
                        status.replaces = member.state().recovery.replaces.clone();
                    }
                    reply.send(proto::encode(&status));
                }
            }
            (_, Some(member)) => {
                self.dispatch(Call {
                    member: member.clone(),
                    limits: self.limits.clone(),
                    request,
                    reply,
                });
            }
            (method::PLACEMENT_WATCH_MAP | method::PLACEMENT_WATCH_ACCESS, None) => {
                reply.fail(ErrorCode::Unavailable, &not_running().to_string())
            }
            // An error has the same encoding for every response type.
            (_, None) => reply.send(proto::encode(&Err::<(), _>(not_running()))),
        }
    }

    fn rejected_other_bootstrap(&self, peer: &PeerInfo) {
        // The handshake has rejected a peer of a cluster with the same certificates but another
        // bootstrap ID. Record such stores: health uses them to detect lost placement state.
        if peer.role == Role::Store
            && let Some(member) = self.member.get()
            && let Ok(leader) = member.leader_state()
        {
            let foreign = &mut leader.reports.lock().foreign_stores;
            foreign.record(peer.node_id.into(), &peer.name, member.now());
        }
    }
}

/// Limits the requests that run in their own tasks.
#[derive(Clone)]
struct Limits {
    watchers: Arc<Semaphore>,
    waiting_for_raft: Arc<Semaphore>,
    heartbeat_bytes: Arc<Semaphore>,
}

/// The contents of a watch stream.
enum WatchKind {
    Map(Option<MapVersion>),
    Stores,
    Access,
}

/// A request to a member that has joined its cluster.
struct Call {
    member: Arc<Member>,
    limits: Limits,
    request: Request,
    reply: Reply,
}

impl Call {
    /// Decodes the request, or rejects it.
    fn decode<T: DeserializeOwned>(self) -> Option<(T, Self)> {
        let (message, reply) = decode_request(&self.request, self.reply)?;
        Some((message, Self { reply, ..self }))
    }

    /// Decodes a store's report, and rejects it if it is about a different store.
    fn decode_report<T: DeserializeOwned>(self, store_of: fn(&T) -> StoreId) -> Option<(T, Self)> {
        let (report, call) = self.decode()?;
        if call.is_from(store_of(&report)) == Some(false) {
            call.forbid("report is for a different store than the sender");
            return None;
        }
        Some((report, call))
    }

    /// Returns whether the store `id` is the sender, or `None` if it is unknown, removed or lost.
    ///
    /// Compares names, because a certificate proves only a store's name. The ID in the handshake is
    /// self-reported, and a store has none until it registers.
    fn is_from(&self, id: StoreId) -> Option<bool> {
        let state = self.member.state();
        let peer = &self.request.peer;
        let store = state.stores.get(&id).filter(|store| store.is_alive())?;
        Some(peer.role == Role::Store && peer.name == store.name)
    }

    fn forbid(self, reason: &str) {
        self.reply.fail(ErrorCode::Forbidden, reason);
    }

    fn overloaded(self, reason: &str) {
        self.reply.fail(ErrorCode::Overloaded, reason);
    }

    fn respond<T: Serialize>(self, response: Result<T, Error>) {
        self.reply.send(proto::encode(&response));
    }

    /// Responds with the result of `handler` if this member is the leader.
    fn on_leader<T: Serialize>(self, handler: impl FnOnce(Arc<LeaderState>) -> T) {
        let response = self.member.leader_state().map(handler);
        self.respond(response);
    }

    /// Decodes the request and [spawns](Self::spawn) its handler.
    fn handle<Q: DeserializeOwned, T: Serialize, F>(self, handler: impl FnOnce(Arc<Member>, Q) -> F)
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        if let Some((request, call)) = self.decode() {
            let response = handler(call.member.clone(), request);
            call.spawn(response);
        }
    }

    /// Handles a request that waits for Raft in a new task, or rejects it as overloaded.
    fn spawn<T: Serialize>(self, work: impl Future<Output = Result<T, Error>> + Send + 'static) {
        self.spawn_encoded(async move { proto::encode(&work.await) });
    }

    /// Like [`Self::spawn`], for `work` that encodes its response.
    fn spawn_encoded(self, work: impl Future<Output = Bytes> + Send + 'static) {
        let Ok(permit) = self.limits.waiting_for_raft.clone().try_acquire_owned() else {
            return self.overloaded("too many requests waiting for the placement group");
        };
        let reply = self.reply;
        tokio::spawn(async move {
            let _permit = permit;
            reply.send(work.await);
        });
    }

    /// Serves a stream until the watcher disconnects or this member loses leadership.
    fn watch(self, kind: WatchKind) {
        let Ok(permit) = self.limits.watchers.clone().try_acquire_owned() else {
            return self.overloaded("too many watchers");
        };

        let Self { member, reply, .. } = self;
        tokio::spawn(async move {
            let _permit = permit;
            let mut stream = reply.into_stream();
            if let Some(error) = serve_stream(&member, kind, &mut stream).await {
                // An error has the same encoding for every item type. Sending fails only if the
                // watcher has disconnected.
                let _ = stream.send(proto::encode(&Err::<(), Error>(error))).await;
            }
            stream.finish();
        });
    }
}

/// Handles a small heartbeat immediately, and queues a large one.
fn admit_heartbeat(call: Call) {
    let leader = match call.member.leader_state() {
        Ok(leader) if call.request.body.len() > MAX_INLINE_HEARTBEAT => leader,
        _ => return handle_heartbeat(call),
    };
    let reject = |call: Call| call.overloaded("too many queued heartbeats");
    let bytes = u32::try_from(call.request.body.len()).unwrap_or(u32::MAX);
    let queue = call.limits.heartbeat_bytes.clone();
    let Ok(permit) = queue.try_acquire_many_owned(bytes) else {
        return reject(call);
    };

    let handle = move || match call.request.deadline {
        Some(deadline) if deadline < clock::now() + HEARTBEAT_DEADLINE_MARGIN => reject(call),
        _ => handle_heartbeat(call),
    };
    tokio::spawn(async move {
        let _permit = permit;
        leader.bulk_work.run(handle).await
    });
}

fn handle_heartbeat(call: Call) {
    let started = clock::now();
    let member = call.member.clone();
    let sender = call.request.peer.clone();
    let leader = match member.leader_state() {
        Ok(leader) => leader,
        Err(error) => return call.respond::<()>(Err(error)),
    };
    let Some((heartbeat, call)) = call.decode::<StoreHeartbeat>() else {
        return;
    };

    match call.is_from(heartbeat.store) {
        Some(true) if call.request.method == method::PLACEMENT_HEARTBEAT_CHUNK => {
            call.respond(leader.handle_heartbeat_chunk(heartbeat));
        }
        Some(true) => {
            let checked = rollback::check_heartbeat(&member, &heartbeat);
            call.respond(checked.map(|()| leader.handle_heartbeat(&member, heartbeat)));
        }
        Some(false) => call.forbid("heartbeat is for a different store than the sender"),
        None => call.spawn::<()>(async move {
            Err(unknown_store_error(&member, &leader, heartbeat.store, &sender.name).await)
        }),
    }
    METRICS.work_duration[WorkKind::Heartbeat].record(started.elapsed());
}

fn decode_request<T: DeserializeOwned>(request: &Request, reply: Reply) -> Option<(T, Reply)> {
    match proto::decode(&request.body) {
        Ok(message) => Some((message, reply)),
        Err(error) => {
            reply.fail(ErrorCode::BadRequest, &error.to_string());
            None
        }
    }
}

/// Returns the error for a heartbeat from a store that this member does not know. The store may
/// have registered with a newer leader, so a ReadIndex rules that out before the store is rejected.
async fn unknown_store_error(
    member: &Member,
    leader: &LeaderState,
    id: StoreId,
    name: &str,
) -> Error {
    if let Err(error) = member.group.read_barrier().await {
        return error;
    }
    let reason = {
        let state = member.state();
        if state.live_stores().any(|store| store.id == id) {
            return Error::Unavailable("the store has just registered; retry".to_owned());
        }
        state.unregistered_store_error(id, |store| store.name == name)
    };
    if let Error::StateLost(_) = reason {
        leader.record_unknown_store(id, name, member.now());
    }
    reason
}

async fn register_store(
    member: &Member,
    store: RegisterRequest,
    sender: &PeerInfo,
) -> Result<RegisterResponse, Error> {
    let leader = member.leader_state()?;
    check_version(member, sender)?;
    check_text("name", &store.name)?;
    check_text("rpc_address", &store.rpc_address)?;
    check_text("http_address", &store.http_address)?;
    if store.labels.len() > MAX_LABELS {
        return Err(Error::Invalid(format!(
            "a store can have at most {MAX_LABELS} labels"
        )));
    }
    for (name, value) in &store.labels {
        check_text("label", name)?;
        check_text("label", value)?;
    }

    // A new store gets an ID from a counter. If this member's state was rolled back or lost, that
    // ID may already be in use, so rule out both first.
    if store.identity.is_none() {
        member.wait_for_rollback_check().await;
        member.with_view(&leader, check_no_unknown_stores)?;
        replacement::replace_store(member, &store).await?;
    }
    member.with_view(&leader, |view| check_not_running(&store, view))?;

    let name = store.name.clone();
    let now_ms = clock::wall_ms();
    let command = Command::RegisterStore { store, now_ms };
    match member.group.propose(&command).await? {
        PlacementResult::Registered(response) => {
            failpoint::reached(failpoint::CrashPoint::StoreRegistered);
            if let Err(Error::StateLost(id)) = &response {
                leader.record_unknown_store(*id, &name, member.now());
            }
            // Start creating the initial ranges, if there are none. If this fails, the store
            // registers again, so no store runs in a cluster without ranges.
            if response.is_ok() {
                start_operators(member, &leader, |planner| planner.add_initial_ranges()).await?;
            }
            leader.wake();
            response
        }
        other => Err(unexpected_result(&other)),
    }
}

/// Rejects a sender whose binary does not support the cluster version. The handshake normally does
/// that, but it uses this member's saved version, which can lag behind the replicated state. Once
/// that has caught up, the sender's retry fails in the handshake, which makes the sender exit.
fn check_version(member: &Member, sender: &PeerInfo) -> Result<(), Error> {
    let state = member.state();
    let theirs = sender.versions.state();
    let version = theirs.map_or(state.version, |it| it.merge(state.version));
    let mut checked = sender.versions.supported().check(version);

    // A store from before an adoption knows the cluster's real version. Check that this binary
    // supports it, or an adoption by too new a release would finalize the upgrade of the old
    // stores.
    if let Some(theirs) = theirs
        && sender.role == Role::Store
        && state.is_adoptable_store(sender.node_id.into())
    {
        checked = checked.and(member.client.versions().supported().check(theirs));
    }
    checked.map_err(|error| Error::Unavailable(error.to_string()))
}

/// Rejects a store that registers from a new address while it still sends heartbeats from the old
/// one. It may be a copy of the data directory, and must wait until those heartbeats stop.
/// So must a store that claims the address of another.
fn check_not_running(store: &RegisterRequest, view: &ClusterView<'_>) -> Result<(), Error> {
    let mut others = view.state.live_stores().filter(|it| it.name != store.name);
    if let Some(owner) = others.find(|it| {
        it.rpc_address == store.rpc_address && view.store_health(it.id) == StoreHealth::Up
    }) {
        return Err(Error::Unavailable(format!(
            "the address {} belongs to the running store {}: check --advertise",
            store.rpc_address, owner.name
        )));
    }

    let existing = store
        .identity
        .and_then(|(_, id)| view.state.stores.get(&id));
    let moved = existing.filter(|existing| existing.rpc_address != store.rpc_address);
    match moved.filter(|existing| view.store_health(existing.id) == StoreHealth::Up) {
        Some(existing) => Err(Error::Unavailable(format!(
            "store {} is still sending heartbeats from {}: is this data directory a copy?",
            existing.name, existing.rpc_address
        ))),
        None => Ok(()),
    }
}

/// Rejects new stores while running stores are missing from the state: see
/// [`crate::cluster::unknown_stores`].
fn check_no_unknown_stores(view: &ClusterView<'_>) -> Result<(), Error> {
    match view.reports.unknown_stores.active(view.now).next() {
        Some((id, name)) => Err(Error::Unavailable(format!(
            "placement state was lost: store {name} (ID {id}) is running but unknown; no new \
             store can join until this is resolved"
        ))),
        None => Ok(()),
    }
}

async fn has_caught_up(member: Arc<Member>, process: CatchUpRequest) -> Result<bool, Error> {
    let leader = member.leader_state()?;
    Ok(match process {
        CatchUpRequest::Member(id) => reconcile::has_caught_up(&member, &leader, id),
        CatchUpRequest::Store(id, uptime) => {
            let scan =
                || member.with_view(&leader, |view| catch_up::has_caught_up(id, uptime, view));
            leader.bulk_work.run(scan).await
        }
    })
}

async fn join_member(
    member: Arc<Member>,
    mut join: JoinRequest,
    sender: Arc<PeerInfo>,
) -> Result<JoinResponse, Error> {
    let leader = member.leader_state()?;
    check_version(&member, &sender)?;
    check_text("name", &join.name)?;
    check_text("rpc_address", &join.rpc_address)?;
    check_text("http_address", &join.http_address)?;
    member.group.member_list().check_join(&join)?;
    replacement::check_not_a_clone(&member, &join).await?;

    if join.kind != MemberKind::Separate {
        if sender.name != join.name {
            return Err(Error::Invalid(
                "a server must join under its own name".into(),
            ));
        }
        replacement::replace_server(&member, &join).await?;
        // Pass on the names of the configured members, so that the server does not take the member
        // ID of one that has not joined yet.
        join.members = member.group.configured_names();
    }
    match member.group.propose(&Command::AdmitMember(join)).await? {
        PlacementResult::Joined(response) => {
            leader.wake();
            response
        }
        other => Err(unexpected_result(&other)),
    }
}

/// Returns the error that ended the stream, or `None` if the watcher disconnected.
async fn serve_stream(member: &Member, kind: WatchKind, stream: &mut StreamReply) -> Option<Error> {
    let leader = match member.leader_state() {
        Ok(leader) => leader,
        Err(error) => return Some(error),
    };
    let sending = async {
        match kind {
            WatchKind::Map(from) => stream_map_changes(member, &leader, from, stream).await,
            WatchKind::Stores => stream_store_addresses(member, stream).await,
            WatchKind::Access => access_watch::stream_rules(member, &leader, stream).await,
        }
    };
    let ended = leader.ended.run_until_cancelled(sending).await;
    ended.unwrap_or_else(|| Some(member.group.not_leader()))
}

/// Like [`stream_map_changes`], but omits the ranges, which stores do not use.
async fn stream_store_addresses(member: &Member, stream: &mut StreamReply) -> Option<Error> {
    let shared = member.group.shared();
    let mut changes = shared.hub().stores.subscribe();
    loop {
        let event = shared.hub().store_addresses(&shared.state());
        let item = proto::encode(&Ok::<MapEvent, Error>(event));
        stream.send(item).await.ok()?;
        tokio::select! {
            changed = changes.changed() => changed.ok()?,
            () = stream.closed() => return None,
        }
    }
}

/// Streams the whole range map, or the changes since `from`, followed by every later change.
/// Returns the error that ended the stream, or `None` if the watcher disconnected.
async fn stream_map_changes(
    member: &Member,
    leader: &LeaderState,
    from: Option<MapVersion>,
    stream: &mut StreamReply,
) -> Option<Error> {
    let shared = member.group.shared();
    let mut position = shared.hub().map.subscribe();
    let mut sent_version = from;
    loop {
        // Mark before reading, so that a change during the sends causes another round.
        position.mark_unchanged();
        let since = match sent_version {
            Some(version) if shared.hub().is_far_behind(version) => {
                let list_changes = || shared.hub().events(version, &shared.state());
                Some(leader.bulk_work.run(list_changes).await)
            }
            Some(version) => Some(shared.hub().events(version, &shared.state())),
            None => None,
        };
        let pages = match (since, from == sent_version) {
            (Some(Ok(pages)), _) => pages,
            // If the initial position is too old, send the whole map. A watcher that falls behind
            // in mid-stream must reconnect.
            (None | Some(Err(_)), true) => {
                let list_ranges = || shared.hub().full_map(&shared.state());
                leader.bulk_work.run(list_ranges).await
            }
            (_, false) => {
                return Some(Error::Unavailable("watcher fell too far behind".to_owned()));
            }
        };

        // An ordinary update has one page, and must not wait behind other watchers' full maps.
        let is_bulk = pages.len() > 1;
        for page in pages {
            let build = || {
                member.with_view(leader, |view| {
                    page.into_event(view.state, |id| Some(view.reports.leader(id)?.store))
                })
            };
            let event = if is_bulk {
                leader.bulk_work.run(build).await
            } else {
                build()
            };
            let version = event.version;
            let item = proto::encode(&Ok::<MapEvent, Error>(event));
            stream.send(item).await.ok()?;
            sent_version = Some(version);
            // A send that is within the stream's window does not yield.
            tokio::task::yield_now().await;
        }

        tokio::select! {
            changed = position.changed() => if changed.is_err() { return None },
            () = stream.closed() => return None,
        }
    }
}
