//! The table of gRPC methods: their paths, gateway routes and handlers.

use std::any::Any;
use std::sync::LazyLock;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use holdfast_grpc::etcdserverpb::auth_server::Auth;
use holdfast_grpc::etcdserverpb::cluster_server::Cluster;
use holdfast_grpc::etcdserverpb::kv_server::Kv;
use holdfast_grpc::etcdserverpb::lease_server::Lease;
use holdfast_grpc::etcdserverpb::maintenance_server::Maintenance;
use holdfast_grpc::holdfast_v1::cluster_server::Cluster as Stores;
use holdfast_grpc::v3electionpb::election_server::Election;
use holdfast_grpc::v3lockpb::lock_server::Lock;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::codec::BufferSettings;
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::health_server::Health;
use tonic_prost::ProstDecoder;

use super::streams::Frames;
use super::{Services, wire};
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

/// A method of a generated service trait.
type ServiceFn<In, Out> = fn(&'static Services, Request<In>) -> Pending<Response<Out>>;

/// Decodes the requests of a call and passes them to its service.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Unary(fn(Request<Bytes>) -> Pending<Box<dyn Reply>>),
    Stream(fn(Request<Frames>) -> Pending<Replies>),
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
    (@handler unary $function:path) => { Handler::Unary(|request| unary(request, $function)) };
    (@handler $shape:ident $function:path) => {
        Handler::Stream(|request| $shape(request, $function))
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

methods! {
    "/etcdserverpb.KV/Range" ["kv/range"] Read Get unary(Kv::range);
    "/etcdserverpb.KV/RangeStream" [] Read Get server_stream(Kv::range_stream);
    "/etcdserverpb.KV/Put" ["kv/put"] Write Put unary(Kv::put);
    "/etcdserverpb.KV/Txn" ["kv/txn"] Write Txn unary(Kv::txn);
    "/etcdserverpb.KV/DeleteRange" ["kv/deleterange"] Write DeleteRange unary(Kv::delete_range);
    "/etcdserverpb.KV/Compact" ["kv/compaction"] Write Other unary(Kv::compact);
    "/etcdserverpb.Watch/Watch" ["watch"] LongLived Watch bidirectional(super::watch::serve);
    "/etcdserverpb.Lease/LeaseGrant" ["lease/grant"] Write Lease unary(Lease::lease_grant);
    "/etcdserverpb.Lease/LeaseRevoke" ["lease/revoke", "kv/lease/revoke"]
        Write Lease unary(Lease::lease_revoke);
    "/etcdserverpb.Lease/LeaseKeepAlive" ["lease/keepalive"]
        LongLived Lease bidirectional(Lease::lease_keep_alive);
    "/etcdserverpb.Lease/LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"]
        Read Lease unary(Lease::lease_time_to_live);
    "/etcdserverpb.Lease/LeaseLeases" ["lease/leases", "kv/lease/leases"]
        Read Lease unary(Lease::lease_leases);
    "/etcdserverpb.Cluster/MemberList" ["cluster/member/list"]
        Read Other unary(Cluster::member_list);
    "/etcdserverpb.Maintenance/Defragment" ["maintenance/defragment"]
        Read Other unary(Maintenance::defragment);
    "/etcdserverpb.Maintenance/Snapshot" ["maintenance/snapshot"]
        LongLived Other server_stream(Maintenance::snapshot);
    "/etcdserverpb.Maintenance/Status" ["maintenance/status"] Read Other unary(Maintenance::status);
    "/etcdserverpb.Maintenance/Alarm" ["maintenance/alarm"] Read Other unary(Maintenance::alarm);
    "/etcdserverpb.Auth/AuthStatus" ["auth/status"] Public Other unary(Auth::auth_status);
    "/etcdserverpb.Auth/Authenticate" ["auth/authenticate"] Public Other unary(Auth::authenticate);
    "/etcdserverpb.Auth/AuthEnable" ["auth/enable"] Write Other unary(Auth::auth_enable);
    "/etcdserverpb.Auth/AuthDisable" ["auth/disable"] Write Other unary(Auth::auth_disable);
    "/etcdserverpb.Auth/UserAdd" ["auth/user/add"] Write Other unary(Auth::user_add);
    "/etcdserverpb.Auth/UserGet" ["auth/user/get"] Read Other unary(Auth::user_get);
    "/etcdserverpb.Auth/UserList" ["auth/user/list"] Read Other unary(Auth::user_list);
    "/etcdserverpb.Auth/UserDelete" ["auth/user/delete"] Write Other unary(Auth::user_delete);
    "/etcdserverpb.Auth/UserChangePassword" ["auth/user/changepw"]
        Write Other unary(Auth::user_change_password);
    "/etcdserverpb.Auth/UserGrantRole" ["auth/user/grant"] Write Other unary(Auth::user_grant_role);
    "/etcdserverpb.Auth/UserRevokeRole" ["auth/user/revoke"]
        Write Other unary(Auth::user_revoke_role);
    "/etcdserverpb.Auth/RoleAdd" ["auth/role/add"] Write Other unary(Auth::role_add);
    "/etcdserverpb.Auth/RoleGet" ["auth/role/get"] Read Other unary(Auth::role_get);
    "/etcdserverpb.Auth/RoleList" ["auth/role/list"] Read Other unary(Auth::role_list);
    "/etcdserverpb.Auth/RoleDelete" ["auth/role/delete"] Write Other unary(Auth::role_delete);
    "/etcdserverpb.Auth/RoleGrantPermission" ["auth/role/grant"]
        Write Other unary(Auth::role_grant_permission);
    "/etcdserverpb.Auth/RoleRevokePermission" ["auth/role/revoke"]
        Write Other unary(Auth::role_revoke_permission);
    "/v3lockpb.Lock/Lock" ["lock/lock"] LongLived Lock unary(Lock::lock);
    "/v3lockpb.Lock/Unlock" ["lock/unlock"] Write Lock unary(Lock::unlock);
    "/v3electionpb.Election/Campaign" ["election/campaign"]
        LongLived Lock unary(Election::campaign);
    "/v3electionpb.Election/Proclaim" ["election/proclaim"] Write Lock unary(Election::proclaim);
    "/v3electionpb.Election/Leader" ["election/leader"] Read Lock unary(Election::leader);
    "/v3electionpb.Election/Observe" ["election/observe"]
        LongLived Lock server_stream(Election::observe);
    "/v3electionpb.Election/Resign" ["election/resign"] Write Lock unary(Election::resign);
    "/holdfast.v1.Cluster/JoinCluster" [] Read Other unary(Stores::join_cluster);
    "/holdfast.v1.Cluster/LeaveCluster" [] Write Other unary(Stores::leave_cluster);
    "/holdfast.v1.Cluster/ListStores" [] Read Other unary(Stores::list_stores);
    "/grpc.health.v1.Health/Check" [] Public Other unary(Health::check);
    "/grpc.health.v1.Health/Watch" [] LongLived Other server_stream(Health::watch);
    // The two versions of reflection have the same encoding.
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" []
        LongLived Other bidirectional(Services::reflect);
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" []
        LongLived Other bidirectional(Services::reflect);
}

/// Placeholder under which the metrics count calls to unknown and unsupported methods.
pub(super) static UNKNOWN: Method = Method {
    path: "unknown",
    routes: &[],
    kind: Kind::Public,
    op: RequestOp::Other,
    handler: Handler::Unary(|_| ready(Err(unknown_method())).boxed()),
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
        "export the data and import it into a new cluster",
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
        METHODS
            .iter()
            .find(|method| method.path == path)
            .ok_or_else(|| {
                let name = path.strip_prefix("/etcdserverpb.").unwrap_or_default();
                let known = UNSUPPORTED
                    .iter()
                    .find(|(prefix, ..)| name.starts_with(prefix));
                known.map_or_else(unknown_method, |(.., alternative)| unsupported(alternative))
            })
    }

    pub(super) fn by_route(route: &str) -> Result<&'static Self, Status> {
        METHODS
            .iter()
            .find(|method| method.routes.contains(&route))
            .ok_or_else(|| {
                match UNSUPPORTED
                    .iter()
                    .find(|(_, prefix, _)| route.starts_with(prefix))
                {
                    Some((.., alternative)) => unsupported(alternative),
                    None => Status::not_found("Not Found"),
                }
            })
    }

    pub(super) fn is_long_lived(&self) -> bool {
        self.kind == Kind::LongLived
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

fn unary<In, Out>(request: Request<Bytes>, function: ServiceFn<In, Out>) -> Pending<Box<dyn Reply>>
where
    In: Message + Default + 'static,
    Out: Message + 'static,
{
    Box::pin(async move {
        let message = In::decode(request.get_ref().clone()).map_err(wire::malformed)?;
        let response = function(&Services, request.map(|_| message)).await?;
        Ok(erase(response.into_inner()))
    })
}

fn server_stream<In, Out, S>(
    mut request: Request<Frames>,
    function: ServiceFn<In, S>,
) -> Pending<Replies>
where
    In: Message + Default + 'static,
    Out: Message + 'static,
    S: Stream<Item = Result<Out, Status>> + Send + 'static,
{
    Box::pin(async move {
        let frame = request.get_mut().try_next().await?.unwrap_or_default();
        let message = In::decode(wire::only_message(frame)?).map_err(wire::malformed)?;
        let response = function(&Services, request.map(|_| message)).await?;
        Ok(response.into_inner().map_ok(erase).boxed())
    })
}

fn bidirectional<In, Out, S>(
    request: Request<Frames>,
    function: ServiceFn<Streaming<In>, S>,
) -> Pending<Replies>
where
    In: Message + Default + 'static,
    Out: Reply + 'static,
    S: Stream<Item = Result<Out, Status>> + Send + 'static,
{
    let request = request.map(|frames| {
        // Most streams are idle, so the buffer starts small.
        let decoder = ProstDecoder::new(BufferSettings::new(256, wire::MAX_STREAMED_BYTES));
        let body = StreamBody::new(frames.map_ok(Frame::data));
        Streaming::new_request(decoder, body, None, Some(wire::MAX_STREAMED_BYTES))
    });
    let response = function(&Services, request);
    Box::pin(async move { Ok(response.await?.into_inner().map_ok(erase).boxed()) })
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
}
