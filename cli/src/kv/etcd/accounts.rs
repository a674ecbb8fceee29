//! The users and roles (*accounts*) of a cluster, and the changes that copy them from etcd (the
//! *source*) to Holdfast (the *target*). Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_common::proto::access::{ROOT, TOKEN_NAME_PREFIX};
use holdfast_common::types::key::Span;
use holdfast_grpc::authpb::Permission;
use holdfast_grpc::authpb::permission::Type;

use super::source::bound;
use crate::exit::{CliError, CliResult, ExitKind};

/// The key and the range end of a permission, in etcd's encoding.
pub(super) type KeyRange = (Bytes, Bytes);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Accounts {
    /// The roles of each user.
    pub(super) users: BTreeMap<String, BTreeSet<String>>,
    /// The permissions of each role.
    pub(super) roles: BTreeMap<String, BTreeMap<KeyRange, Type>>,
}

/// A call of the Auth service. The first field names the user or the role that it changes.
#[derive(Debug, PartialEq)]
pub(super) enum Change {
    DeleteUser(String),
    RevokeRole(String, String),
    DeleteRole(String),
    RevokePermission(String, KeyRange),
    AddRole(String),
    GrantPermission(String, KeyRange, Type),
    AddUser(String),
    GrantRole(String, String),
}

impl Accounts {
    /// Adds a role. etcd can list a range twice, and two different types of access then merge into
    /// read-write. Older versions also accept empty ranges, which are dropped.
    pub(super) fn add_role(&mut self, name: String, permissions: &[Permission]) {
        let mut grants = BTreeMap::new();
        // The role `root` has all rights, whatever permissions etcd lists for it.
        for permission in permissions.iter().filter(|_| name != ROOT) {
            let Permission { key, range_end, .. } = permission;
            let range = (bound(key), range_end.clone());
            if let Ok(access) = Type::try_from(permission.perm_type)
                && span_of(&range).is_some()
                && !(key.is_empty() && range_end.is_empty())
                && *grants.entry(range.clone()).or_insert(access) != access
            {
                grants.insert(range, Type::Readwrite);
            }
        }
        self.roles.insert(name, grants);
    }

    /// Keeps only the roles and users whose rights all lie within `span`, because the target's
    /// other keys are not etcd's. Returns the removed users.
    pub(super) fn restrict(&mut self, span: &Span) -> Vec<String> {
        if *span == Span::everything() {
            return Vec::new();
        }
        let is_inside = |range| span_of(&range).is_some_and(|range| span.covers(&range));
        self.roles
            .retain(|_, grants| !grants.is_empty() && grants.keys().cloned().all(is_inside));

        let (kept, removed) =
            std::mem::take(&mut self.users)
                .into_iter()
                .partition(|(_, roles)| {
                    !roles.is_empty() && roles.iter().all(|role| self.roles.contains_key(role))
                });
        self.users = kept;
        removed.into_keys().collect()
    }

    /// Fails if Holdfast cannot have one of the users.
    pub(super) fn check_names(&self) -> CliResult {
        let names = self.users.keys();
        let reserved = Vec::from_iter(names.filter(|it| it.starts_with(TOKEN_NAME_PREFIX)));
        if reserved.is_empty() {
            return Ok(());
        }
        let message = format!(
            "cannot copy the etcd users {reserved:?}, because Holdfast reserves the prefix \
             `{TOKEN_NAME_PREFIX}` for its tokens: replace them in etcd with users of other names, \
             or pass --skip-users"
        );
        Err(CliError::new(ExitKind::PreconditionFailed, message))
    }

    /// Returns the users that an earlier import of `span` may have created and that `source` lacks.
    pub(super) fn extra_users(mut self, source: &Self, span: &Span) -> Vec<String> {
        self.restrict(span);
        self.users
            .into_keys()
            .filter(|name| !source.users.contains_key(name) && !name.starts_with(TOKEN_NAME_PREFIX))
            .collect()
    }

    /// Names the users and roles that `other` lacks, or has with other rights.
    pub(super) fn differences(&self, other: &Self) -> Vec<String> {
        let users = self
            .users
            .iter()
            .filter(|(name, roles)| other.users.get(*name) != Some(roles));
        let roles = self
            .roles
            .iter()
            .filter(|(name, all)| other.roles.get(*name) != Some(all));
        let users = users.map(|(name, _)| format!("user {name:?}"));
        users
            .chain(roles.map(|(name, _)| format!("role {name:?}")))
            .collect()
    }
}

/// Decodes a range, or returns `None` if it has no keys. In etcd's encoding, an empty end selects
/// only `key`, and an end of one zero byte means unbounded.
fn span_of((key, end): &KeyRange) -> Option<Span> {
    let end = match &end[..] {
        [] => [&key[..], &[0]].concat().into(),
        [0] => Bytes::new(),
        _ => end.clone(),
    };
    Span::new(key.clone(), end).ok()
}

/// Returns the changes that give `target` the accounts of `source`. Rights are revoked before any
/// is granted.
///
/// An import can copy the accounts several times while the source changes. `copied` is the source
/// as of this import's previous copy. It distinguishes the accounts that the import has created,
/// and may change again, from the target's own.
///
/// # Errors
/// Names the users and roles whose change would affect rights that did not come from the source.
pub(super) fn plan(
    source: &Accounts,
    copied: &Accounts,
    target: &Accounts,
) -> Result<Vec<Change>, Vec<String>> {
    let mut revokes = Vec::new();
    let mut grants = Vec::new();
    let mut conflicts = Vec::new();
    for name in BTreeSet::from_iter(source.roles.keys().chain(copied.roles.keys())) {
        let (new, old) = (source.roles.get(name), target.roles.get(name));
        if new == old || (name == ROOT && old.is_some()) {
            continue;
        }
        // Changing the role is a conflict if a user that this import did not copy has it, or if the
        // target's role is not the one that this import last copied.
        let mut holders = target
            .users
            .iter()
            .filter(|(_, roles)| roles.contains(name));
        let is_shared = name != ROOT && holders.any(|(user, _)| !copied.users.contains_key(user));
        if is_shared || old != copied.roles.get(name) {
            conflicts.push(format!("role {name:?}"));
        }

        let Some(new) = new else {
            revokes.push(Change::DeleteRole(name.clone()));
            continue;
        };
        grants.extend(old.is_none().then(|| Change::AddRole(name.clone())));
        for (range, _) in old
            .into_iter()
            .flatten()
            .filter(|(it, _)| !new.contains_key(it))
        {
            revokes.push(Change::RevokePermission(name.clone(), range.clone()));
        }
        for (range, access) in new {
            grants.push(Change::GrantPermission(
                name.clone(),
                range.clone(),
                *access,
            ));
        }
    }

    for name in BTreeSet::from_iter(source.users.keys().chain(copied.users.keys())) {
        let (new, old) = (source.users.get(name), target.users.get(name));
        if new == old {
            continue;
        }
        // Changing a user is a conflict if the target's user is not the one that this import last
        // copied. The exception is a user with the root role on both sides, whose rights stay the
        // same.
        let stays_admin = [new, old]
            .iter()
            .all(|roles| roles.is_some_and(|it| it.contains(ROOT)));
        if old != copied.users.get(name) && !stays_admin {
            conflicts.push(format!("user {name:?}"));
        }

        let Some(new) = new else {
            revokes.push(Change::DeleteUser(name.clone()));
            continue;
        };
        grants.extend(old.is_none().then(|| Change::AddUser(name.clone())));
        for role in old.into_iter().flat_map(|old| old.difference(new)) {
            revokes.push(Change::RevokeRole(name.clone(), role.clone()));
        }
        grants.extend(
            new.iter()
                .map(|role| Change::GrantRole(name.clone(), role.clone())),
        );
    }

    if conflicts.is_empty() {
        Ok(revokes.into_iter().rev().chain(grants).collect())
    } else {
        Err(conflicts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(key: &'static str, end: &'static str, access: Type) -> Permission {
        Permission {
            perm_type: access.into(),
            key: key.into(),
            range_end: end.into(),
        }
    }

    /// Builds users with one role each, and roles that read one key each.
    fn accounts(users: &[(&str, &str)], roles: &[(&str, &'static str)]) -> Accounts {
        let mut accounts = Accounts::default();
        for &(user, role) in users {
            accounts
                .users
                .entry(user.into())
                .or_default()
                .insert(role.into());
        }
        for &(role, key) in roles {
            accounts.add_role(role.into(), &[permission(key, "", Type::Read)]);
        }
        accounts
    }

    #[test]
    fn rights_of_existing_users_never_change() {
        let source = accounts(&[("u", "r")], &[("r", "a")]);
        let none = Accounts::default();
        assert_eq!(plan(&source, &none, &source), Ok(Vec::new()));

        let other = accounts(&[("u", "other")], &[("r", "b")]);
        let conflicts = plan(&source, &none, &other).unwrap_err();
        assert_eq!(conflicts, [r#"role "r""#, r#"user "u""#]);
        assert_eq!(source.differences(&other), [r#"user "u""#, r#"role "r""#]);

        // A copied role follows the source, unless one of Holdfast's own users has it too.
        let copied = accounts(&[("u", "r")], &[("r", "b")]);
        let changes = vec![
            Change::RevokePermission("r".into(), ("b".into(), "".into())),
            Change::GrantPermission("r".into(), ("a".into(), "".into()), Type::Read),
        ];
        assert_eq!(plan(&source, &copied, &copied), Ok(changes));
        let shared = accounts(&[("u", "r"), ("own", "r")], &[("r", "b")]);
        assert!(plan(&source, &copied, &shared).is_err());
    }

    #[test]
    fn user_deleted_between_two_imports_is_reported() {
        let roles = [("a", "a/1"), ("b", "b/1")];
        let source = accounts(&[("app", "a")], &roles);
        let users = [("app", "a"), ("old", "a"), ("own", "b"), ("token:t", "a")];
        let extra = |span: Span| accounts(&users, &roles).extra_users(&source, &span);
        assert_eq!(extra(Span::everything()), ["old", "own"]);
        assert_eq!(extra(Span::prefix("a/")), ["old"]);
    }

    #[test]
    fn prefix_admits_no_right_to_other_keys() {
        let users = [("in", "a"), ("both", "a"), ("both", "b"), ("root", ROOT)];
        let mut source = accounts(&users, &[("a", "a/1"), ("b", "b/1"), (ROOT, "a/1")]);
        source.add_role("from".into(), &[permission("a/", "\0", Type::Read)]);
        assert_eq!(source.restrict(&Span::prefix("a/")), ["both", "root"]);
        assert_eq!(source, accounts(&[("in", "a")], &[("a", "a/1")]));
    }

    #[test]
    fn repeated_ranges_merge_and_empty_ones_are_dropped() {
        let mut source = Accounts::default();
        let listed = [
            permission("", "\0", Type::Read),
            permission("\0", "\0", Type::Write),
            permission("b", "a", Type::Read),
            permission("", "", Type::Read),
        ];
        source.add_role("r".into(), &listed);
        let all = ("\0".into(), "\0".into());
        assert_eq!(source.roles["r"], BTreeMap::from([(all, Type::Readwrite)]));
    }

    #[test]
    fn reserved_user_name_is_reported() {
        let error = accounts(&[("token", "r"), ("token:ci", "r")], &[]).check_names();
        assert!(error.unwrap_err().to_string().contains(r#"["token:ci"]"#));
    }
}
