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
use crate::backup::catalog::Catalog;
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

    /// Enables authentication. If the user has no credential, first creates an admin token, because
    /// the backup has only hashes and the tokens themselves may be lost.
    pub(super) async fn require_auth(&mut self, is_anonymous: bool) -> CliResult {
        let required = json!({"required": true});
        if !is_anonymous {
            match self.send(Method::PUT, "/v1/auth", &required).await {
                // The cluster needs an admin token, and the saved ones were all revoked later.
                Err(error) if error.kind() == ExitKind::PreconditionFailed => {}
                result => return result.map(drop),
            }
        }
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
            "the restored cluster requires authentication; save this new admin token, or revoke \
             {name} if you have another: {token}"
        ));
        self.token = Some(token.to_owned());
        self.send(Method::PUT, "/v1/auth", &required)
            .await
            .map(drop)
    }
}

/// A saved response of `GET /v1/backup/config`.
#[derive(Deserialize)]
pub(super) struct SavedConfig {
    settings: Value,
    pub(super) auth_required: bool,
    rules: Vec<Value>,
    tokens: Vec<Value>,
}

impl SavedConfig {
    pub(super) fn split_bytes(&self) -> u64 {
        self.settings["split_bytes"].as_u64().unwrap_or(u64::MAX)
    }

    /// Reads the configuration at `point`, without the tokens that were revoked later.
    pub(super) async fn read(catalog: &Catalog, point: &RestorePoint) -> CliResult<Self> {
        let parse = |saved: Value| {
            serde_json::from_value::<Self>(saved).context("the backup's configuration is invalid")
        };
        let mut config = parse(point.config().await?)?;
        let (newest, sequence) = point.newest_config(catalog).await?;
        if sequence < catalog.last || catalog.latest.is_none() {
            output::note(
                "warning: the newest backup is damaged, so recently revoked tokens may become \
                 valid again",
            );
        }
        let valid = parse(newest)?.tokens;
        let is_valid = |token: &Value| {
            let identity = ["id", "token_hash", "certificate"];
            valid
                .iter()
                .any(|other| identity.iter().all(|field| token[field] == other[field]))
        };
        for token in config.tokens.extract_if(.., |token| !is_valid(token)) {
            output::note(format!(
                "skipping token {}, which was revoked later",
                token["name"]
            ));
        }
        Ok(config)
    }

    /// Restores the settings, placement rules and tokens, but does not enable authentication.
    /// Returns a map from old to new token IDs.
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

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::{post, put};

    use super::*;
    use crate::api::AuthArgs;

    #[tokio::test]
    async fn auth_is_enabled_even_if_no_admin_token_was_restored() -> CliResult {
        let enable = |headers: HeaderMap| async move {
            match headers.contains_key("authorization") {
                true => (StatusCode::OK, "{}"),
                false => (StatusCode::CONFLICT, "{}"),
            }
        };
        let routes = Router::new()
            .route("/v1/auth", put(enable))
            .route("/v1/tokens", post(|| async { r#"{"token":"new"}"# }));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let mut admin = RetryingApi {
            api: ApiClient::new(&listener.local_addr()?.to_string(), &AuthArgs::default())?,
            timeout: Duration::ZERO,
            token: None,
        };
        tokio::spawn(async move { axum::serve(listener, routes).await });
        admin.require_auth(false).await?;
        assert_eq!(admin.token.as_deref(), Some("new"));
        Ok(())
    }
}
