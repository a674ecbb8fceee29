//! RPC service of the placement driver: store registration, heartbeats, ID allocation, the range
//! map and access streams, and the group's own Raft messages.
//!
//! Requests arrive on the connection's reader task, where small heartbeats are handled inline. A
//! large heartbeat or a request that waits for Raft runs in its own task.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::access::WatchAccessRequest;
use holdfast_common::proto::consistency_check::DivergenceReport;
use holdfast_common::proto::disk::SlowDiskReport;
use holdfast_common::proto::placement::{
    AllocateIdsRequest, CatchUpRequest, Error, IdBlock, JoinRequest, JoinResponse, MapEvent,
    MapVersion, MemberKind, RegisterRequest, RegisterResponse, StoreHeartbeat,
    StoreHeartbeatResponse, StoreStopping, WatchMapRequest,
};
use holdfast_common::proto::rollback::RestoreStateRequest;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{ErrorCode, PeerInfo, Reply, Request, Service, StreamReply};
use holdfast_common::testing::failpoint;
use holdfast_common::types::ids::{MemberId, StoreId};
use holdfast_common::types::role::Role;
use holdfast_raft::network::{Inbound, is_raft};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{access_watch, links, routers};
use crate::api::backup_config_json;
use crate::cluster::catch_up;
use crate::cluster::view::StoreHealth;
use crate::coordinator::leader_state::LeaderState;
use crate::coordinator::member::Member;
use crate::coordinator::reconcile;
use crate::fsm::command::{Command, PlacementResult, check_text, unexpected_result};
use crate::fsm::state::ClusterState;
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
    tasks: RequestTasks,
    watchers: Arc<Semaphore>,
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
        let tasks = RequestTasks {
            waiting_for_raft: Arc::new(Semaphore::new(MAX_TASKS)),
            heartbeat_bytes: Arc::new(Semaphore::new(MAX_QUEUED_HEARTBEAT_BYTES)),
        };
        let watchers = Arc::new(Semaphore::new(MAX_WATCHERS));
        Self {
            status,
            inbound,
            member,
            tasks,
            watchers,
            require_auth,
        }
    }

    /// Serves a stream until the watcher disconnects or this member loses leadership.
    fn watch(&self, member: Arc<Member>, kind: WatchKind, reply: Reply) {
        let Ok(permit) = self.watchers.clone().try_acquire_owned() else {
            return reply.fail(ErrorCode::Overloaded, "too many watchers");
        };

        tokio::spawn(with_permit(permit, async move {
            let mut stream = reply.into_stream();
            let end_error = match member.leader_state() {
                Ok(leader) => kind.stream(&member, &leader, &mut stream).await,
                Err(error) => Some(error),
            };
            if let Some(error) = end_error {
                // An error has the same encoding for every item type. Sending fails only if the
                // watcher has disconnected.
                let _ = stream.send(proto::encode(&Err::<(), Error>(error))).await;
            }
            stream.finish();
        }));
    }

    /// Handles a request. Returns `None` if decoding has rejected it.
    fn dispatch(&self, member: Arc<Member>, request: &Request, reply: Reply) -> Option<()> {
        let tasks = &self.tasks;
        match request.method {
            // Streams.
            method::PLACEMENT_WATCH_MAP => {
                let (watch, reply) = decode_request::<WatchMapRequest>(request, reply)?;
                let kind = match request.peer.role {
                    Role::Store => WatchKind::Stores,
                    _ => WatchKind::Map(watch.from),
                };
                self.watch(member, kind, reply);
            }
            method::PLACEMENT_WATCH_ACCESS => {
                let (WatchAccessRequest, reply) = decode_request(request, reply)?;
                self.watch(member, WatchKind::Access, reply);
            }

            // Stores.
            method::PLACEMENT_HEARTBEAT | method::PLACEMENT_HEARTBEAT_CHUNK => {
                admit_heartbeat(tasks, member, request.clone(), reply)
            }
            method::PLACEMENT_REPORT_DIVERGENCE => {
                let store_of = |report: &DivergenceReport| report.store;
                let (report, reply) = decode_store_report(&member, request, reply, store_of)?;
                let leader = member.leader_state();
                let result = leader.map(|leader| leader.handle_consistency_report(&member, report));
                respond(reply, &result);
            }
            method::PLACEMENT_REPORT_SLOW_DISK => {
                let store_of = |report: &SlowDiskReport| report.store;
                let (report, reply) = decode_store_report(&member, request, reply, store_of)?;
                let leader = member.leader_state();
                let result = leader.map(|leader| leader.handle_disk_status(&member, report));
                respond(reply, &result);
            }
            method::PLACEMENT_STORE_STOPPING => {
                let store_of = |report: &StoreStopping| report.store;
                let (report, reply) = decode_store_report(&member, request, reply, store_of)?;
                let leader = member.leader_state();
                let result = leader.map(|leader| leader.reports().record_stopping(report));
                respond(reply, &result);
            }
            method::PLACEMENT_REGISTER => {
                let (store, reply) = decode_request::<RegisterRequest>(request, reply)?;
                if request.peer.role == Role::Store && request.peer.name != store.name {
                    reply.fail(ErrorCode::Forbidden, "a store must register its own name");
                    return None;
                }
                tasks.spawn(reply, async move { register_store(&member, store).await });
            }
            method::PLACEMENT_ALLOCATE_IDS => {
                let (allocate, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move { allocate_ids(&member, allocate).await });
            }
            method::PLACEMENT_REPORT_CORRUPTION => {
                // The directory ID in the report proves its sender.
                let (lost, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move {
                    store_failure::handle_store_lost(&member, &lost).await
                });
            }
            method::PLACEMENT_RESTORE_STATE => {
                let store_of = |restore: &RestoreStateRequest| restore.store;
                let (restore, reply) = decode_store_report(&member, request, reply, store_of)?;
                tasks.spawn(reply, async move {
                    rollback::restore_state(&member, restore).await
                });
            }
            _ => self.dispatch_membership(member, request, reply)?,
        }
        Some(())
    }

    /// Like `dispatch`, for the requests about which processes are members and are healthy.
    fn dispatch_membership(
        &self,
        member: Arc<Member>,
        request: &Request,
        reply: Reply,
    ) -> Option<()> {
        let (tasks, require_auth, sender) = (&self.tasks, self.require_auth, request.peer.clone());
        match request.method {
            // Placement members.
            method::PLACEMENT_MEMBERS => respond(reply, &Ok(member.group.addresses())),
            method::PLACEMENT_JOIN => {
                let (join, reply) = decode_request(request, reply)?;
                tasks.spawn(
                    reply,
                    async move { join_member(&member, join, &sender).await },
                );
            }
            method::PLACEMENT_RETIRE_MEMBER => {
                let (id, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move {
                    replacement::retire_member(&member, id).await
                });
            }
            method::PLACEMENT_IS_MEMBER => {
                let (id, reply) = decode_request::<MemberId>(request, reply)?;
                let is_member = member.state().members.contains_key(&id);
                respond(reply, &member.leader_state().map(|_| is_member));
            }

            // Routers.
            method::PLACEMENT_ROUTER_HEARTBEAT => {
                let (heartbeat, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move {
                    routers::heartbeat(&member, heartbeat, &sender).await
                });
            }
            method::PLACEMENT_ROUTER_STOPPING => {
                let (id, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move { routers::deregister(&member, id).await });
            }
            method::PLACEMENT_BACKUP_CONFIG => respond(reply, &backup_config_json(member)),
            method::PLACEMENT_REPORT_BACKUP => {
                let ((revision, time_ms), reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move {
                    routers::report_backup(&member, revision, time_ms).await
                });
            }
            method::PLACEMENT_HEALTH => respond(reply, &routers::health(&member)),
            method::PLACEMENT_STORES => respond(reply, &routers::stores(&member)),
            method::PLACEMENT_CHANGE_ACCESS => {
                let (change, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move {
                    routers::change_access(&member, change, require_auth).await
                });
            }
            method::PLACEMENT_LEAVE => {
                let (leave, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move {
                    routers::leave(&member, leave, require_auth).await
                });
            }

            // All roles.
            method::PLACEMENT_HAS_CAUGHT_UP => {
                let (process, reply) = decode_request(request, reply)?;
                tasks.spawn(reply, async move { has_caught_up(&member, process).await });
            }
            method::PLACEMENT_REPORT_LINKS => {
                let (report, reply) = decode_request(request, reply)?;
                respond(reply, &links::record(&member, &report, &request.peer));
            }
            _ => reply.fail(ErrorCode::UnknownMethod, "unknown placement driver method"),
        }
        Some(())
    }
}

impl Service for PlacementService {
    fn call(&self, request: Request, reply: Reply) {
        match (request.method, self.member.get()) {
            (method, _) if is_raft(method) => self.inbound.handle(request, reply),
            (method::PLACEMENT_PROBE, _) => {
                if let Some((probe, reply)) = decode_request(&request, reply) {
                    reply.send(proto::encode(&self.status.handle_probe(probe)));
                }
            }
            (_, Some(member)) => _ = self.dispatch(member.clone(), &request, reply),
            // An error has the same encoding for every response type.
            (method::PLACEMENT_WATCH_MAP | method::PLACEMENT_WATCH_ACCESS, None) => {
                reply.fail(ErrorCode::Unavailable, &Error::NotBootstrapped.to_string())
            }
            (_, None) => respond::<()>(reply, &Err(Error::NotBootstrapped)),
        }
    }

    fn rejected_incarnation(&self, peer: &PeerInfo) {
        if peer.role == Role::Store
            && let Some(member) = self.member.get()
            && let Ok(leader) = member.leader_state()
        {
            leader.record_foreign_store(peer.node_id.into(), &peer.name, member.now());
        }
    }
}

/// The contents of a watch stream.
enum WatchKind {
    Map(Option<MapVersion>),
    Stores,
    Access,
}

impl WatchKind {
    async fn stream(
        self,
        member: &Member,
        leader: &Arc<LeaderState>,
        stream: &mut StreamReply,
    ) -> Option<Error> {
        match self {
            Self::Map(from) => stream_map_changes(member, leader, from, stream).await,
            Self::Stores => stream_store_addresses(member, leader, stream).await,
            Self::Access => access_watch::stream_rules(member, leader, stream).await,
        }
    }
}

/// Limits the requests that run in their own tasks.
#[derive(Clone)]
struct RequestTasks {
    waiting_for_raft: Arc<Semaphore>,
    heartbeat_bytes: Arc<Semaphore>,
}

impl RequestTasks {
    /// Handles a request that waits for Raft in a new task, or rejects it as overloaded.
    fn spawn<T: Serialize + 'static>(
        &self,
        reply: Reply,
        response: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) {
        let Ok(permit) = self.waiting_for_raft.clone().try_acquire_owned() else {
            return reply.fail(
                ErrorCode::Overloaded,
                "too many requests waiting for the placement group",
            );
        };
        tokio::spawn(with_permit(permit, async move {
            respond(reply, &response.await)
        }));
    }
}

/// Handles a small heartbeat immediately, and queues a large one.
fn admit_heartbeat(tasks: &RequestTasks, member: Arc<Member>, request: Request, reply: Reply) {
    let leader = match member.leader_state() {
        Ok(leader) if request.body.len() > MAX_INLINE_HEARTBEAT => leader,
        _ => return handle_heartbeat(tasks, member, &request, reply),
    };
    let reject = |reply: Reply| reply.fail(ErrorCode::Overloaded, "too many queued heartbeats");
    let bytes = u32::try_from(request.body.len()).unwrap_or(u32::MAX);
    let Ok(permit) = tasks.heartbeat_bytes.clone().try_acquire_many_owned(bytes) else {
        return reject(reply);
    };
    let tasks = tasks.clone();
    let handle = move || match request.deadline {
        Some(deadline) if deadline < clock::now() + HEARTBEAT_DEADLINE_MARGIN => reject(reply),
        _ => handle_heartbeat(&tasks, member, &request, reply),
    };
    tokio::spawn(with_permit(permit, async move {
        leader.bulk_work.run(handle).await
    }));
}

fn handle_heartbeat(tasks: &RequestTasks, member: Arc<Member>, request: &Request, reply: Reply) {
    let started = clock::now();
    let leader = match member.leader_state() {
        Ok(leader) => leader,
        Err(error) => return respond::<StoreHeartbeatResponse>(reply, &Err(error)),
    };
    let Some((heartbeat, reply)) = decode_request::<StoreHeartbeat>(request, reply) else {
        return;
    };

    let is_own = is_peer_store(&request.peer, heartbeat.store, &member.state());
    match is_own {
        Some(true) if request.method == method::PLACEMENT_HEARTBEAT_CHUNK => {
            respond(reply, &leader.handle_heartbeat_chunk(heartbeat));
        }
        Some(true) => {
            let checked = rollback::check_heartbeat(&member, &heartbeat);
            respond(
                reply,
                &checked.map(|()| leader.handle_heartbeat(&member, heartbeat)),
            );
        }
        Some(false) => reply.fail(
            ErrorCode::Forbidden,
            "heartbeat is for a different store than the sender",
        ),
        None => {
            let name = request.peer.name.clone();
            tasks.spawn::<StoreHeartbeatResponse>(reply, async move {
                Err(unknown_store_error(&member, &leader, heartbeat.store, &name).await)
            });
        }
    }
    METRICS.work_duration[WorkKind::Heartbeat].record(started.elapsed());
}

async fn with_permit(permit: OwnedSemaphorePermit, body: impl Future<Output = ()>) {
    let _permit = permit;
    body.await;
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

/// Decodes a store's report, and rejects it if it is about a different store.
fn decode_store_report<T: DeserializeOwned>(
    member: &Member,
    request: &Request,
    reply: Reply,
    store_of: impl Fn(&T) -> StoreId,
) -> Option<(T, Reply)> {
    let (report, reply) = decode_request(request, reply)?;
    if is_peer_store(&request.peer, store_of(&report), &member.state()) == Some(false) {
        reply.fail(
            ErrorCode::Forbidden,
            "report is for a different store than the sender",
        );
        return None;
    }
    Some((report, reply))
}

fn respond<T: Serialize>(reply: Reply, response: &Result<T, Error>) {
    reply.send(proto::encode(response));
}

/// Returns whether `peer` is the store `id`, or `None` if that store is unknown, removed or lost.
///
/// Compares names, because a certificate proves only a store's name. The ID in the handshake is
/// self-reported, and a store has none until it registers.
fn is_peer_store(peer: &PeerInfo, id: StoreId, state: &ClusterState) -> Option<bool> {
    let store = state.stores.get(&id).filter(|store| store.is_alive())?;
    Some(peer.role == Role::Store && peer.name == store.name)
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
) -> Result<RegisterResponse, Error> {
    let leader = member.leader_state()?;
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

    // A new store gets an ID, which rolled-back counters could allocate a second time.
    if store.identity.is_none() {
        member.wait_for_rollback_check().await;
    }
    check_not_running(member, &leader, &store)?;
    check_no_unknown_stores(member, &leader, &store)?;
    if store.identity.is_none() {
        replacement::replace_store(member, &store).await?;
    }

    let (name, now_ms) = (store.name.clone(), clock::wall_ms());
    let command = Command::RegisterStore { store, now_ms };
    match member.group.propose(&command).await? {
        PlacementResult::Registered(response) => {
            failpoint::reached(failpoint::CrashPoint::StoreRegistered);
            if let Err(Error::StateLost(id)) = &response {
                leader.record_unknown_store(*id, &name, member.now());
            }
            leader.wake();
            response
        }
        other => Err(unexpected_result(&other)),
    }
}

/// Rejects a store that registers from a new address while it still sends heartbeats from the old
/// one. It may be a copy of the data directory, and must wait until those heartbeats stop.
fn check_not_running(
    member: &Member,
    leader: &LeaderState,
    store: &RegisterRequest,
) -> Result<(), Error> {
    member.with_view(leader, |view| {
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
    })
}

/// Rejects new stores while running stores are missing from the state: see
/// [`crate::cluster::unknown_stores`].
fn check_no_unknown_stores(
    member: &Member,
    leader: &LeaderState,
    store: &RegisterRequest,
) -> Result<(), Error> {
    if store.identity.is_some() {
        return Ok(());
    }
    member.with_view(leader, |view| {
        match view.reports.unknown_stores.active(view.now).next() {
            Some((id, name)) => Err(Error::Unavailable(format!(
                "placement state was lost: store {name} (ID {id}) is running but unknown; no new \
             store can join until this is resolved"
            ))),
            None => Ok(()),
        }
    })
}

async fn allocate_ids(member: &Member, request: AllocateIdsRequest) -> Result<IdBlock, Error> {
    member.leader_state()?;
    member.wait_for_rollback_check().await;
    let count = request.count;
    let command = Command::AllocateIds { count };
    match member.group.propose(&command).await? {
        PlacementResult::Ids(response) => response,
        other => Err(unexpected_result(&other)),
    }
}

async fn has_caught_up(member: &Member, process: CatchUpRequest) -> Result<bool, Error> {
    let leader = member.leader_state()?;
    Ok(match process {
        CatchUpRequest::Member(id) => reconcile::has_caught_up(member, &leader, id),
        CatchUpRequest::Store(id, uptime) => {
            let scan =
                || member.with_view(&leader, |view| catch_up::has_caught_up(id, uptime, view));
            leader.bulk_work.run(scan).await
        }
    })
}

async fn join_member(
    member: &Member,
    mut join: JoinRequest,
    sender: &PeerInfo,
) -> Result<JoinResponse, Error> {
    let leader = member.leader_state()?;
    check_text("name", &join.name)?;
    check_text("rpc_address", &join.rpc_address)?;
    check_text("http_address", &join.http_address)?;
    member.group.member_list().check_join(&join)?;
    replacement::check_not_a_clone(member, &join).await?;

    if join.kind != MemberKind::Separate {
        if sender.name != join.name {
            return Err(Error::Invalid(
                "a server must join under its own name".into(),
            ));
        }
        replacement::replace_server(member, &join).await?;
        // The slots of these members stay free even if they have not joined yet.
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

/// Like [`stream_map_changes`], but omits the ranges, which stores do not use.
async fn stream_store_addresses(
    member: &Member,
    leader: &LeaderState,
    stream: &mut StreamReply,
) -> Option<Error> {
    let shared = member.group.shared();
    let mut changes = shared.hub().subscribe_stores();
    loop {
        let event = shared.hub().store_addresses(&shared.state());
        tokio::select! {
            sent = stream.send(proto::encode(&Ok::<MapEvent, Error>(event))) => sent.ok()?,
            () = leader.ended() => return Some(member.group.not_leader()),
        }
        tokio::select! {
            changed = changes.changed() => changed.ok()?,
            () = stream.closed() => return None,
            () = leader.ended() => return Some(member.group.not_leader()),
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
    let mut position = shared.hub().subscribe_map();
    let mut sent_version = from;
    loop {
        // Mark before reading, so that a change during the sends causes another round.
        position.mark_unchanged();
        let since = sent_version.map(|version| shared.hub().events(version, &shared.state()));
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
            tokio::select! {
                sent = stream.send(proto::encode(&Ok::<MapEvent, Error>(event))) => sent.ok()?,
                () = leader.ended() => return Some(member.group.not_leader()),
            }
            sent_version = Some(version);
            // A send that is within the stream's window does not yield.
            tokio::task::yield_now().await;
        }

        tokio::select! {
            changed = position.changed() => if changed.is_err() { return None },
            () = stream.closed() => return None,
            () = leader.ended() => return Some(member.group.not_leader()),
        }
    }
}
