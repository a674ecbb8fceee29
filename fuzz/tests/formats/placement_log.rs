//! Generates the placement driver's *replay log*: commands that every later release must apply with
//! the same results and the same state (see `replay`).
//!
//! The commands cover each kind of command and its rejections, so many are repeated or invalid on
//! purpose. This file asserts no results. They are recorded, under the name of each case, in
//! `tests/fixtures/VERSION/placement.txt`.
//!
//! * `each` and `log.push` append cases on whose state the later ones build.
//! * `log.undone` appends a case whose effect is discarded. A name such as "257 rules" is one more
//!   than a limit of the state machine.
//! * `log.limit` searches a range of sizes for the largest that is accepted, and appends a
//!   discarded case for that size and for the next.

use bytes::Bytes;
use holdfast_api::rule::RuleSpec;
use holdfast_common::proto;
use holdfast_common::proto::access::{
    Access, AccessChange, Authenticator, Credential, KeyRange, Password, Permission, RateLimits,
    User,
};
use holdfast_common::proto::placement::{JoinRequest, MemberKind, RegisterRequest};
use holdfast_common::proto::revocation::{Issuer, RevokedCerts};
use holdfast_common::proto::rollback::IdWatermarks;
use holdfast_common::types::ids::{ClusterId, MemberId, OperatorId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::version::{ClusterVersion, VersionState};
use holdfast_placement::fsm::command::{Command, StateChanges};
use holdfast_placement::fsm::rules::Rule;
use holdfast_placement::fsm::snapshot::StateSnapshot;
use holdfast_placement::fsm::state::{
    BackupStatus, ClusterState, MemberRecord, RestoreRecord, RouterRecord, StoreIntent,
};
use holdfast_placement::operator::{OperatorIntent, OperatorKind, OperatorStatus};
use holdfast_placement::plan::Planner;
use holdfast_raft::types::SnapshotMeta;
use xxhash_rust::xxh3::xxh3_64;

use crate::NEWEST;
use crate::replay::{self, Coverage, Entry, Log, Machine, describe};

const CLUSTER: ClusterId = ClusterId(8);

#[test]
fn placement_apply_rules_are_frozen() {
    replay::check::<ClusterState>("placement", |log| {
        members(log);
        stores(log);
        access(log);
        ranges_and_operators(log);
        settings_and_records(log);
        quotas(log);
    });
}

impl Machine for ClusterState {
    fn initial() -> Self {
        Self::default()
    }

    fn apply(&mut self, (_, entry): &Entry, coverage: &mut Coverage) -> (Bytes, Vec<String>) {
        let command: Command = proto::LOG.decode(entry).expect("a released entry decodes");
        coverage.add(&command);
        match &command {
            Command::ChangeAccess(change, _) => coverage.add::<AccessChange>(change),
            Command::SetStoreIntent { intent, .. } => coverage.add(intent),
            _ => {}
        }
        let result = Self::apply(self, &command, &mut StateChanges::default());
        (proto::encode(&result), vec![describe(&result)])
    }

    fn checksum(&self) -> u64 {
        xxh3_64(&StateSnapshot::new(&SnapshotMeta::default(), self.clone()).encode())
    }
}

fn entries(commands: impl IntoIterator<Item = Command>) -> Vec<Entry> {
    Vec::from_iter(commands.into_iter().map(|it| (0, proto::LOG.encode(&it))))
}

/// Appends each command as a case of its own.
fn each(log: &mut Log<ClusterState>, name: &str, commands: impl IntoIterator<Item = Command>) {
    for entry in entries(commands) {
        log.push(name, [entry]);
    }
}

fn members(log: &mut Log<ClusterState>) {
    let join = |name: &str, directory_id, id: Option<u64>, kind| JoinRequest {
        name: name.into(),
        members: vec!["p1".into(), "p2".into()],
        identity: id.map(|id| (CLUSTER, MemberId(id))),
        directory_id,
        rpc_address: format!("{name}:1"),
        http_address: format!("{name}:2"),
        kind,
    };
    let admit = |name, directory, id, kind| Command::AdmitMember(join(name, directory, id, kind));
    let (separate, server) = (MemberKind::Separate, MemberKind::Server { has_store: true });
    let bootstrap = |member_id| Command::Bootstrap {
        cluster: CLUSTER,
        member_id: MemberId(member_id),
        member: MemberRecord {
            directory_id: 1,
            ..MemberRecord::reserved("p1", "p1:1")
        },
        settings: [("max_operators".into(), "9".into())].into(),
        version: NEWEST,
    };
    // A member ID is `slot + 100 * generation`. The founder has a later generation if it adopts a
    // cluster whose placement state is lost.
    log.undone("adoption", entries([bootstrap((100 << 40) + 1)]));
    each(
        log,
        "bootstrap",
        [admit("p2", 2, None, separate), bootstrap(1), bootstrap(2)],
    );

    let (active, required) = (NEWEST, ClusterVersion(9, 9));
    let versions = [
        VersionState { active, required },
        VersionState::at(ClusterVersion(0, 1)),
    ];
    log.undone("version", entries(versions.map(Command::RaiseVersion)));

    log.limit("member slots", 2..=999, |count| {
        let mut join = join("s9", 9, None, server);
        join.members = vec![String::new(); count];
        entries([Command::AdmitMember(join)])
    });

    let reserve = || Command::ReserveMembers(vec![(MemberId(4), MemberRecord::reserved("p4", ""))]);
    let remove = |name: &str| Command::RemoveMember { name: name.into() };
    let mut same_address = join("p5", 5, None, separate);
    same_address.rpc_address = "p1:1".into();
    let commands = [
        admit("p2", 2, None, separate),
        admit("p2", 2, Some(2), separate),
        admit("p2", 9, None, separate),
        // A name that is not in the member list, and an ID that was never assigned.
        admit("p9", 9, None, separate),
        admit("p9", 9, Some(9), separate),
        Command::AdmitMember(same_address),
        admit("s3", 3, None, server),
        reserve(),
        reserve(),
        admit("p4", 4, None, separate),
        remove("p2"),
        remove("p2"),
        admit("p2", 2, Some(2), separate),
        admit("p2", 2, Some(2), server),
        admit("p2", 9, None, separate),
    ];
    each(log, "members", commands);
}

fn stores(log: &mut Log<ClusterState>) {
    // `identity` is the cluster ID and the store ID in the store's data directory.
    let register = |name: &str, directory_id, identity: Option<(u64, u64)>| {
        let store = RegisterRequest {
            name: name.into(),
            identity: identity.map(|(cluster, id)| (ClusterId(cluster), StoreId(id))),
            directory_id,
            rpc_address: format!("{name}:3"),
            http_address: format!("{name}:4"),
            labels: [("zone".into(), name.into())].into(),
        };
        Command::RegisterStore { store, now_ms: 1 }
    };
    let new = (1..=4).map(|id| register(&format!("s{id}"), id, None));
    log.push("new stores", entries(new));
    let commands = [
        // A retry and a restart succeed. Another cluster, another directory and an unknown ID fail.
        register("s1", 1, None),
        register("s1", 1, Some((8, 1))),
        register("s1", 1, Some((9, 1))),
        register("s1", 9, None),
        register("s9", 9, Some((8, 9))),
    ];
    each(log, "register", commands);

    let set_intent = |id, intent| Command::SetStoreIntent {
        store: StoreId(id),
        intent,
    };
    let intents = [
        StoreIntent::Draining,
        StoreIntent::Removed,
        StoreIntent::Lost,
        StoreIntent::Decommissioning,
        StoreIntent::Removed,
        StoreIntent::Active,
    ];
    each(
        log,
        "store intent",
        intents.map(|intent| set_intent(3, intent)),
    );
    let lose = |directory_id| Command::MarkStoreLost {
        store: StoreId(4),
        directory_id,
    };
    each(
        log,
        "lost store",
        [lose(9), lose(4), register("s4", 4, Some((8, 4)))],
    );

    let router = |incarnation| Command::RegisterRouter {
        address: format!("{incarnation:x}"),
        router: RouterRecord {
            name: "r".into(),
            incarnation,
        },
    };
    log.undone("4,097 routers", entries((0..=4_096).map(router)));
    let remove = Command::RemoveRouter { incarnation: 1 };
    each(log, "routers", [router(1), router(1), router(2), remove]);
}

fn ranges_and_operators(log: &mut Log<ClusterState>) {
    let mut planner = Planner::new(&log.machine);
    planner.add_initial_ranges();
    let initial = planner.finish(2).expect("a plan");
    each(log, "initial ranges", [initial.clone(), initial]);

    // A report of range `id` with this bounds version, and with `replica` as its only voter.
    let report = |id, span, bounds, replica| {
        Command::UpdateRanges(vec![Descriptor {
            id: RangeId(id),
            span,
            epoch: Epoch {
                bounds,
                membership: 1,
            },
            replicas: vec![Replica {
                id: ReplicaId(replica),
                store: StoreId(1),
                role: Role::Voter,
            }],
        }])
    };
    let end = |id, status| Command::EndOperator {
        id: OperatorId(id),
        status,
        now_ms: 4,
    };
    let advance = |id, step| Command::AdvanceOperator {
        id: OperatorId(id),
        step,
        now_ms: 3,
    };
    let commands = [
        report(1, Span::everything(), 1, 9),
        report(1, Span::everything(), 1, 4),
        report(1, Span::everything(), 1, 2),
        report(3, Span::system(), 1, 4),
        advance(1, 1),
        advance(1, 0),
        end(2, OperatorStatus::Done),
        end(2, OperatorStatus::Done),
    ];
    each(log, "first reports", commands);

    let plan = |state: &ClusterState, kind| {
        let intent = OperatorIntent {
            range: RangeId(1),
            kind,
            source: "admin".into(),
            reason: String::new(),
        };
        let mut planner = Planner::new(state);
        let id = planner.add(&intent).expect("the range is idle");
        (id.0, planner.finish(3).expect("a plan"))
    };
    let (mut state, mut history) = (log.machine.clone(), Vec::new());
    for _ in 0..499 {
        let (id, start) = plan(&state, OperatorKind::TransferLeader { to: StoreId(1) });
        for command in [start, end(id, OperatorStatus::Done)] {
            state.apply(&command, &mut StateChanges::default());
            history.push(command);
        }
    }
    log.undone("501 finished operators", entries(history));

    let (id, start) = plan(&log.machine, OperatorKind::AddReplica { to: StoreId(2) });
    let cancel = end(id, OperatorStatus::Cancelled("asked".into()));
    each(
        log,
        "operator",
        [start, advance(id, 0), advance(id, 0), cancel],
    );

    // After a rollback of the placement driver's disk, a store reports the highest IDs it has seen.
    let restore = |seen| Command::RestoreState {
        ids: IdWatermarks {
            store: seen,
            range_or_replica: seen,
            access_version: seen,
        },
        auth_required: false,
        now_ms: 5,
    };
    log.undone("highest restored IDs", entries([restore(u64::MAX)]));
    let (id, start) = plan(&log.machine, OperatorKind::AddReplica { to: StoreId(2) });
    each(
        log,
        "rollback",
        [start, restore(0), restore(50), advance(id, 0)],
    );

    let span = |start: &'static str, end: &'static str| Span::new(start, end).expect("a span");
    let commands = [
        report(10, span("m", ""), 2, 11),
        report(1, span("", "m"), 2, 2),
        report(1, Span::everything(), 1, 2),
        report(1, Span::everything(), 5, 2),
        report(10, span("m", ""), 3, 11),
    ];
    each(log, "split and merge", commands);
}

fn settings_and_records(log: &mut Log<ClusterState>) {
    let update = Command::UpdateSettings {
        expected_version: log.machine.settings_version,
        settings: [("unknown".into(), "1".into())].into(),
    };
    each(log, "settings", [update.clone(), update]);

    let rule = |name: &str, prefix: &str| {
        let spec = RuleSpec {
            prefix: Some(prefix.into()),
            replicas: Some(3),
            require: vec!["zone=s1".into()],
            ..RuleSpec::default()
        };
        Command::SetRule(Box::new(Rule::new(name, spec).expect("a valid rule")))
    };
    let many = (0..=256).map(|number| rule(&format!("{number}"), &format!("{number}")));
    log.undone("257 rules", entries(many));
    let delete = || Command::DeleteRule("a".into());
    let rules = [
        rule("a", "b"),
        rule("b", "b"),
        rule("a", "c"),
        rule("b", "b"),
    ];
    each(log, "rules", rules.into_iter().chain([delete(), delete()]));

    let begin = |revision| {
        let source = "backup".into();
        Command::BeginRestore(RestoreRecord { source, revision })
    };
    let commands = [
        begin(1),
        begin(1),
        begin(2),
        Command::EndRestore,
        Command::EndRestore,
    ];
    each(log, "restore", commands);
    let backup = BackupStatus {
        revision: 7,
        time_ms: 6,
        is_continuous: true,
    };
    each(
        log,
        "records",
        [
            Command::ReportBackup(backup),
            Command::SetAdoptionToken([7; 32]),
        ],
    );
}

fn quotas(log: &mut Log<ClusterState>) {
    let rule = |name: &str, prefix: &str, max_bytes| {
        let spec = RuleSpec {
            prefix: Some(prefix.into()),
            max_bytes,
            ..RuleSpec::default()
        };
        Command::set_rule(Rule::new(name, spec).expect("a valid rule"))
    };
    // Only the rule "q" has a quota. The cases set it again, raise it, move it to another prefix
    // and remove it, to record which of these keep its exceeded flag.
    let exceeded = || Command::SetExceededQuotas(["b".into(), "q".into(), "x".into()].into());
    let commands = [
        rule("q", "b", Some(9)),
        rule("q", "q", Some(9)),
        exceeded(),
        rule("q", "q", Some(9)),
        rule("q", "q", Some(10)),
        exceeded(),
        rule("q", "r", Some(10)),
        exceeded(),
        Command::SetExceededQuotas([].into()),
        rule("q", "r", None),
    ];
    each(log, "quotas", commands);
}

fn access(log: &mut Log<ClusterState>) {
    use AccessChange::*;

    fn commands(changes: impl IntoIterator<Item = AccessChange>) -> impl Iterator<Item = Command> {
        // Each change has a time and a nonce, by which the state machine recognizes a retry.
        let numbered = (1..).zip(changes);
        numbered.map(|(nonce, change)| Command::ChangeAccess(Box::new(change), (9, nonce)))
    }
    let credential = |name: &str, user: &str| Credential {
        id: 0,
        name: name.into(),
        user: user.into(),
        authenticator: Authenticator::Token([name.as_bytes()[0]; 32]),
        expires_ms: None,
        created_ms: 1,
        limits: Default::default(),
    };
    let permission = |access, prefix: &[u8]| Permission {
        access,
        keys: KeyRange::prefix(prefix),
    };
    let add_user = |name: &str| AddUser(name.into(), None, false);
    let add_role = |name: &str| AddRole(name.into(), Vec::new());
    let grant = |user: &str, role: &str| GrantRole(user.into(), role.into());

    log.limit("user name", 1..=999, |len| {
        entries(commands([add_user(&"u".repeat(len))]))
    });
    log.limit("credential name", 1..=999, |len| {
        entries(commands([
            add_user("u"),
            AddCredential(credential(&"c".repeat(len), "u")),
        ]))
    });
    // The limit is 16 KiB, so 63 names of 256 bytes leave room for about one more.
    log.limit("role names of a user", 1..=256, |len| {
        let names = (0..63)
            .map(|it| format!("{it:0256}"))
            .chain(["r".repeat(len)]);
        let grants = names.flat_map(|name| [add_role(&name), grant("u", &name)]);
        entries(commands([add_user("u")].into_iter().chain(grants)))
    });
    log.limit("size of the rules", 1..=5 << 20, |len| {
        let large = permission(Access::Read, &vec![b'k'; len]);
        entries(commands([AddRole("r".into(), vec![large])]))
    });
    let limits = RateLimits {
        requests_per_second: 1,
        bytes_per_second: 2,
        concurrent_requests: 3,
    };
    let limit = |user: &str| SetLimits(user.into(), limits);
    log.limit("size of the rules with limits", 1..=5 << 20, |len| {
        let large = permission(Access::Read, &vec![b'k'; len]);
        let role = AddRole("r".into(), vec![large]);
        entries(commands([add_user("u"), limit("u"), role]))
    });
    let many = std::iter::repeat_n(SetRequired(false), 1_025);
    log.undone("1,025 changes", entries(commands(many)));
    let once = || commands([add_user("u")]);
    log.undone("retry", entries(once().chain(once())));

    let mut revoked = RevokedCerts::default();
    let issuer = Issuer {
        name: "ca".into(),
        clients_only: false,
    };
    revoked.insert(&issuer, [vec![1, 2]]);
    let (read, password) = (permission(Access::Read, b"a"), Some(Password::default()));
    let token = |name, permissions| {
        AddCredentialWithUser(credential(name, &format!("token:{name}")), permissions)
    };
    let saved = |name: &str| {
        let user = User {
            id: 50,
            ..User::default()
        };
        RestoreUser(name.into(), user, vec![credential("saved", name)])
    };
    let changes = [
        SetRequired(true),
        EnableForRoot,
        add_user("root"),
        EnableForRoot,
        grant("root", "root"),
        SetPassword("root".into(), password),
        EnableForRoot,
        DeleteUser("root".into()),
        SetPassword("root".into(), None),
        add_user("app"),
        add_user("app"),
        add_user("token:app"),
        grant("app", "r"),
        AddRole("r".into(), vec![read.clone()]),
        add_role("r"),
        grant("app", "r"),
        GrantPermission("r".into(), permission(Access::ReadWrite, b"a")),
        GrantPermission("r".into(), permission(Access::Write, b"b")),
        RevokePermission("r".into(), read.keys.clone()),
        RevokePermission("r".into(), read.keys.clone()),
        RevokeRole("app".into(), "r".into()),
        RevokeRole("app".into(), "r".into()),
        grant("app", "r"),
        DeleteRole("r".into()),
        AddCredential(credential("c", "app")),
        AddCredential(credential("c", "app")),
        token("admin", None),
        token("reader", Some(vec![read])),
        RevokeCredential(5),
        RevokeCredential(5),
        saved("app"),
        saved("token:admin"),
        saved("old"),
        limit("app"),
        limit("old"),
        DeleteUser("app".into()),
        DeleteUser("app".into()),
        limit("app"),
        RevokeCertificates(revoked),
        SetRequired(false),
    ];
    each(log, "access", commands(changes));
}
