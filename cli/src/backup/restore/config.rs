//! The admin API requests of a whole restore: settings, placement rules and tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use holdfast_common::env::clock;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::ApiClient;
use crate::backup::catalog::{Catalog, Target};
use crate::backup::state::RestorePoint;
use crate::exit::{CliResult, ExitKind};
use crate::output;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// An admin API client that retries during an election of the placement driver.
pub(super) struct RetryingApi {
    pub(super) api: ApiClient,
    pub(super) timeout: Duration,
    /// The token that [`Self::require_auth`] created.
    pub(super) token: Option<String>,
}

impl RetryingApi {
    /// Sends a request that is safe to repeat.
    pub(super) async fn send(&self, method: Method, path: &str, body: &Value) -> CliResult<Value> {
        let deadline = clock::now() + self.timeout;
        loop {
            let mut request = self.api.request(method.clone(), path).json(body);
            if let Some(token) = &self.token {
                request = request.bearer_auth(token);
            }
            match self.api.send(request).await {
                Err(error)
                    if matches!(
                        error.kind(),
                        ExitKind::Unavailable | ExitKind::OutcomeUnknown
                    ) && clock::now() < deadline =>
                {
                    clock::sleep(RETRY_DELAY).await
                }
                response => return Ok(response?.json().await.map_err(anyhow::Error::from)?),
            }
        }
    }

    /// Enables authentication. An anonymous operator first gets an admin token, because the backup
    /// has only hashes and the tokens themselves may be lost.
    pub(super) async fn require_auth(&mut self, is_anonymous: bool) -> CliResult {
        if is_anonymous {
            let name = format!("restore-{}", clock::wall_ms());
            let body = json!({"name": name, "role": "admin"});
            let created = self
                .api
                .send_json(Method::POST, "/v1/tokens", &body)
                .await?;
            let token = created["token"]
                .as_str()
                .context("the response has no token")?;
            output::note(format!(
                "the restored cluster requires authentication; save this new admin token, or \
                 revoke {name} if you have another: {token}"
            ));
            self.token = Some(token.to_owned());
        }
        self.send(Method::PUT, "/v1/auth", &json!({"required": true}))
            .await
            .map(drop)
    }
}

/// A saved response of `GET /v1/backup/config`.
#[derive(Deserialize)]
pub(super) struct SavedConfig {
    pub(super) settings: Value,
    pub(super) auth_required: bool,
    rules: Vec<Value>,
    tokens: Vec<Value>,
}

impl SavedConfig {
    /// Reads the configuration at `point`, without the tokens that were revoked later.
    pub(super) async fn read(catalog: &Catalog, point: &RestorePoint) -> CliResult<Self> {
        let mut config = Self::read_at(point).await?;
        let newest = async { Self::read_at(&catalog.resolve(Target::Latest).await?).await };
        match newest.await {
            Ok(newest) => {
                for token in config
                    .tokens
                    .extract_if(.., |it| !newest.tokens.contains(it))
                {
                    output::note(format!(
                        "skipping token {}, which was revoked later",
                        token["name"]
                    ));
                }
            }
            // Damage to later files must not prevent the restore of an intact point.
            Err(error) if error.kind() == ExitKind::Corrupt => {
                output::note(format!(
                    "warning: tokens that were revoked later become valid again: {error}"
                ));
            }
            Err(error) => return Err(error),
        }
        Ok(config)
    }

    async fn read_at(point: &RestorePoint) -> CliResult<Self> {
        Ok(serde_json::from_value(point.config().await?)
            .context("the backup's configuration is invalid")?)
    }

    /// Restores all but the authentication switch. Returns the tokens' new IDs by their old ones.
    pub(super) async fn apply(&self, admin: &RetryingApi) -> CliResult<BTreeMap<u64, u64>> {
        admin
            .send(Method::PATCH, "/v1/config", &self.settings)
            .await?;
        for rule in &self.rules {
            let name = rule["name"].as_str().unwrap_or_default();
            let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
            let path = format!("/v1/rules/{name}?force=true");
            let restored = skip_conflict("rule", rule, admin.send(Method::PUT, &path, rule).await)?;
            if restored["status"]["state"] == "unsatisfiable" {
                output::note(format!(
                    "warning: this cluster cannot satisfy rule {}: see `holdfast rule ls`",
                    rule["name"]
                ));
            }
        }
        let mut ids = BTreeMap::new();
        for token in &self.tokens {
            let result = admin.send(Method::POST, "/v1/restore/tokens", token).await;
            let restored = skip_conflict("token", token, result)?;
            ids.extend(token["id"].as_u64().zip(restored["id"].as_u64()));
        }
        Ok(ids)
    }
}

/// Turns a conflict with the cluster's own rules or tokens into a warning.
fn skip_conflict(kind: &str, item: &Value, result: CliResult<Value>) -> CliResult<Value> {
    match result {
        Err(error) if error.kind() == ExitKind::PreconditionFailed => {
            output::note(format!(
                "warning: skipping {kind} {}: {error}",
                item["name"]
            ));
            Ok(Value::Null)
        }
        result => result,
    }
}
