//! Access control: the replicated users, roles, credentials and the authentication switch. Performs
//! no I/O.
//!
//! Changes follow etcd's rules. In addition, no change may remove the last admin who can
//! authenticate while authentication is on.
//!
//! Routers cache the rules, and replace them with those of a higher version. That matters in two
//! cases in which this state is lost. An *adoption* (`adoption.rs`) starts a new placement driver
//! with empty rules. A *disk rollback* (`rollback.rs`) brings back old ones.
//!
//! A *credential* is a token or a client certificate that belongs to a user. An *admin* is a user
//! with the role `root`. Each user and role has a *generation*: the time and nonce of its creation,
//! or of the last change that withdrew access from it. Routers use that to recognize access that a
//! rollback has brought back.

use std::collections::VecDeque;
use std::slice::from_ref;

use holdfast_common::proto;
use holdfast_common::proto::access::{
    Access, AccessChange, AccessError, AccessRole, AccessRules, Authenticator, Credential,
    Generation, Permission, ROOT, RateLimits, TOKEN_NAME_PREFIX, User,
};
use holdfast_common::rpc::MAX_BODY_BYTES;
use holdfast_common::security::redact::without_secrets;
use holdfast_common::types::limits::MAX_KEY_BYTES;
use serde::{Deserialize, Serialize};

use super::adoption::MIN_ADOPTED_ID;
use super::rollback::MAX_SEEN_ID;

/// Maximum encoded size of the rules. Routers receive them in one message.
const MAX_RULES_BYTES: usize = 8 << 20;

// Otherwise routers could no longer receive the rules.
const _: () = assert!(MAX_RULES_BYTES < MAX_BODY_BYTES);

/// Part of [`MAX_RULES_BYTES`] that lists of revoked certificates leave to users and tokens.
const SPARE_RULES_BYTES: usize = 1 << 20;

/// Maximum size of the names of a user's roles. A restore sends them in one request.
const MAX_ROLE_NAMES_BYTES: usize = 16 << 10;

/// Maximum length of the name of a user or role, and of a credential, in bytes.
const MAX_NAME_BYTES: usize = 256;
const MAX_CREDENTIAL_NAME_BYTES: usize = 128;

/// Number of applied changes whose retries are recognized.
const REMEMBERED_CHANGES: usize = 1024;

/// IDs skipped after a disk rollback, because the lost users and credentials have used some.
const SKIPPED_IDS: u64 = 10_000;

type Result<T = ()> = std::result::Result<T, AccessError>;

/// Replicated access control state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessControl {
    /// The rules that are sent to routers.
    pub rules: AccessRules,
    /// Last ID of a user or credential. IDs are never reused.
    last_id: u64,
    /// The nonces and the results of the latest changes.
    applied: VecDeque<(u64, u64)>,
}

impl AccessControl {
    /// Creates an empty state whose future IDs and rule versions are greater than `last`.
    pub(crate) fn starting_after(last: u64) -> Self {
        Self {
            last_id: last,
            ..Self::default()
        }
    }

    /// Returns true if a user or credential may have had this ID.
    pub(crate) fn has_allocated(&self, id: u64) -> bool {
        id <= self.last_id
    }

    /// Returns true after an adoption, until authentication is turned on or off. The adoption has
    /// raised `last_id`, but the version is still low, so routers keep their cached rules.
    pub(crate) fn is_behind_lost_rules(&self) -> bool {
        self.rules.version < MIN_ADOPTED_ID && self.last_id >= MIN_ADOPTED_ID
    }

    /// Returns true if a disk rollback has lost the rules of `version`, which a store has seen.
    /// Versions from before an adoption do not count. They are below all of its IDs.
    pub(super) fn has_lost(&self, version: u64) -> bool {
        version > self.rules.version && (!self.is_behind_lost_rules() || version >= self.last_id)
    }

    /// Recovers from a disk rollback, after a store has reported that it saw the rules at
    /// `version`. The lost rules themselves are not restored. A store can thus turn authentication
    /// on, but not off, and it cannot grant access.
    pub(super) fn continue_from(&mut self, version: u64, auth_required: bool) {
        self.rules.version = version.min(MAX_SEEN_ID);
        self.last_id = self.last_id.saturating_add(SKIPPED_IDS);
        if auth_required {
            self.set_required(true);
        }
    }

    /// Returns the result of the change with this nonce, if it was applied recently.
    pub(crate) fn result_of(&self, nonce: u64) -> Option<u64> {
        self.applied.iter().find(|it| it.0 == nonce).map(|it| it.1)
    }

    /// Applies a change. `now` holds its wall-clock time and its *nonce*, a random number by which
    /// a retry is recognized and gets the first result. Returns the ID of the user or credential
    /// that the change adds, or else 0.
    ///
    /// # Errors
    /// The rules have not changed. See [`AccessError`].
    pub fn apply(&mut self, change: &AccessChange, now: Generation) -> Result<u64> {
        if let Some(id) = self.result_of(now.1) {
            return Ok(id);
        }

        let mut next = self.clone();
        let id = next.change(change.clone(), now)?;

        if next.rules.auth_required && self.has_admin() && !next.has_admin() {
            return Err(AccessError::LastAdmin);
        }
        // Rules that are already over the limit may still change, as long as they do not grow.
        let (size, before) = (next.encoded_len(), self.encoded_len());
        check(
            size <= MAX_RULES_BYTES.max(before),
            "users, roles, tokens and revocations exceed 8 MiB: delete some users or tokens",
        )?;

        // After an adoption, routers still use the lost rules, and a higher version would replace
        // them. That must not turn authentication off by accident. So the version jumps to
        // `last_id`, which is above the lost versions, only while authentication is on or when an
        // administrator sets it. As in etcd, a grant raises the version even if it changes nothing.
        let replaces_lost =
            self.is_behind_lost_rules() && matches!(change, AccessChange::SetRequired(_));
        let is_grant = matches!(change, AccessChange::GrantPermission(..));
        if next.rules != self.rules || replaces_lost || is_grant {
            let floor = if next.rules.auth_required || replaces_lost {
                next.last_id
            } else {
                0
            };
            next.rules.version = floor.max(self.rules.version + 1);
        }
        next.applied.push_front((now.1, id));
        next.applied.truncate(REMEMBERED_CHANGES);
        *self = next;
        Ok(id)
    }

    /// Returns the encoded size of the rules and of the users' rate limits. If no user has a rate
    /// limit, this is the size that version 0.3 computes.
    fn encoded_len(&self) -> usize {
        let limits = self.rules.user_limits();
        let entries = limits.iter().map(|entry| proto::encoded_len(&entry));
        proto::encoded_len(&self.rules) + entries.sum::<usize>()
    }

    /// Returns true if `bytes` of a list of revoked certificates can be added.
    pub(crate) fn has_room_for_revocations(&self, bytes: usize) -> bool {
        self.encoded_len() + bytes + SPARE_RULES_BYTES <= MAX_RULES_BYTES
    }

    fn change(&mut self, change: AccessChange, now: Generation) -> Result<u64> {
        let is_on = self.rules.auth_required;
        let protect_root = |is_root: bool| {
            check(
                !(is_on && is_root),
                "root cannot be removed while authentication is on",
            )
        };
        match change {
            AccessChange::EnableForRoot => match self.rules.users.get(ROOT) {
                _ if is_on => {}
                None => return Err(AccessError::NoRootUser),
                Some(root) if !root.roles.contains(ROOT) => return Err(AccessError::NoRootRole),
                Some(_) => self.set_required(true),
            },
            AccessChange::SetRequired(true) if !is_on && !self.has_admin() => {
                return Err(AccessError::LastAdmin);
            }
            AccessChange::SetRequired(required) => self.set_required(required),

            AccessChange::AddUser(name, password, no_password) => {
                check(
                    !name.starts_with(TOKEN_NAME_PREFIX),
                    "the prefix `token:` is reserved",
                )?;
                let user = User {
                    password,
                    no_password,
                    created_ms: now.0,
                    ..User::default()
                };
                return self.add_user(name, user, now);
            }
            AccessChange::DeleteUser(name) => {
                protect_root(name == ROOT)?;
                self.delete_user(&name)?;
            }
            AccessChange::SetPassword(name, password) => {
                let user = self.user(&name)?;
                user.password = password.filter(|_| !user.no_password);
                renew(user, now);
            }
            AccessChange::SetLimits(name, limits) => {
                self.user(&name)?.limits = (limits != RateLimits::default()).then_some(limits);
            }
            AccessChange::GrantRole(name, role) => self.grant_role(&name, role)?,
            AccessChange::RevokeRole(name, role) => {
                protect_root(name == ROOT && role == ROOT)?;
                let user = self.user(&name)?;
                user.roles.take(&role).ok_or(AccessError::RoleNotGranted)?;
                renew(user, now);
            }

            AccessChange::AddRole(name, permissions) => self.add_role(&name, permissions, now)?,
            AccessChange::DeleteRole(name) => {
                protect_root(name == ROOT)?;
                for user in self.rules.users.values_mut() {
                    if user.roles.remove(&name) {
                        renew(user, now);
                    }
                }
                self.rules
                    .roles
                    .remove(&name)
                    .ok_or(AccessError::RoleNotFound(name))?;
            }
            AccessChange::GrantPermission(name, permission) => {
                self.grant_permission(&name, permission, now)?
            }
            AccessChange::RevokePermission(name, keys) => {
                let role = self.role(&name)?;
                let index = role.permissions.iter().position(|it| it.keys == keys);
                role.permissions
                    .remove(index.ok_or(AccessError::PermissionNotGranted)?);
                role.generation = now;
            }

            AccessChange::AddCredential(credential) => {
                let id = self.allocate_id(0);
                return self.add_credential(Credential { id, ..credential });
            }
            AccessChange::AddCredentialWithUser(credential, permissions) => {
                return self.add_credential_with_user(credential, permissions, now);
            }
            AccessChange::RevokeCredential(id) => self.revoke_credential(id)?,
            AccessChange::RevokeCertificates(revoked) => self.rules.revoked.merge(&revoked),
            AccessChange::RestoreUser(name, user, credentials) => {
                return self.restore_user(name, user, credentials, now);
            }
        }
        Ok(0)
    }

    /// Returns true if some admin can authenticate, with a password or a credential that never
    /// expires.
    ///
    /// A certificate authenticates the user that it names even without a credential. So a user
    /// `root` that was created without a password also counts, unless its certificate has a
    /// credential, whose expiry then decides.
    fn has_admin(&self) -> bool {
        let mut admins = self
            .rules
            .users
            .iter()
            .filter(|(_, user)| user.roles.contains(ROOT));
        admins.any(|(name, user)| {
            let own = || self.rules.credentials.iter().filter(|it| it.user == *name);
            user.password.is_some()
                || own().any(|it| it.expires_ms.is_none())
                || (name == ROOT && user.no_password && own().all(is_token))
        })
    }

    fn set_required(&mut self, required: bool) {
        if required && !self.rules.auth_required {
            self.rules.times_enabled += 1;
        }
        self.rules.auth_required = required;
    }

    /// Returns `preferred` if it exceeds all earlier IDs, and otherwise the next ID. A restored
    /// user can thus keep its ID. Pass 0 for no preference.
    fn allocate_id(&mut self, preferred: u64) -> u64 {
        self.last_id = preferred.min(MAX_SEEN_ID).max(self.last_id + 1);
        self.last_id
    }

    fn user(&mut self, name: &str) -> Result<&mut User> {
        self.rules
            .users
            .get_mut(name)
            .ok_or_else(|| AccessError::UserNotFound(name.to_owned()))
    }

    fn role(&mut self, name: &str) -> Result<&mut AccessRole> {
        self.rules
            .roles
            .get_mut(name)
            .ok_or_else(|| AccessError::RoleNotFound(name.to_owned()))
    }

    fn add_user(&mut self, name: String, mut user: User, now: Generation) -> Result<u64> {
        check_name(&name)?;
        let id = self.allocate_id(user.id);
        user.id = id;
        renew(&mut user, now);
        match self.rules.users.insert(name.clone(), user) {
            Some(_) => Err(AccessError::UserExists(name)),
            None => Ok(id),
        }
    }

    /// Deletes a user, its credentials, and the roles that exist only for them.
    fn delete_user(&mut self, name: &str) -> Result {
        let own_roles = std::mem::take(&mut self.user(name)?.roles);
        let AccessRules {
            users,
            roles,
            credentials,
            ..
        } = &mut self.rules;
        users.remove(name);
        credentials.retain(|it| it.user != name);
        for role in own_roles {
            if role.starts_with(TOKEN_NAME_PREFIX)
                && !users.values().any(|it| it.roles.contains(&role))
            {
                roles.remove(&role);
            }
        }
        Ok(())
    }

    fn grant_role(&mut self, name: &str, role: String) -> Result {
        self.user(name)?;
        if role != ROOT {
            self.role(&role)?;
        }
        let roles = &mut self.user(name)?.roles;
        roles.insert(role);
        check(
            proto::encoded_len(roles) <= MAX_ROLE_NAMES_BYTES,
            "the names of the user's roles exceed 16 KiB: combine some roles",
        )
    }

    fn add_role(&mut self, name: &str, permissions: Vec<Permission>, now: Generation) -> Result {
        check_name(name)?;
        let role = AccessRole {
            permissions: Vec::new(),
            generation: now,
        };
        if self.rules.roles.insert(name.to_owned(), role).is_some() {
            return Err(AccessError::RoleExists(name.to_owned()));
        }
        permissions
            .into_iter()
            .try_for_each(|it| self.grant_permission(name, it, now))
    }

    fn grant_permission(&mut self, name: &str, granted: Permission, now: Generation) -> Result {
        let keys = &granted.keys;
        check(
            keys.span().is_some(),
            "the key must be non-empty, and less than the end of the range",
        )?;

        let role = self.role(name)?;
        match role.permissions.iter_mut().find(|it| it.keys == *keys) {
            Some(existing) => {
                // The new permission replaces the old one, so a narrower one withdraws access.
                if ![existing.access, Access::ReadWrite].contains(&granted.access) {
                    role.generation = now;
                }
                *existing = granted;
            }
            None => {
                let index = role
                    .permissions
                    .partition_point(|it| it.keys.key <= keys.key);
                role.permissions.insert(index, granted);
            }
        }
        Ok(())
    }

    fn check_credential(&self, new: &Credential) -> Result {
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        check(
            (1..=MAX_CREDENTIAL_NAME_BYTES).contains(&new.name.len())
                && new.name.bytes().all(is_name_byte),
            "name must be 1 to 128 letters, digits, dots, dashes or underscores",
        )?;
        if let Authenticator::Certificate(name) = &new.authenticator {
            check(
                *name == new.user && !name.starts_with(TOKEN_NAME_PREFIX),
                "a certificate must name its user, without the prefix `token:`",
            )?;
        }

        let mut existing = self.rules.credentials.iter();
        match existing.find(|it| it.name == new.name || it.authenticator == new.authenticator) {
            Some(existing) => Err(AccessError::CredentialExists(existing.name.clone())),
            None => Ok(()),
        }
    }

    fn add_credential(&mut self, credential: Credential) -> Result<u64> {
        self.check_credential(&credential)?;
        self.user(&credential.user)?;
        let id = credential.id;
        self.rules.credentials.push(credential);
        Ok(id)
    }

    fn add_credential_with_user(
        &mut self,
        credential: Credential,
        permissions: Option<Vec<Permission>>,
        now: Generation,
    ) -> Result<u64> {
        self.check_credential(&credential)?;
        // The first credential turns authentication on. It must be an admin's and never expire, or
        // it would lock everyone out.
        if self.rules.credentials.is_empty() && !self.rules.auth_required {
            if permissions.is_some() || credential.expires_ms.is_some() {
                return Err(AccessError::LastAdmin);
            }
            self.set_required(true);
        }

        let mut role = ROOT.to_owned();
        if let Some(permissions) = permissions {
            role = format!("{TOKEN_NAME_PREFIX}{}", credential.name);
            self.add_role(&role, permissions, now)?;
        }
        let user = User {
            created_ms: credential.created_ms,
            no_password: true,
            roles: [role].into(),
            ..User::default()
        };
        let id = self.add_user(credential.user.clone(), user, now)?;
        self.add_credential(Credential { id, ..credential })
    }

    fn revoke_credential(&mut self, id: u64) -> Result {
        let credentials = &mut self.rules.credentials;
        let index = credentials.iter().position(|it| it.id == id);
        let revoked = credentials.remove(index.ok_or(AccessError::CredentialNotFound(id))?);

        // A user named `token:NAME` exists only for its tokens, so delete it with the last one. A
        // certificate authenticates the user that it names even without a credential, so revoking
        // that credential must delete the user too.
        let is_unused = revoked.user.starts_with(TOKEN_NAME_PREFIX)
            && !credentials.iter().any(|it| it.user == revoked.user);
        if is_unused || !is_token(&revoked) {
            self.delete_user(&revoked.user)
        } else {
            Ok(())
        }
    }

    /// Adds a user and its credentials from a backup. It never changes another user or turns
    /// authentication on, because either could lock out the admin who is restoring. A token whose
    /// name is in use is renamed.
    fn restore_user(
        &mut self,
        mut name: String,
        mut saved: User,
        credentials: Vec<Credential>,
        now: Generation,
    ) -> Result<u64> {
        let saved_id = saved.id;
        let created_ms = saved.created_ms;
        // A restore can send a user again. The creation time distinguishes that from another user
        // with the same name. A new name is shortened, to leave room for its suffix.
        let is_other = |user: &User| user.created_ms != created_ms;
        if name.starts_with(TOKEN_NAME_PREFIX) && self.rules.users.get(&name).is_some_and(is_other)
        {
            name = format!("{name:.102}-restored-{saved_id}");
        }

        let (user_id, is_new) = match self.rules.users.get(&name) {
            Some(restored) if !is_other(restored) => (restored.id, false),
            _ => {
                let roles = std::mem::take(&mut saved.roles);
                let id = self.add_user(name.clone(), saved, now)?;
                roles
                    .into_iter()
                    .try_for_each(|role| self.grant_role(&name, role))?;
                (id, true)
            }
        };

        for mut credential in credentials {
            let existing = || self.rules.credentials.iter();
            if existing().any(|it| it.authenticator == credential.authenticator) {
                continue;
            }
            if existing().any(|it| it.name == credential.name) {
                credential.name = format!("{:.96}-restored-{}", credential.name, credential.id);
            }
            // A credential that was created together with its user has the user's ID. Preserve
            // that, unless a credential already has this ID or a higher one.
            let shares_id =
                is_new && credential.id == saved_id && existing().all(|it| it.id < user_id);
            let id = if shares_id {
                user_id
            } else {
                self.allocate_id(0)
            };
            self.add_credential(Credential {
                id,
                user: name.clone(),
                ..credential
            })?;
        }
        Ok(user_id)
    }
}

/// Checks the limits that other modules define. The leader calls this before it proposes a change,
/// so that apply does not depend on them.
pub(crate) fn validate(change: &AccessChange) -> Result {
    let (credentials, permissions): (&[Credential], &[Permission]) = match change {
        AccessChange::AddRole(_, permissions) => (&[], permissions),
        AccessChange::GrantPermission(_, permission) => (&[], from_ref(permission)),
        AccessChange::AddCredential(credential) => (from_ref(credential), &[]),
        AccessChange::AddCredentialWithUser(credential, permissions) => {
            (from_ref(credential), permissions.as_deref().unwrap_or(&[]))
        }
        AccessChange::RestoreUser(_, _, credentials) => (credentials, &[]),
        _ => return Ok(()),
    };
    check(
        credentials
            .iter()
            .all(|it| without_secrets(&it.name) == it.name),
        "name looks like a token, which the audit log would redact",
    )?;
    let mut keys = permissions.iter().map(|it| &it.keys);
    check(
        keys.all(|keys| keys.key.len().max(keys.range_end.len()) <= MAX_KEY_BYTES),
        "the bounds of a permission can have at most 4,096 bytes",
    )
}

fn is_token(credential: &Credential) -> bool {
    matches!(credential.authenticator, Authenticator::Token(_))
}

/// Gives a user a new generation, which identifies its state since it was created or last lost
/// access. Routers use it to recognize a rollback. One change can renew several users, so the
/// user's ID keeps their generations distinct.
fn renew(user: &mut User, (time_ms, nonce): Generation) {
    user.generation = (time_ms, nonce ^ user.id);
}

fn check(is_valid: bool, message: &str) -> Result {
    if !is_valid {
        return Err(AccessError::Invalid(message.to_owned()));
    }
    Ok(())
}

fn check_name(name: &str) -> Result {
    // URL parsers remove the path segments `.` and `..`.
    let is_valid = name.len() <= MAX_NAME_BYTES
        && !["", ".", ".."].contains(&name)
        && !name.contains(char::is_control);
    check(
        is_valid,
        "a name must be 1 to 256 bytes without control characters, and not . or ..",
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use AccessChange::*;
    use holdfast_common::env::clock;
    use holdfast_common::proto::access::{KeyRange, Password};
    use holdfast_common::security::acl::hash_token;
    use proptest::prelude::*;

    use super::*;

    fn credential(name: &str, user: &str) -> Credential {
        Credential {
            id: 0,
            name: name.into(),
            user: user.into(),
            authenticator: Authenticator::Token(hash_token(name)),
            expires_ms: None,
            created_ms: 1,
            limits: Default::default(),
        }
    }

    /// Returns the change that creates a token for an admin or a reader.
    pub(crate) fn token(name: &str, is_admin: bool) -> AccessChange {
        let read = Permission {
            access: Access::Read,
            keys: KeyRange::prefix(b""),
        };
        AddCredentialWithUser(
            credential(name, &format!("token:{name}")),
            (!is_admin).then(|| vec![read]),
        )
    }

    fn apply(access: &mut AccessControl, change: AccessChange) -> Result<u64> {
        validate(&change)?;
        access.apply(&change, (1, clock::random_id()))
    }

    #[test]
    fn token_has_a_user_and_a_role_until_its_last_replacement_is_revoked() {
        let access = &mut AccessControl::default();
        assert_eq!(
            apply(access, token("app", false)),
            Err(AccessError::LastAdmin)
        );
        assert_eq!(apply(access, token("admin", true)), Ok(1));
        assert!(access.rules.auth_required);
        assert_eq!(apply(access, token("app", false)), Ok(2));
        assert_eq!(
            apply(access, AddCredential(credential("new", "token:app"))),
            Ok(3)
        );

        for (id, expected) in [(2, (2, 1)), (3, (1, 0))] {
            apply(access, RevokeCredential(id)).unwrap();
            assert_eq!(
                (access.rules.users.len(), access.rules.roles.len()),
                expected
            );
        }
    }

    #[test]
    fn limits_that_are_all_zero_are_unset() {
        let mut access = AccessControl::default();
        apply(&mut access, AccessChange::AddUser("u".into(), None, false)).unwrap();
        let limited = RateLimits {
            requests_per_second: 1,
            ..RateLimits::default()
        };
        for (limits, expected) in [(limited, Some(limited)), (RateLimits::default(), None)] {
            apply(&mut access, AccessChange::SetLimits("u".into(), limits)).unwrap();
            assert_eq!(access.rules.users["u"].limits, expected);
        }
    }

    #[test]
    fn late_retry_does_not_bring_back_a_user() {
        let access = &mut AccessControl::default();
        let add = AddUser("a".into(), None, false);
        assert_eq!(access.apply(&add, (1, 7)), Ok(1));
        apply(access, AddCredential(credential("t", "a"))).unwrap();
        apply(access, DeleteUser("a".into())).unwrap();
        assert_eq!(access.apply(&add, (2, 7)), Ok(1));
        assert!(access.rules.users.is_empty() && access.rules.credentials.is_empty());
    }

    #[test]
    fn restored_token_never_joins_another_user() {
        let access = &mut AccessControl::default();
        apply(access, token("a", true)).unwrap();
        apply(access, AddUser("a".into(), None, false)).unwrap();
        let restore = |name: &str| {
            let saved = Credential {
                id: 5,
                name: "a".into(),
                ..credential("old", name)
            };
            RestoreUser(
                name.into(),
                User {
                    id: 5,
                    ..User::default()
                },
                vec![saved],
            )
        };
        assert_eq!(
            apply(access, restore("a")),
            Err(AccessError::UserExists("a".into()))
        );
        for _ in 0..2 {
            assert_eq!(apply(access, restore("token:a")), Ok(5));
        }
        let owners = access.rules.credentials.iter().map(|it| (it.id, &*it.user));
        assert!(owners.eq([(1, "token:a"), (5, "token:a-restored-5")]));
    }

    #[test]
    fn invalid_names_are_rejected() {
        let tokens =
            ["", "a b", "hf_name_that_the_audit_log_would_redact"].map(|it| token(it, true));
        let users =
            ["..", "token:a", "a\n", &"a".repeat(257)].map(|it| AddUser(it.into(), None, false));
        for change in tokens.into_iter().chain(users) {
            let result = apply(&mut AccessControl::default(), change);
            assert!(matches!(result, Err(AccessError::Invalid(_))), "{result:?}");
        }
    }

    proptest! {
        #[test]
        fn admin_lockout_is_impossible(
            steps in prop::collection::vec((0..8, "[ab]", 0..6_u64), 0..60),
        ) {
            let access = &mut AccessControl::default();
            for (action, name, id) in steps {
                let before = access.clone();
                let change = match action {
                    0 => token(&name, id < 3),
                    1 => RevokeCredential(id),
                    2 => SetRequired(id > 0),
                    3 => AddUser(name, Some(Password::default()), false),
                    4 => GrantRole(name, ROOT.into()),
                    5 => RevokeRole(name, ROOT.into()),
                    6 => SetPassword(name, None),
                    _ => DeleteUser(name),
                };
                let is_applied = apply(access, change).is_ok();
                prop_assert!(is_applied || *access == before);
                prop_assert!(!access.rules.auth_required || access.has_admin());
            }
        }
    }
}
