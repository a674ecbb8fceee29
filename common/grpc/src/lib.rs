//! Messages, service traits and clients of the router's gRPC API, generated from `proto/`.
#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "generated code")]

/// The encoded `FileDescriptorSet` of all services, for reflection and the JSON gateway.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// etcd's KV, Watch, Lease, Cluster, Maintenance and Auth services.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's permissions.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's records and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// etcd's Lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// etcd's Election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// Holdfast's own services.
pub mod holdfast_v1 {
    tonic::include_proto!("holdfast.v1");
}
