//! Restores users, roles and tokens. Nothing that exists in the new cluster gains or loses rights.
//!
//! An old backup can have access that was revoked later, and the newest one can have access that an
//! intruder added. So by default a restore *intersects* them, and keeps only what both grant.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use holdfast_client::admin::auth::{Access, Permission, Role, TokenRole};
use holdfast_client::admin::backup::{SavedCredential, SavedUser};
use holdfast_client::admin::{AdminClient, key};
use holdfast_common::proto::access::{KeyRange, ROOT, TOKEN_NAME_PREFIX};
use holdfast_common::security::acl::key_tag;
use holdfast_common::types::key::Span;
use serde::Deserialize;
use serde_json::json;

use crate::cluster::connection::Cluster;
use crate::error::Result;

/// Maximum number of credentials in one request.
const CREDENTIALS_PER_REQUEST: usize = 32;

/// The access rules in a saved configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SavedAccess {
    users: Vec<SavedUser>,
    roles: Vec<Role>,
    /// The credentials in a backup of version 0.1, which has no users or roles.
    tokens: Vec<LegacyCredential>,
}

/// A credential of version 0.1, which has its own rights.
#[derive(Deserialize)]
struct LegacyCredential {
    role: TokenRole,
    prefixes_base64: Vec<String>,
    #[serde(flatten)]
    credential: SavedCredential,
}

impl SavedAccess {
    /// Returns a hash of the users, their credentials and the roles.
    pub(super) fn digest(&self) -> String {
        key_tag(json!([self.users, self.roles]).to_string().as_bytes())
    }

    /// Keeps only the access that `other` also grants. Returns descriptions of what only one had.
    pub(super) fn intersect(&mut self, other: &Self) -> Vec<String> {
        let mut omitted = Vec::new();
        // Match users by ID and creation time, because a name may have been reused for another
        // user.
        let mut users =
            BTreeMap::from_iter(other.users.iter().map(|it| ((it.id, it.created_ms), it)));
        self.users.retain_mut(|user| {
            let other = users.remove(&(user.id, user.created_ms));
            match other {
                Some(other) => omitted.extend(intersect_user(user, other)),
                None => omitted.push(format!("user {:?}", user.name)),
            }
            other.is_some()
        });
        omitted.extend(users.values().map(|it| format!("user {:?}", it.name)));

        let mut roles = BTreeMap::from_iter(other.roles.iter().map(|it| (&it.name, it)));
        self.roles.retain_mut(|role| {
            let other = roles.remove(&role.name);
            match other {
                Some(other) if other == role => {}
                Some(other) => {
                    omitted.push(format!("a part of role {:?}", role.name));
                    role.permissions = common_permissions(role, other);
                }
                None => omitted.push(format!("role {:?}", role.name)),
            }
            other.is_some()
        });
        omitted.extend(roles.keys().map(|name| format!("role {name:?}")));

        // `token create` makes a user and a role for each token. Drop those whose token was omitted
        // above.
        let is_for_token = |name: &str| name.starts_with(TOKEN_NAME_PREFIX);
        self.users
            .retain(|it| !is_for_token(&it.name) || !it.credentials.is_empty());
        let granted = BTreeSet::from_iter(self.users.iter().flat_map(|it| &it.roles));
        self.roles
            .retain(|it| !is_for_token(&it.name) || granted.contains(&it.name));
        omitted
    }

    /// Gives each credential of version 0.1 the user and the role that `token create` creates.
    pub(super) fn upgraded(mut self) -> Result<Self> {
        for LegacyCredential {
            role,
            prefixes_base64: mut prefixes,
            credential,
        } in self.tokens.drain(..)
        {
            let name = format!("{TOKEN_NAME_PREFIX}{}", credential.name);
            let is_admin = role == TokenRole::Admin;
            self.users.push(SavedUser {
                id: credential.id,
                name: credential.certificate.clone().unwrap_or(name.clone()),
                created_ms: credential.created_ms,
                password_hash: None,
                no_password: true,
                roles: vec![if is_admin { ROOT.into() } else { name.clone() }],
                credentials: vec![credential],
                limits: None,
            });

            let access = match role {
                TokenRole::Admin => continue,
                TokenRole::ReadOnly => Access::Read,
                TokenRole::ReadWrite => Access::ReadWrite,
            };
            if prefixes.is_empty() {
                prefixes.push(String::new());
            }
            let mut permissions = Vec::new();
            for prefix in prefixes {
                let prefix = key::decode("", Some(&prefix)).context("a saved prefix is invalid")?;
                let keys = KeyRange::prefix(&prefix);
                permissions.push(Permission::new(access, &keys.key, &keys.range_end));
            }
            self.roles.push(Role { name, permissions });
        }
        Ok(self)
    }

    /// Adds the roles and the users. Returns a map from old to new user IDs.
    pub(super) async fn restore(
        &self,
        cluster: &Cluster,
        admin: &AdminClient,
    ) -> Result<BTreeMap<u64, u64>> {
        let renamed = self.restore_roles(cluster, admin).await?;

        let mut ids = BTreeMap::new();
        for saved in &self.users {
            let mut user = saved.clone();
            user.roles = saved
                .roles
                .iter()
                .map(|it| renamed.get(it).unwrap_or(it).clone())
                .collect();

            // Send the credentials in several requests. A user without any still needs one request.
            let chunks = saved.credentials.chunks(CREDENTIALS_PER_REQUEST);
            for credentials in chunks.chain(saved.credentials.is_empty().then_some(&[][..])) {
                user.credentials = credentials.to_vec();
                match admin.restore_user(&user).await {
                    Ok(restored) => _ = ids.insert(saved.id, restored.id),
                    Err(error) if error.is_conflict() => {
                        cluster.note(format!("warning: skipping user {:?}: {error}", user.name))
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(ids)
    }

    /// Adds the roles. Returns the new names of those that exist with other permissions.
    async fn restore_roles(
        &self,
        cluster: &Cluster,
        admin: &AdminClient,
    ) -> Result<BTreeMap<String, String>> {
        let existing = admin.roles().await?;
        let users = admin.users().await?;

        let mut renamed = BTreeMap::new();
        for saved in &self.roles {
            let is_granted = users.iter().any(|it| it.roles.contains(&saved.name));
            let name = restored_name(saved, &existing, is_granted);
            if name != saved.name {
                cluster.note(format!("restoring role {:?} as {name:?}", saved.name));
                renamed.insert(saved.name.clone(), name.clone());
            }

            // The role may exist already, for example from an interrupted restore.
            let role = Role {
                name,
                permissions: Vec::new(),
            };
            if let Err(error) = admin.add_role(&role).await
                && !error.is_conflict()
            {
                return Err(error.into());
            }
            for permission in &saved.permissions {
                admin.grant_permission(&role.name, permission).await?;
            }
        }
        Ok(renamed)
    }
}

/// Like [`SavedAccess::intersect`], for two states of one user.
fn intersect_user(user: &mut SavedUser, other: &SavedUser) -> Vec<String> {
    let name = &other.name;
    let mut omitted = Vec::new();
    if user.password_hash != other.password_hash {
        user.password_hash = None;
        omitted.push(format!("the password of user {name:?}"));
    }
    for role in keep_common(&mut user.roles, &other.roles) {
        omitted.push(format!("role {role:?} of user {name:?}"));
    }
    for token in keep_common(&mut user.credentials, &other.credentials) {
        omitted.push(format!("token {:?}", token.name));
    }
    omitted
}

/// Keeps the `items` that `other` also has, and returns the remaining ones of both.
fn keep_common<T: Clone + PartialEq>(items: &mut Vec<T>, other: &[T]) -> Vec<T> {
    let mut rest = Vec::from_iter(items.extract_if(.., |it| !other.contains(it)));
    rest.extend(other.iter().filter(|it| !items.contains(it)).cloned());
    rest
}

/// Returns permissions for exactly the operations that both roles allow.
fn common_permissions(a: &Role, b: &Role) -> Vec<Permission> {
    let decode =
        |role: &Role| Vec::from_iter(role.permissions.iter().filter_map(decode_permission));
    let others = decode(b);
    let mut common = BTreeMap::new();
    for (access, keys, span) in decode(a) {
        for (other_access, other_keys, other_span) in &others {
            let access = match (access, *other_access) {
                (Access::ReadWrite, only) | (only, Access::ReadWrite) => only,
                (a, b) if a == b => a,
                _ => continue,
            };

            // A permission is revoked by its exact bounds, so keep those where possible.
            let bounds = match span.intersection(other_span) {
                None => continue,
                Some(both) if both == span => (keys.key.clone(), keys.range_end.clone()),
                Some(both) if both == *other_span => {
                    (other_keys.key.clone(), other_keys.range_end.clone())
                }
                Some(both) => (both.start().clone(), both.end().clone()),
            };
            let merged = common.entry(bounds).or_insert(access);
            if *merged != access {
                *merged = Access::ReadWrite;
            }
        }
    }
    Vec::from_iter(
        common
            .iter()
            .map(|((key, end), access)| Permission::new(*access, key, end)),
    )
}

fn decode_permission(Permission { access, keys }: &Permission) -> Option<(Access, KeyRange, Span)> {
    let keys = KeyRange {
        key: key::decode(&keys.key, keys.key_base64.as_deref())
            .ok()?
            .into(),
        range_end: key::decode(&keys.range_end, keys.range_end_base64.as_deref())
            .ok()?
            .into(),
    };
    let span = keys.span()?;
    Some((*access, keys, span))
}

/// Returns a name for `saved` under which no user gains rights. `is_granted` is true if a user of
/// the new cluster has a role with the saved name.
fn restored_name(saved: &Role, existing: &[Role], is_granted: bool) -> String {
    let includes = |a: &Role, b: &Role| b.permissions.iter().all(|it| a.permissions.contains(it));
    let name = &saved.name;
    match existing.iter().find(|it| it.name == *name && name != ROOT) {
        // The saved name is safe if the existing role is equal. It is also safe if that role has no
        // users and only lacks some permissions, as an interrupted restore leaves it. In any other
        // case, use a new name.
        Some(other) if !includes(saved, other) || (is_granted && !includes(other, saved)) => {
            let tag = key_tag(json!(saved).to_string().as_bytes());
            format!("{name:.56}-restored-{tag}")
        }
        _ => name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn intersect(earlier: Value, newest: Value) -> SavedAccess {
        let parse = |saved| {
            serde_json::from_value::<SavedAccess>(saved)
                .unwrap()
                .upgraded()
                .unwrap()
        };
        let mut access = parse(earlier);
        access.intersect(&parse(newest));
        access
    }

    #[test]
    fn neither_side_keeps_a_password_role_or_user_that_the_other_lacks() {
        let user = |id: u64, name: &str, state: &str| {
            json!({"id": id, "name": name, "created_ms": 1, "password_hash": state,
                "no_password": false, "roles": ["kept", state], "credentials": []})
        };
        let earlier = json!({"users": [user(1, "a", "old"), user(2, "b", "old")]});
        let newest = json!({"users": [user(1, "a", "new"), user(3, "b", "new")]});
        let users = intersect(earlier, newest).users;
        assert_eq!((users.len(), &users[0].password_hash), (1, &None));
        assert_eq!(users[0].roles, ["kept"]);
    }

    #[test]
    fn role_keeps_the_keys_and_operations_of_both_sides() {
        use Access::{Read, ReadWrite, Write};
        let role = |permissions: &[(Access, &str, &str)]| Role {
            name: "app".into(),
            permissions: Vec::from_iter(permissions.iter().map(|(access, key, end)| {
                Permission::new(*access, key.as_bytes(), end.as_bytes())
            })),
        };
        let a = role(&[(ReadWrite, "a", "d"), (Read, "k", ""), (Write, "x", "")]);
        let b = role(&[(Read, "c", "\0")]);
        let expected = role(&[(Read, "c", "d"), (Read, "k", "")]).permissions;
        assert_eq!(common_permissions(&a, &b), expected);
        assert_eq!(common_permissions(&b, &a), expected);
    }

    #[test]
    fn token_of_version_0_1_keeps_exactly_its_rights() {
        let saved = json!({"tokens": [{"id": 1, "name": "root", "role": "read-only",
            "prefixes_base64": ["YS8="], "token_hash": "h", "created_ms": 1, "limits": {}}]});
        let access = intersect(saved.clone(), saved);
        assert_eq!(access.users[0].roles, ["token:root"]);
        assert_eq!(
            access.roles[0].permissions,
            [Permission::new(Access::Read, b"a/", b"a0")]
        );
    }

    #[test]
    fn role_is_renamed_if_any_user_would_gain_rights() {
        let role = |name: &str, keys: &str| Role {
            name: name.into(),
            permissions: Vec::from_iter(
                keys.bytes()
                    .map(|key| Permission::new(Access::Read, &[key], b"")),
            ),
        };
        for (name, existing, is_granted, is_renamed) in [
            ("app", "ca", true, false),
            ("app", "a", false, false),
            ("app", "a", true, true),
            ("app", "abc", false, true),
            (ROOT, "c", true, false),
        ] {
            let restored = restored_name(&role(name, "ac"), &[role(name, existing)], is_granted);
            assert_eq!(restored != name, is_renamed, "{existing} {is_granted}");
        }

        // A resumed restore chooses the same name, and a different role never does.
        let [first, resumed, other] = ["a", "a", "b"]
            .map(|keys| restored_name(&role("app", keys), &[role("app", "c")], true));
        assert!(first == resumed && first != other);
    }
}
