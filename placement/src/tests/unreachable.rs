//! Tests with members that are isolated, paused, or advertise an unreachable address.

use tokio::sync::oneshot;

use super::access::request_with_token;
use super::*;

impl TestPlacement {
    /// Pauses a member until the returned sender is dropped, by blocking the only thread of its
    /// runtime.
    pub(super) async fn pause(&self, i: usize) -> std::sync::mpsc::Sender<()> {
        let (resume, resumed) = std::sync::mpsc::channel::<()>();
        let (notify, paused) = oneshot::channel();
        let running = self.running[i].as_ref().unwrap();
        running.runtime.spawn(async move {
            let _ = notify.send(());
            let _ = resumed.recv();
        });
        paused.await.unwrap();
        resume
    }
}

/// A leader without a quorum is asked for the first token, which enables authentication. The entry
/// commits once the quorum is back. The client must have received the token, or it would be locked
/// out.
#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_steps_down_and_loses_no_token() {
    let mut placement = TestPlacement::started(3).await;
    let survivor = placement.leader().await;
    let others: Vec<usize> = (0..3).filter(|i| *i != survivor).collect();
    for i in &others {
        placement.kill(*i).await;
    }
    let url = format!("http://{}/v1/tokens", placement.configs[survivor].http);
    let request = json!({"name": "root", "role": "admin"});
    let pending = tokio::spawn(placement.http.post(url).json(&request).send());
    wait_until("the remaining member to step down", async || {
        let response = placement
            .request(survivor, Method::GET, "/ready", None)
            .await;
        response.is_some_and(|(status, _)| status == StatusCode::SERVICE_UNAVAILABLE)
    })
    .await;
    let response = placement
        .request(survivor, Method::GET, "/v1/cluster", None)
        .await;
    let (status, problem) = response.expect("send request");
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{problem}");

    placement.start(others[0]);
    let created: Value = pending.await.unwrap().unwrap().json().await.unwrap();
    // If the outcome is unknown, the token is still returned, as the last word of the error detail.
    let text = created["token"]
        .as_str()
        .or_else(|| created["detail"].as_str());
    let token = text
        .and_then(|text| text.rsplit(' ').next())
        .expect("token in response");
    wait_until("a leader that accepts the token", async || {
        let response = request_with_token(
            &placement,
            survivor,
            token,
            (Method::GET, "/v1/tokens"),
            Value::Null,
        )
        .await;
        response.0 == StatusCode::OK
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_forwarded_to_a_paused_leader_times_out() {
    let placement = TestPlacement::started(3).await;
    let leader = placement.leader().await;
    let resume = placement.pause(leader).await;
    let follower = (leader + 1) % 3;
    let (read, (status, problem)) = tokio::join!(
        placement.get(follower, "/v1/cluster"),
        placement.post(follower, "/v1/stores/1/drain", json!({})),
    );
    drop(resume);
    assert_eq!(read["code"], "unavailable", "a read has no effect: {read}");
    assert_eq!(
        (status, &problem["code"]),
        (StatusCode::GATEWAY_TIMEOUT, &json!("outcome_unknown")),
        "{problem}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_leader_address_is_diagnosed() {
    // Nothing listens at the advertised address, so followers cannot forward to the leader.
    let mut placement = TestPlacement::new(3);
    for config in &mut placement.configs {
        config.advertise_http = Some("127.0.0.1:1".to_owned());
    }
    (0..3).for_each(|i| placement.start(i));
    wait_until("an error that names the setting", async || {
        let mut is_reported = false;
        for i in 0..3 {
            let problem = placement.get(i, "/v1/cluster").await;
            is_reported |= problem["detail"]
                .as_str()
                .is_some_and(|detail| detail.contains("advertise_http"));
        }
        is_reported
    })
    .await;

    // A restart with the right address repairs it.
    for i in 0..3 {
        placement.stop(i).await;
        placement.configs[i].advertise_http = None;
        placement.configs[i].bootstrap = false;
        placement.start(i);
    }
    for i in 0..3 {
        let is_served = async || placement.get(i, "/v1/cluster").await["leader"].is_string();
        wait_until("a response from the leader", is_served).await;
    }
}
