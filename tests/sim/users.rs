//! Checks in the simulation that a user loses access on every router once its password is changed
//! or its role revoked, even if a placement member is partitioned during that change.
//!
//! The simulation's other clients have no credentials, so this runs after them, with its own
//! faults.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_common::testing::simulation::SimWorld;
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest};
use holdfast_tests::{Client, connect_grpc};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cluster::SimCluster;
use crate::layout::Layout;

/// The key to which the users have rights (`uuu`), and one to which they have none (`vvv`), in
/// base64.
const OWN_KEY: &str = "dXV1";
const FOREIGN_KEY: &str = "dnZ2";

/// Long enough for an election, and for the routers to find the new leader.
const ISOLATION: Duration = Duration::from_secs(6);

/// A router's client, and the token of a login. The token is empty for anonymous requests.
#[derive(Clone, Copy)]
struct Session<'a>(&'a Client, &'a str);

impl Session<'_> {
    /// Calls etcd's JSON gateway. The status is 0 if there is no response.
    async fn call(self, path: &str, body: &Value) -> (u16, Value) {
        let mut request = self.0.request(Method::POST, &format!("/v3/{path}"));
        if !self.1.is_empty() {
            request = request.bearer_auth(self.1);
        }
        match self.0.send(request.json(body)).await {
            Ok(it) => (
                it.status,
                serde_json::from_slice(&it.body).unwrap_or_default(),
            ),
            Err(_) => (0, Value::Null),
        }
    }

    /// Repeats a call until it returns one of `statuses`.
    async fn until(self, statuses: &[u16], path: &str, body: &Value) -> Result<(u16, Value)> {
        let mut response = Default::default();
        for _ in 0..200 {
            response = self.call(path, body).await;
            if statuses.contains(&response.0) {
                return Ok(response);
            }
            sleep(Duration::from_millis(100)).await;
        }
        bail!("{path} {body}: expected {statuses:?}, got {response:?}")
    }

    /// Makes a change. Returns false if an earlier attempt, whose response was lost, has made it.
    async fn change(self, path: &str, body: Value) -> Result<bool> {
        Ok(self.until(&[200, 400, 404, 412], path, &body).await?.0 == 200)
    }

    async fn add_user(self, name: &str, role: &str) -> Result<bool> {
        self.change("auth/user/add", json!({"name": name, "password": "old"}))
            .await?;
        self.change("auth/user/grant", json!({"user": name, "role": role}))
            .await
    }

    /// Returns true if the router accepts a watch from [`OWN_KEY`] up to `range_end`.
    async fn may_watch(self, range_end: &'static str) -> Result<bool> {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: BASE64_STANDARD.decode(OWN_KEY)?.into(),
            range_end: range_end.into(),
            ..WatchCreateRequest::default()
        });
        let mut request = tonic::Request::new(futures::stream::iter([WatchRequest {
            request_union: Some(create),
        }]));
        request.metadata_mut().insert("token", self.1.parse()?);

        let (channel, _connection) = connect_grpc(self.0.url()).await?;
        let mut responses = WatchClient::new(channel).watch(request).await?.into_inner();
        Ok(!responses
            .message()
            .await?
            .context("the stream ended")?
            .canceled)
    }

    async fn log_in(self, name: &str) -> Result<String> {
        let body = json!({"name": name, "password": "old"});
        let (_, response) = self.until(&[200], "auth/authenticate", &body).await?;
        Ok(response["token"].as_str().context("no token")?.to_owned())
    }
}

/// Withdraws the access of one user for each placement member, while that member is isolated.
pub(crate) async fn run(layout: Layout, world: &SimWorld, seed: u64) -> Result<()> {
    let routers = Vec::from_iter(layout.router_urls().into_iter().map(Client::new));
    let anonymous = Session(&routers[0], "");
    let read = &json!({"key": OWN_KEY});
    let grant = json!({"name": "app", "perm": {"permType": "READWRITE", "key": OWN_KEY}});
    anonymous
        .change("auth/role/add", json!({"name": "app"}))
        .await?;
    anonymous.change("auth/role/grant", grant).await?;
    anonymous.add_user("root", "root").await?;
    anonymous.change("auth/enable", json!({})).await?;
    let root = &anonymous.log_in("root").await?;

    for (round, member) in (seed as usize..).zip(&layout.admin_urls()) {
        // Rounds alternate between the two ways to withdraw access, and each pair of rounds uses
        // the next router. The seed selects the first round.
        let router = &routers[round / 2 % routers.len()];
        let name = &round.to_string();
        Session(&routers[0], root).add_user(name, "app").await?;
        let user = &anonymous.log_in(name).await?;
        let expect_everywhere = async |status| {
            for router in &routers {
                Session(router, user)
                    .until(&[status], "kv/range", read)
                    .await?;
            }
            anyhow::Ok(())
        };
        expect_everywhere(200).await?;

        // As in etcd, an empty range end selects one key, and "\0" also selects all later keys.
        let session = Session(router, user);
        ensure!(
            session.may_watch("").await?,
            "a permitted watch was rejected"
        );
        ensure!(
            !session.may_watch("\0").await?,
            "a watch of foreign keys was accepted"
        );
        race_revocations(Session(router, root), session).await?;
        race_grants(Session(router, root), session, round).await?;

        // A new password ends the login (401). A revoked role leaves it without rights (403).
        let (path, body, denied) = match round % 2 {
            0 => (
                "auth/user/changepw",
                json!({"name": name, "password": "new"}),
                401,
            ),
            _ => (
                "auth/user/revoke",
                json!({"name": name, "role": "app"}),
                403,
            ),
        };
        let withdraw = async {
            if Session(router, root).change(path, body).await? {
                let (status, _) = Session(router, user).call("kv/range", read).await;
                ensure!(status != 200, "{path} did not hold at once on its router");
            }
            Ok(())
        };
        // The fault begins before, during or just after the commit.
        tokio::try_join!(withdraw, isolate(member, world, seed % 13))?;
        expect_everywhere(denied).await?;
    }

    Session(&routers[0], root)
        .change("auth/disable", json!({}))
        .await?;
    Ok(())
}

async fn isolate(url: &str, world: &SimWorld, delay_ms: u64) -> Result<()> {
    let ip = SimCluster::ip_of(url.trim_start_matches("http://")).context("no address")?;
    sleep(Duration::from_millis(delay_ms)).await;
    for other in SimCluster::peers_of(ip) {
        world.network().partition(ip, other);
        world.network().partition(other, ip);
    }
    sleep(ISOLATION).await;
    world.network().heal();
    Ok(())
}

/// Revoking a lease deletes its keys, so `user` must not revoke one that has a foreign key. Races
/// the revocation against a put by `root` that attaches such a key. At most one may succeed.
async fn race_revocations(root: Session<'_>, user: Session<'_>) -> Result<()> {
    for delay_ms in (0..40).step_by(4) {
        let (_, granted) = root
            .until(&[200], "lease/grant", &json!({"TTL": 30}))
            .await?;
        let lease = json!({"ID": granted["ID"]});
        let put = async |key| {
            root.call("kv/put", &json!({"key": key, "lease": lease["ID"]}))
                .await
                .0
        };
        put(OWN_KEY).await;

        let attach = async {
            sleep(Duration::from_millis(delay_ms)).await;
            put(FOREIGN_KEY).await
        };
        let (attached, (revoked, _)) = tokio::join!(attach, user.call("lease/revoke", &lease));
        ensure!(
            (attached, revoked) != (200, 200),
            "a revocation deleted a foreign key"
        );
        root.change("lease/revoke", lease).await?;
    }
    Ok(())
}

/// Only its owner may attach the first key to a lease. Races a put by `user` against the grant by
/// `root`, so that the router checks the put before the lease exists. The put must fail.
async fn race_grants(root: Session<'_>, user: Session<'_>, round: usize) -> Result<()> {
    for delay_ms in (0..40).step_by(4) {
        // The simulation's other clients use no negative IDs.
        let id = format!("-{}{delay_ms:02}", round + 1);
        let grant = json!({"ID": id, "TTL": 30});
        let put = async {
            sleep(Duration::from_millis(delay_ms)).await;
            let put = json!({"key": OWN_KEY, "lease": id});
            user.call("kv/put", &put).await.0
        };
        let (status, _) = tokio::join!(put, root.call("lease/grant", &grant));
        ensure!(status != 200, "a put attached a key to a foreign lease");
        root.change("lease/revoke", json!({"ID": id})).await?;
    }
    Ok(())
}
