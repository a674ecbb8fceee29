//! Tests of TLS, tokens and the audit log in the etcd API.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use holdfast_common::security::acl::key_tag;
use holdfast_grpc::etcdserverpb::AuthenticateRequest;
use holdfast_grpc::etcdserverpb::auth_client::AuthClient;
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::holdfast_v1::cluster_client::ClusterClient;
use holdfast_grpc::holdfast_v1::{LeaveClusterRequest, ListStoresRequest};
use holdfast_tests::TlsCluster;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{assert_status, put, range};
use crate::PROGRAM;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a request for `message` with one metadata header.
pub(super) fn with<T>(name: &'static str, value: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(name, value.parse().expect("valid metadata"));
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_tokens_have_the_same_rights_as_over_http() -> Result<()> {
    let cluster = TlsCluster::start_verbose(PROGRAM, 1).await?;
    let (_, root) = cluster.create_token("root", "admin").await?;
    let (_, token) = cluster
        .create_token_for("app", "read-write", &["a/"])
        .await?;
    let admin = cluster.admin();
    let url = cluster.url("router-1")?;
    let endpoint = Channel::from_shared(url.clone())?;
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(cluster.ca()?));
    let channel = endpoint.clone().tls_config(tls.clone())?.connect().await?;
    HealthClient::new(channel.clone())
        .check(HealthCheckRequest::default())
        .await?;

    // A token is accepted as the password of any user name. An invalid token in the metadata of the
    // login itself is ignored.
    let login = async |password: &str| {
        let name = "any".to_owned();
        let password = password.to_owned();
        let request = with("token", "outdated", AuthenticateRequest { name, password });
        AuthClient::new(channel.clone()).authenticate(request).await
    };
    let is_known = async || Ok(login(&token).await.is_ok());
    admin
        .wait_until("the router has the token", TIMEOUT, is_known)
        .await?;
    assert_status(
        login("wrong").await,
        Code::InvalidArgument,
        "authentication failed",
    );
    let token = login(&token).await?.into_inner().token;

    // A request needs a valid token, in any of three forms.
    let mut kv = KvClient::new(channel.clone());
    assert_status(
        kv.put(put("a/1", "v")).await,
        Code::InvalidArgument,
        "user name is empty",
    );
    let unknown = kv.put(with("token", "wrong", put("a/1", "v"))).await;
    assert_status(unknown, Code::Unauthenticated, "invalid auth token");
    let bearer = format!("Bearer {token}");
    for (name, value) in [
        ("token", &token),
        ("authorization", &token),
        ("authorization", &bearer),
    ] {
        kv.put(with(name, value, put("a/1", "v"))).await?;
    }

    // The token has rights only under `a/`, and may not administer the cluster. The admin token
    // may, so its request fails only because the store does not exist.
    super::kv::check_rights(&mut kv, &token).await?;
    let mut stores = ClusterClient::new(channel.clone());
    let leave = || LeaveClusterRequest {
        node_id: "absent".to_owned(),
    };
    for denied in [
        kv.put(with("token", &token, put("b/1", "v")))
            .await
            .map(drop),
        kv.range_stream(with("token", &token, range("a/", "\0")))
            .await
            .map(drop),
        kv.range(with("token", &token, range("a/", "\0")))
            .await
            .map(drop),
        stores
            .list_stores(with("token", &token, ListStoresRequest {}))
            .await
            .map(drop),
        stores
            .leave_cluster(with("token", &token, leave()))
            .await
            .map(drop),
    ] {
        assert_status(
            denied,
            Code::PermissionDenied,
            "etcdserver: permission denied",
        );
    }
    assert_status(
        stores.leave_cluster(with("token", &root, leave())).await,
        Code::NotFound,
        "absent",
    );

    // The admin certificate needs no token. It reads all keys, of which there is one.
    let pem = |name| fs::read(cluster.pki().join(name));
    let tls = tls.identity(Identity::from_pem(pem("admin.pem")?, pem("admin-key.pem")?));
    let mut operator = KvClient::new(endpoint.tls_config(tls)?.connect().await?);
    assert_eq!(operator.range(range("\0", "\0")).await?.get_ref().count, 1);

    // The router accepts TLS 1.2, but the placement driver does not.
    let old_client = reqwest::Client::builder()
        .add_root_certificate(reqwest::Certificate::from_pem(&cluster.ca()?)?)
        .max_tls_version(reqwest::tls::Version::TLS_1_2)
        .no_proxy()
        .build()?;
    let list = || old_client.post(format!("{url}/v3/cluster/member/list"));
    assert_eq!(list().send().await?.status(), 400);
    let members = list()
        .header("authorization", &token)
        .send()
        .await?
        .text()
        .await?;
    assert!(members.contains(&url), "{members}");
    assert!(
        old_client
            .get(cluster.url("placement-1")?)
            .send()
            .await
            .is_err()
    );

    // The audit log has the denied put, with a hash in place of its key, and the range delete of
    // `check_rights`. No log may contain the token.
    let tag = key_tag(b"b/1");
    let is_audited = async || {
        let logs = cluster.logs()?;
        assert!(logs.iter().all(|(_, log)| !log.contains(&token)));
        if !logs.iter().any(|(_, log)| log.contains("range delete")) {
            return Ok(false);
        }
        let mut lines = logs.iter().flat_map(|(_, log)| log.lines());
        Ok(lines.any(|line| {
            ["token:app", "KV/Put", &tag]
                .iter()
                .all(|part| line.contains(part))
        }))
    };
    admin
        .wait_until("the denial is audited", TIMEOUT, is_audited)
        .await?;
    cluster.assert_no_errors()
}
