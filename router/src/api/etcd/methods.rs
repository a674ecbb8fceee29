//! The table of gRPC methods: their paths, gateway routes and handlers.
//!
//! The *gateway* serves the same methods as JSON over HTTP, as etcd does under `/v3/`.

use std::any::Any;
use std::sync::LazyLock;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::codec::BufferSettings;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;

use super::streams::Frames;
use super::{Call, auth, cluster, concurrency, kv, lease, snapshot, watch, wire};
use crate::auth::rate_limit::RequestClass;
use crate::metrics::{GrpcMethodMetrics, RequestOp};

/// A response message of any type.
pub(super) trait Reply: Any + Send {
    /// Returns the encoded size in bytes.
    fn size(&self) -> usize;

    fn into_frame(self: Box<Self>) -> Bytes;

    /// Returns true for a piece of a response that is already in the client's protocol, and needs
    /// no memory reservation.
    fn is_encoded(&self) -> bool {
        false
    }
}

impl<T: Message + 'static> Reply for T {
    fn size(&self) -> usize {
        self.encoded_len()
    }

    fn into_frame(self: Box<Self>) -> Bytes {
        let mut frame = wire::begin_frame(self.encoded_len());
        self.encode_raw(&mut frame);
        frame.into()
    }
}

pub(super) type Replies = BoxStream<'static, Result<Box<dyn Reply>, Status>>;

type Pending<T> = BoxFuture<'static, Result<T, Status>>;

/// The result of a method's handler.
pub(super) type CallResult<T> = Result<T, Status>;

/// Decodes the requests of a call and passes them to its service.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Unary(fn(Call, Bytes) -> Pending<Box<dyn Reply>>),
    Stream(fn(Call, Frames) -> Pending<Replies>),
}

/// The rules under which a method is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Needs no credential.
    Public,
    /// Changes nothing, so the router may discard its result.
    Read,
    Write,
    /// Streams or waits for as long as the client wants.
    LongLived,
}

/// A method that the router serves.
pub(super) struct Method {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Paths in the JSON gateway, without the prefix.
    pub routes: &'static [&'static str],
    pub kind: Kind,
    /// The operation under which the request metrics count a call.
    pub op: RequestOp,
    pub handler: Handler,
    pub metrics: GrpcMethodMetrics,
}

macro_rules! methods {
    (@handler unary $function:path) => {
        Handler::Unary(|call, message| Box::pin(async move {
            $function(&call, decode(message)?).await.map(erase)
        }))
    };
    (@handler $shape:ident $function:path) => {
        Handler::Stream(|call, frames| Box::pin(async move {
            Ok($function(call, $shape(frames).await?).await?.map_ok(erase).boxed())
        }))
    };
    ($($path:literal $routes:tt $kind:ident $op:ident $shape:ident($function:path);)*) => {
        pub(super) static METHODS: [Method; [$($path),*].len()] = [$(Method {
            path: $path,
            routes: &$routes,
            kind: Kind::$kind,
            op: RequestOp::$op,
            handler: methods!(@handler $shape $function),
            metrics: GrpcMethodMetrics::new($path),
        }),*];
    };
}

// Each line has a method's gRPC path, its gateway routes, its `Kind`, its `RequestOp`, and its
// handler, wrapped in the shape of the call: `unary`, `server_stream` or `bidirectional`.
methods! {
    "/etcdserverpb.KV/Range" ["kv/range"] Read Get unary(kv::range);
    "/etcdserverpb.KV/RangeStream" [] Read Get server_stream(kv::stream::start);
    "/etcdserverpb.KV/Put" ["kv/put"] Write Put unary(kv::put);
    "/etcdserverpb.KV/Txn" ["kv/txn"] Write Txn unary(kv::txn);
    "/etcdserverpb.KV/DeleteRange" ["kv/deleterange"] Write DeleteRange unary(kv::delete_range);
    "/etcdserverpb.KV/Compact" ["kv/compaction"] Write Other unary(kv::compact);
    "/etcdserverpb.Watch/Watch" ["watch"] LongLived Watch bidirectional(watch::serve);
    "/etcdserverpb.Lease/LeaseGrant" ["lease/grant"] Write Lease unary(lease::grant);
    "/etcdserverpb.Lease/LeaseRevoke" ["lease/revoke", "kv/lease/revoke"]
        Write Lease unary(lease::revoke);
    "/etcdserverpb.Lease/LeaseKeepAlive" ["lease/keepalive"]
        LongLived Lease bidirectional(lease::keep_alive);
    "/etcdserverpb.Lease/LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"]
        Read Lease unary(lease::time_to_live);
    "/etcdserverpb.Lease/LeaseLeases" ["lease/leases", "kv/lease/leases"]
        Read Lease unary(lease::leases);
    "/etcdserverpb.Cluster/MemberList" ["cluster/member/list"]
        Read Other unary(cluster::member_list);
    "/etcdserverpb.Maintenance/Defragment" ["maintenance/defragment"]
        Read Other unary(cluster::defragment);
    "/etcdserverpb.Maintenance/Snapshot" ["maintenance/snapshot"]
        LongLived Other server_stream(snapshot::start);
    "/etcdserverpb.Maintenance/Status" ["maintenance/status"] Read Other unary(cluster::status);
    "/etcdserverpb.Maintenance/Alarm" ["maintenance/alarm"] Read Other unary(cluster::alarm);
    "/etcdserverpb.Auth/AuthStatus" ["auth/status"] Public Other unary(auth::auth_status);
    "/etcdserverpb.Auth/Authenticate" ["auth/authenticate"] Public Other unary(auth::authenticate);
    "/etcdserverpb.Auth/AuthEnable" ["auth/enable"] Write Other unary(auth::auth_enable);
    "/etcdserverpb.Auth/AuthDisable" ["auth/disable"] Write Other unary(auth::auth_disable);
    "/etcdserverpb.Auth/UserAdd" ["auth/user/add"] Write Other unary(auth::user_add);
    "/etcdserverpb.Auth/UserGet" ["auth/user/get"] Read Other unary(auth::user_get);
    "/etcdserverpb.Auth/UserList" ["auth/user/list"] Read Other unary(auth::user_list);
    "/etcdserverpb.Auth/UserDelete" ["auth/user/delete"] Write Other unary(auth::user_delete);
    "/etcdserverpb.Auth/UserChangePassword" ["auth/user/changepw"]
        Write Other unary(auth::user_change_password);
    "/etcdserverpb.Auth/UserGrantRole" ["auth/user/grant"] Write Other unary(auth::user_grant_role);
    "/etcdserverpb.Auth/UserRevokeRole" ["auth/user/revoke"]
        Write Other unary(auth::user_revoke_role);
    "/etcdserverpb.Auth/RoleAdd" ["auth/role/add"] Write Other unary(auth::role_add);
    "/etcdserverpb.Auth/RoleGet" ["auth/role/get"] Read Other unary(auth::role_get);
    "/etcdserverpb.Auth/RoleList" ["auth/role/list"] Read Other unary(auth::role_list);
    "/etcdserverpb.Auth/RoleDelete" ["auth/role/delete"] Write Other unary(auth::role_delete);
    "/etcdserverpb.Auth/RoleGrantPermission" ["auth/role/grant"]
        Write Other unary(auth::role_grant_permission);
    "/etcdserverpb.Auth/RoleRevokePermission" ["auth/role/revoke"]
        Write Other unary(auth::role_revoke_permission);
    "/v3lockpb.Lock/Lock" ["lock/lock"] LongLived Lock unary(concurrency::lock);
    "/v3lockpb.Lock/Unlock" ["lock/unlock"] Write Lock unary(concurrency::unlock);
    "/v3electionpb.Election/Campaign" ["election/campaign"]
        LongLived Lock unary(concurrency::campaign);
    "/v3electionpb.Election/Proclaim" ["election/proclaim"] Write Lock unary(concurrency::proclaim);
    "/v3electionpb.Election/Leader" ["election/leader"] Read Lock unary(concurrency::leader);
    "/v3electionpb.Election/Observe" ["election/observe"]
        LongLived Lock server_stream(concurrency::observe);
    "/v3electionpb.Election/Resign" ["election/resign"] Write Lock unary(concurrency::resign);
    "/holdfast.v1.Cluster/JoinCluster" [] Read Other unary(cluster::join_cluster);
    "/holdfast.v1.Cluster/LeaveCluster" [] Write Other unary(cluster::leave_cluster);
    "/holdfast.v1.Cluster/ListStores" [] Read Other unary(cluster::list_stores);
    "/grpc.health.v1.Health/Check" [] Public Other unary(cluster::check_health);
    "/grpc.health.v1.Health/Watch" [] LongLived Other server_stream(cluster::watch_health);
    // The two versions of reflection have the same encoding.
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" []
        LongLived Other bidirectional(cluster::reflect);
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" []
        LongLived Other bidirectional(cluster::reflect);
}

/// Placeholder under which the metrics count calls to unknown and unsupported methods.
pub(super) static UNKNOWN: Method = Method {
    path: "unknown",
    routes: &[],
    kind: Kind::Public,
    op: RequestOp::Other,
    handler: Handler::Unary(|_, _| ready(Err(unknown_method())).boxed()),
    metrics: GrpcMethodMetrics::new("unknown"),
};

/// Unsupported etcd calls: the prefix of the gRPC name, the prefix of the gateway route, and the
/// alternative that the error suggests.
const UNSUPPORTED: &[(&str, &str, &str)] = &[
    (
        "Cluster/",
        "cluster/member/",
        "use `holdfast server --join` or `holdfast server remove`",
    ),
    (
        "Maintenance/Hash",
        "maintenance/hash",
        "use `holdfast range check`",
    ),
    (
        "Maintenance/MoveLeader",
        "maintenance/transfer-leadership",
        "use `holdfast range transfer-leader`",
    ),
    (
        "Maintenance/Downgrade",
        "maintenance/downgrade",
        "restart each server with the old release before you finalize the upgrade",
    ),
];

pub(super) fn unsupported(alternative: &str) -> Status {
    Status::unimplemented(format!(
        "Holdfast does not support this call: {alternative}"
    ))
}

fn unknown_method() -> Status {
    Status::unimplemented("unknown method: see docs/guide/etcd.md for the supported calls")
}

impl Method {
    pub(super) fn by_path(path: &str) -> Result<&'static Self, Status> {
        if let Some(method) = METHODS.iter().find(|it| it.path == path) {
            return Ok(method);
        }
        let name = path.strip_prefix("/etcdserverpb.").unwrap_or_default();
        let known = UNSUPPORTED.iter().find(|it| name.starts_with(it.0));
        Err(known.map_or_else(unknown_method, |(.., alternative)| unsupported(alternative)))
    }

    pub(super) fn by_route(route: &str) -> Result<&'static Self, Status> {
        if let Some(method) = METHODS.iter().find(|it| it.routes.contains(&route)) {
            return Ok(method);
        }
        match UNSUPPORTED.iter().find(|it| route.starts_with(it.1)) {
            Some((.., alternative)) => Err(unsupported(alternative)),
            None => Err(Status::not_found("Not Found")),
        }
    }

    pub(super) fn is_long_lived(&self) -> bool {
        self.kind == Kind::LongLived
    }

    /// Returns the class of a call for the rate limits.
    ///
    /// A user has a limited number of slots for concurrent requests. If the waiters for a lock took
    /// them all, its holder could never release it. etcd's client libraries wait for a lock with a
    /// watch, so `Watch` and `Observe` take no slot. `Lock` and `Campaign` write first, so they
    /// hold one until they begin to wait.
    pub(super) fn class(&self) -> RequestClass {
        match (self.kind, self.op) {
            (Kind::LongLived, RequestOp::Lease) => RequestClass::KeepAlive,
            (Kind::LongLived, RequestOp::Lock | RequestOp::Watch) if self.is_stream() => {
                RequestClass::Waiting
            }
            _ => RequestClass::Normal,
        }
    }

    pub(super) fn is_stream(&self) -> bool {
        matches!(self.handler, Handler::Stream(_))
    }

    /// Returns the method's protobuf descriptor. Fails for health and reflection, which are not in
    /// [`POOL`].
    pub(super) fn descriptor(&self) -> Result<MethodDescriptor, Status> {
        let find = || {
            let (service, name) = self.path.strip_prefix('/')?.split_once('/')?;
            let service = POOL.get_service_by_name(service)?;
            service.methods().find(|method| method.name() == name)
        };
        find().ok_or_else(unknown_method)
    }
}

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(holdfast_grpc::DESCRIPTORS).unwrap_or_default());

fn decode<T: Message + Default>(message: Bytes) -> CallResult<T> {
    T::decode(message).map_err(wire::malformed)
}

/// Returns the only request of a call with a response stream.
async fn server_stream<T: Message + Default>(mut frames: Frames) -> CallResult<T> {
    let frame = frames.try_next().await?.unwrap_or_default();
    decode(wire::only_message(frame)?)
}

/// Returns the requests of a call with a stream in each direction.
async fn bidirectional<T: Message + Default + 'static>(frames: Frames) -> CallResult<Streaming<T>> {
    // Most streams are idle, so the buffer starts small.
    let max_bytes = wire::MAX_STREAMED_BYTES;
    let decoder = ProstDecoder::new(BufferSettings::new(256, max_bytes));
    let body = StreamBody::new(frames.map_ok(Frame::data));
    Ok(Streaming::new_request(decoder, body, None, Some(max_bytes)))
}

fn erase(message: impl Reply + 'static) -> Box<dyn Reply> {
    Box::new(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declared_method_is_served() {
        assert_ne!(POOL.services().len(), 0);
        for service in POOL.services() {
            for declared in service.methods() {
                let path = format!("/{}/{}", service.full_name(), declared.name());
                let method = Method::by_path(&path).expect(&path);
                assert_eq!(method.is_stream(), declared.is_server_streaming(), "{path}");
            }
        }
    }

    #[test]
    fn only_streams_are_admitted_without_a_concurrency_slot() {
        let class = |route| Method::by_route(route).expect(route).class();
        assert_eq!(class("watch"), RequestClass::Waiting);
        assert_eq!(class("election/observe"), RequestClass::Waiting);
        assert_eq!(class("election/campaign"), RequestClass::Normal);
        assert_eq!(class("lock/lock"), RequestClass::Normal);
        assert_eq!(class("lease/keepalive"), RequestClass::KeepAlive);
        assert_eq!(class("lease/grant"), RequestClass::Normal);
    }
}
