//! The admin API requests of a whole restore: settings, placement rules, users and roles.
//!
//! Unlike keys, this *configuration* has no history. Each backup saves one copy of it, as of the
//! time when that backup was taken.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use anyhow::Context;
use holdfast_client::Token;
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::auth::{CreateTokenRequest, Revocation, TokenRole};
use holdfast_client::admin::backup::SavedRule;
use holdfast_client::admin::rule::RuleState;
use holdfast_common::env::clock;
use serde::Deserialize;
use serde_json::Value;

use super::access::SavedAccess;
use super::{AccessSource, Restore};
use crate::catalog::{RestorePoint, Target};
use crate::cluster::connection::Cluster;
use crate::error::Result;

/// Enables authentication. `is_anonymous` is true if that would lock out the client that runs the
/// restore.
///
/// The backup has only hashes of tokens, and the tokens themselves may be lost. So if the client is
/// anonymous, or no admin could log in, this first creates an admin token. It then returns that
/// token, and switches `admin` to it.
pub(super) async fn require_auth(
    cluster: &Cluster,
    admin: &mut AdminClient,
    is_anonymous: bool,
) -> Result<Option<String>> {
    if !is_anonymous {
        match admin.require_auth(true).await {
            // The cluster refuses because no admin could log in, for example because the saved
            // admin tokens were revoked later and so not restored. Continue below, which creates a
            // token and tries again.
            Err(error) if error.is_conflict() => {}
            result => return Ok(result.map(|_| None)?),
        }
    }

    let name = format!("restore-{}", clock::wall_ms());
    let request = CreateTokenRequest {
        name: name.clone(),
        role: Some(TokenRole::Admin),
        ..CreateTokenRequest::default()
    };
    // This request is not safe to repeat, so it uses the client without retries.
    let created = cluster.admin.create_token(&request).await?;
    let token = created.token.context("the response has no token")?;

    // Report the token at once, so that a later error cannot lock the user out.
    cluster.note(format!(
        "the restored cluster requires authentication; save this new admin token, or revoke \
         {name} if you have another: {token}"
    ));
    *admin = admin.with_token(Token::new(&token)?);
    admin.require_auth(true).await?;
    Ok(Some(token))
}

/// A saved response of `GET /v1/backup/config`.
#[derive(Deserialize)]
pub(super) struct SavedConfig {
    /// A merge patch. It has no type, because a backup by an older version may lack some settings.
    settings: Value,
    pub(super) auth_required: bool,
    /// The creation time of the cluster, which backups of version 0.1 lack.
    pub(super) created_ms: Option<u64>,
    rules: Vec<SavedRule>,
    #[serde(default)]
    revocations: Vec<Revocation>,
    #[serde(flatten)]
    pub(super) access: SavedAccess,
}

impl SavedConfig {
    pub(super) fn split_bytes(&self) -> u64 {
        self.settings["split_bytes"].as_u64().unwrap_or(u64::MAX)
    }

    /// Reads the configuration to restore at `point`. It combines three saved configurations:
    ///
    /// * `config` is from the backup that contains the point. It provides the settings and the
    ///   placement rules.
    /// * `before` is from the last backup that ends at or before the point.
    /// * `newest` is from the newest intact backup in the location.
    ///
    /// `source` selects the users, roles and tokens: those of `before`, those of `newest`, or only
    /// what all three grant. Whatever the source, authentication is on if any of the three has it
    /// on, and certificates that `config` or `newest` revokes stay revoked.
    pub(super) async fn read(
        restore: &Restore,
        target: Target,
        point: &RestorePoint,
        source: AccessSource,
    ) -> Result<Self> {
        let Restore {
            cluster, catalog, ..
        } = restore;
        let parse = |saved: Value| {
            serde_json::from_value::<Self>(saved).context("the backup's configuration is invalid")
        };
        let mut config = parse(point.config().await?)?;
        let (newest, sequence) = point.newest_config(catalog).await?;
        if sequence < catalog.last || catalog.latest.is_none() {
            cluster.note(
                "warning: the newest backup is damaged, so recently withdrawn tokens, passwords \
                 and roles may become valid again",
            );
        }

        let newest = parse(newest)?;
        config.auth_required |= newest.auth_required;
        config.revocations.extend(newest.revocations);

        // `config` was saved at the end of its backup, which can be long after the point. It can
        // therefore grant access that did not exist at the point, which `before` does not have.
        let before = parse(point.earliest_config(catalog, target).await?)?;
        config.auth_required |= before.auth_required;
        let before = before.access.upgraded()?;
        let newest = newest.access.upgraded()?;
        match source {
            AccessSource::Point => config.access = before,
            AccessSource::Newest => config.access = newest,
            AccessSource::Both => {
                config.access = config.access.upgraded()?;
                let mut omitted = BTreeSet::new();
                for other in [&before, &newest] {
                    omitted.extend(config.access.intersect(other));
                }
                for item in omitted {
                    cluster.note(format!(
                        "not restoring {item}, which changed later: see --access"
                    ));
                }
            }
        }
        Ok(config)
    }

    /// Restores the settings, placement rules, users and roles, but does not enable authentication.
    /// Returns a map from old to new user IDs.
    pub(super) async fn apply(
        &self,
        cluster: &Cluster,
        admin: &AdminClient,
    ) -> Result<BTreeMap<u64, u64>> {
        let mut settings = self.settings.clone();
        for name in remove_unknown(&mut settings, &admin.config().await?) {
            cluster.note(format!(
                "not restoring the setting {name:?}, which this cluster does not have"
            ));
        }
        admin.patch_config(&settings).await?;

        for SavedRule { name, spec } in &self.rules {
            match admin.set_rule(name, spec, true).await {
                Ok(rule) if rule.status.state == RuleState::Unsatisfiable => cluster.note(format!(
                    "warning: this cluster cannot satisfy rule {name:?}: see `holdfast rule ls`"
                )),
                Ok(_) => {}
                Err(error) if error.is_conflict() => {
                    cluster.note(format!("warning: skipping rule {name:?}: {error}"))
                }
                Err(error) => return Err(error.into()),
            }
        }

        for revocation in &self.revocations {
            admin.revoke_certificates(revocation).await?;
        }
        self.access.restore(cluster, admin).await
    }
}

/// Removes the settings that `known` lacks, also from groups such as `schedulers`, and returns
/// their names. One unknown name would make the cluster reject the whole patch.
fn remove_unknown(settings: &mut Value, known: &Value) -> Vec<String> {
    let mut removed = Vec::new();
    if let (Some(settings), Some(known)) = (settings.as_object_mut(), known.as_object()) {
        settings.retain(|name, value| {
            let Some(known) = known.get(name) else {
                removed.push(name.clone());
                return false;
            };
            let inner = remove_unknown(value, known);
            removed.extend(inner.iter().map(|inner| format!("{name}.{inner}")));
            true
        });
    }
    removed
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::{post, put};
    use holdfast_client::{Client, ClientOptions};
    use serde_json::json;

    use super::*;
    use crate::tests::Silent;

    const CREATED: &str = r#"{"id":1,"name":"a","role":"admin","kind":"token","created_ms":0,
        "user":"a","limits":{},"token":"new"}"#;

    #[test]
    fn settings_that_the_cluster_lacks_are_removed() {
        let known = json!({"a": 1, "new": 1, "schedulers": {"hot": true}});
        let mut saved = json!({"a": 2, "old": 2, "schedulers": {"cold": true, "hot": false}});
        let removed = remove_unknown(&mut saved, &known);
        assert_eq!(removed, ["old", "schedulers.cold"]);
        assert_eq!(saved, json!({"a": 2, "schedulers": {"hot": false}}));
    }

    #[tokio::test]
    async fn auth_is_enabled_even_if_no_admin_token_was_restored() -> Result {
        let enable = |headers: HeaderMap| async move {
            if headers.contains_key("authorization") {
                (StatusCode::OK, r#"{"required":true}"#)
            } else {
                (StatusCode::CONFLICT, "{}")
            }
        };
        let routes = Router::new()
            .route("/v1/auth", put(enable))
            .route("/v1/tokens", post(|| async { CREATED }));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let cluster = Cluster {
            client: Client::new(&url)?,
            admin: AdminClient::new(&url, &ClientOptions::default())?,
            timeout: Duration::ZERO,
            observer: Box::new(Silent),
        };
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let token = require_auth(&cluster, &mut cluster.admin.clone(), false).await?;
        assert_eq!(token.as_deref(), Some("new"));
        Ok(())
    }
}
