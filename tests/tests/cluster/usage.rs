//! Checks the usage by user, and the warning about certificates that expire soon.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Admin, ClusterOptions, TlsCluster};
use reqwest::{Certificate, StatusCode};
use serde_json::json;

use crate::PROGRAM;

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_is_reported_by_user() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let admin = cluster.admin();
    let url = cluster.url("router-1")?;
    let client = reqwest::Client::builder()
        .no_proxy()
        .add_root_certificate(Certificate::from_pem(&cluster.ca()?)?)
        .build()?;

    let request = json!({"name": "heavy", "role": "admin", "limits": {"bytes_per_second": 100}});
    let (_, created) = admin.post_json("/v1/tokens", &request).await?;
    let token = created["token"].as_str().context("no token")?;
    let users = admin.get("/v1/users").await?;
    let users = users["items"].as_array().context("no users")?;
    let index = users.iter().position(|it| it["name"] == "token:heavy");
    let index = index.context("no user")?;
    let id = &users[index]["id"];

    // The put fails until the router has learned of the token. The first one that succeeds uses up
    // the limit of 100 bytes per second for minutes.
    let put = async || {
        let request = client.put(format!("{url}/v1/kv/k")).bearer_auth(token);
        let response = request.body(vec![0; 50_000]).send().await;
        Ok(response.is_ok_and(|it| it.status().is_success()))
    };
    admin.wait_until("the token works", TIMEOUT, put).await?;
    let range = client.post(format!("{url}/v3/kv/range")).bearer_auth(token);
    let rejected = range.body(r#"{"key":"aw=="}"#).send().await?;
    ensure!(rejected.status() == StatusCode::TOO_MANY_REQUESTS);

    // Without a valid token, the metrics identify users only by ID. An admin also sees their names.
    let scrape = async |token: &str| {
        let request = client.get(format!("{url}/metrics")).bearer_auth(token);
        let response = request.send().await?;
        anyhow::Ok(response.text().await?)
    };
    let value = |text: &str, name: &str| {
        let series = format!("holdfast_router_user_{name}_total{{user=\"{id}\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&series));
        value.and_then(|it| it.parse::<f64>().ok()).unwrap_or(0.0)
    };
    let is_counted = async || Ok(value(&scrape("wrong").await?, "throttled_seconds") > 0.0);
    admin
        .wait_until("it is counted", TIMEOUT, is_counted)
        .await?;
    let public = scrape("wrong").await?;
    ensure!(value(&public, "requests") >= 2.0);
    ensure!(value(&public, "request_bytes") >= 50_000.0);
    ensure!(!public.contains("token:heavy"));
    let named = scrape(token).await?;
    ensure!(named.contains(&format!(r#"{{user="{id}",user_name="token:heavy"}}"#)));

    // A rate needs requests between two scrapes of the placement leader.
    let has_rates = async || {
        let get = client.get(format!("{url}/v1/kv/k")).bearer_auth(token);
        get.send().await?;
        let usage = &admin.get("/v1/users").await?["items"][index]["usage"];
        let rates = ["requests", "throttled"];
        Ok(rates.iter().all(|name| usage[name].as_f64() > Some(0.0)))
    };
    admin.wait_until("it has rates", TIMEOUT, has_rates).await?;

    // An admin certificate is not a user, but its load is listed too.
    let with_certificate = Admin::with_tls(url.clone(), &cluster.pki())?;
    let is_listed = async || {
        with_certificate.get("/v1/kv?keys_only=true").await?;
        let client = &admin.get("/v1/users").await?["other_clients"][0];
        let name = client["name"].as_str().unwrap_or_default();
        Ok(name.starts_with("(certificate ") && client["usage"]["requests"].as_f64() > Some(0.0))
    };
    admin.wait_until("it is listed", TIMEOUT, is_listed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_certificate_is_a_warning_until_it_is_renewed() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(3)).await?;
    let admin = cluster.admin();
    // Certificates that are valid for 5 days cause one warning per server. Renewing them clears it.
    for (days, count) in [(5, 3), (365, 0)] {
        cluster.rotate_certificates(days).await?;
        let is_reported = async || {
            let status = admin.cluster().await?;
            let warnings = status["warnings"].as_array().context("no warnings")?;
            let named = cluster.members().into_iter().filter(|member| {
                let text = format!("{} expires at 20", member.name);
                warnings.iter().any(|it| it.to_string().contains(&text))
            });
            Ok(status["health"] == "ok" && warnings.len() == count && named.count() == count)
        };
        admin
            .wait_until("the warnings match", TIMEOUT, is_reported)
            .await?;
    }
    Ok(())
}
