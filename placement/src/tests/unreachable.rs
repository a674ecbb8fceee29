//! Members that the others do not hear, that are frozen, or that give an address which leads nowhere.

use tokio::sync::oneshot;

use super::access::ask;
use super::*;

impl Driver {
    /// Freezes a member until what this returns is dropped: a task keeps the only thread of its runtime.
    pub(super) async fn freeze(&self, i: usize) -> std::sync::mpsc::Sender<()> {
        let (thaw, thawed) = std::sync::mpsc::channel::<()>();
        let (tell, frozen) = oneshot::channel();
        let running = self.running[i].as_ref().unwrap();
        running.runtime.spawn(async move {
            let _ = tell.send(());
            let _ = thawed.recv();
        });
        frozen.await.unwrap();
        thaw
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_majority_says_so_and_loses_no_token() {
    let mut driver = Driver::started(3).await;
    let last = driver.leader().await;
    let others: Vec<usize> = (0..3).filter(|i| *i != last).collect();
    for i in &others {
        driver.kill(*i).await;
    }
    let url = format!("http://{}/v1/tokens", driver.configs[last].http);
    let wish = json!({"name": "root", "role": "admin"});
    let asked = tokio::spawn(driver.http.post(url).json(&wish).send());
    until("the last member to lead no more", async || {
        let answer = driver.request(last, Method::GET, "/ready", None).await;
        answer.is_some_and(|(status, _)| status == StatusCode::SERVICE_UNAVAILABLE)
    })
    .await;
    let answer = driver.request(last, Method::GET, "/v1/cluster", None).await;
    let (status, problem) = answer.expect("an answer");
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{problem}");

    driver.start(others[0]);
    let made: Value = asked.await.unwrap().unwrap().json().await.unwrap();
    // It is told even where it is not known whether it was made: then it ends the sentence.
    let told = made["token"].as_str().or_else(|| made["detail"].as_str());
    let token = told.and_then(|told| told.rsplit(' ').next()).expect("a token");
    until("the token to be good, and a member to lead", async || {
        let answer = ask(&driver, last, token, (Method::GET, "/v1/tokens"), Value::Null).await;
        answer.0 == StatusCode::OK
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_was_handed_to_a_frozen_leader_is_answered() {
    let driver = Driver::started(3).await;
    let leader = driver.leader().await;
    let thaw = driver.freeze(leader).await;
    let answer = driver
        .request((leader + 1) % 3, Method::GET, "/v1/cluster", None)
        .await;
    drop(thaw);
    let (status, problem) = answer.expect("an answer");
    assert_eq!(
        (status, &problem["code"]),
        (StatusCode::GATEWAY_TIMEOUT, &json!("outcome_unknown")),
        "{problem}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_can_not_be_dialed_from_elsewhere_is_named() {
    let mut driver = Driver::new(3);
    for config in &mut driver.configs {
        config.advertise_http = Some("127.0.0.1:1".to_owned());
    }
    (0..3).for_each(|i| driver.start(i));
    until("a member to say what to set", async || {
        let mut told = false;
        for i in 0..3 {
            let problem = driver.get(i, "/v1/cluster").await;
            told |= problem["detail"]
                .as_str()
                .is_some_and(|detail| detail.contains("advertise_http"));
        }
        told
    })
    .await;
}
