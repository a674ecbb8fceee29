//! Keeps a rollback of all disks from restoring access that this router saw withdrawn. Performs no
//! I/O.
//!
//! If all disks are restored from snapshots, the placement driver sends older access rules, which
//! may include a user, role, password or credential that has since been revoked. So the router
//! remembers what has disappeared from the rules, and removes it from later ones. It also keeps
//! authentication enabled. Both last until the router restarts (`docs/internals/disk-rollback.md`).

use std::collections::BTreeSet;

use holdfast_common::proto::access::{AccessRules, Generation};

/// Maximum number of revocations that are recorded individually.
const MAX_REVOKED: usize = 65_536;

/// Identifies something that grants access. For a user, role or password, this is its *generation*:
/// a time and a random number, which are replaced whenever access is withdrawn. For a credential,
/// it is the creation time and the ID. Identities therefore sort by age.
type Identity = Generation;

/// The restrictions that earlier access rules impose on later ones.
#[derive(Default)]
pub(super) struct Revocations {
    /// The version of the rules in force. The next three fields describe those rules too.
    version: u64,
    auth_required: bool,
    /// Number of times that authentication was turned on.
    times_enabled: u64,
    /// The identities that grant access.
    active: BTreeSet<Identity>,
    /// The identities that were active, and were missing from newer rules.
    revoked: BTreeSet<Identity>,
    /// If `revoked` is full, its oldest identities are evicted, and this is the newest of those.
    /// Every identity up to it then counts as revoked, unless it is in `active`.
    evicted_through: Option<Identity>,
    /// True from a rollback that disabled authentication until the cluster enables it again.
    overrides_auth: bool,
}

impl Revocations {
    /// Records the next `rules`, and removes the access that only a rollback can have restored.
    /// Returns true if there was any.
    pub(super) fn restrict(&mut self, rules: &mut AccessRules) -> bool {
        let mut active = BTreeSet::new();
        let mut has_revoked = false;
        let mut keep = |identity| {
            let is_revoked = self.is_revoked(identity);
            has_revoked |= is_revoked;
            active.extend((!is_revoked).then_some(identity));
            !is_revoked
        };
        rules.credentials.retain(|it| keep((it.created_ms, it.id)));
        rules.roles.retain(|_, role| keep(role.generation));
        for user in rules.users.values_mut() {
            user.password.take_if(|it| !keep(it.generation));
            if !keep(user.generation) {
                user.roles.clear();
            }
        }

        // A higher version alone does not prove that the rules are newer: after a rollback, enough
        // changes raise the version above the old one. Rules that disable authentication must also
        // have seen it enabled at least as often as the rules in force.
        let is_newer = rules.version > self.version
            && (rules.auth_required || rules.times_enabled >= self.times_enabled);

        // Keep authentication on if rules that are not newer turn it off. That lasts until the
        // cluster turns it on again.
        self.overrides_auth =
            !rules.auth_required && (self.overrides_auth || (self.auth_required && !is_newer));
        rules.auth_required |= self.overrides_auth;

        // An identity that is missing from newer rules was revoked. One that is missing from older
        // rules was only lost in the rollback.
        if is_newer {
            self.revoked.extend(self.active.difference(&active));
        }
        while self.revoked.len() > MAX_REVOKED {
            self.evicted_through = self.evicted_through.max(self.revoked.pop_first());
        }

        (self.version, self.auth_required) = (rules.version, rules.auth_required);
        (self.times_enabled, self.active) = (rules.times_enabled, active);
        self.overrides_auth || has_revoked
    }

    fn is_revoked(&self, identity: Identity) -> bool {
        self.revoked.contains(&identity)
            || (Some(identity) <= self.evicted_through && !self.active.contains(&identity))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::{Authenticator, Credential, Password, RateLimits};

    use super::*;

    fn apply(
        seen: &mut Revocations,
        version: u64,
        required: bool,
        ids: &[u64],
    ) -> (bool, Vec<u64>) {
        let credential = |&id: &u64| Credential {
            id,
            name: String::new(),
            authenticator: Authenticator::Token([0; 32]),
            user: String::new(),
            expires_ms: None,
            created_ms: id,
            limits: RateLimits::default(),
        };
        let mut rules = AccessRules {
            version,
            auth_required: required,
            credentials: ids.iter().map(credential).collect(),
            ..AccessRules::default()
        };
        seen.restrict(&mut rules);
        let ids = rules.credentials.iter().map(|it| it.id);
        (rules.auth_required, ids.collect())
    }

    #[test]
    fn rollback_restores_no_access_and_later_changes_apply() {
        let seen = &mut Revocations::default();
        apply(seen, 5, true, &[1, 2, 3]);
        apply(seen, 6, true, &[1, 3]);
        assert_eq!(apply(seen, 4, false, &[1, 2, 3]), (true, vec![1, 3]));
        assert_eq!(apply(seen, 7, false, &[1, 2, 4]), (true, vec![1, 4]));
        apply(seen, 8, true, &[1]);
        assert_eq!(apply(seen, 9, false, &[1]), (false, vec![1]));
    }

    #[test]
    fn rollback_restores_no_password_or_permission() {
        let mut seen = Revocations::default();
        let remaining = [1, 2, 1].map(|version| {
            let mut rules = AccessRules {
                version,
                ..AccessRules::default()
            };
            rules.roles.entry("r".into()).or_default().generation = (version, 1);
            let user = rules.users.entry("u".into()).or_default();
            (user.roles, user.generation) = (["r".into()].into(), (version, 2));
            user.password.insert(Password::default()).generation = (version, 3);

            seen.restrict(&mut rules);
            let user = &rules.users["u"];
            rules.roles.len() + user.roles.len() + user.password.iter().len()
        });
        assert_eq!(remaining, [3, 3, 0]);
    }

    #[test]
    fn overflow_revives_no_credential() {
        let seen = &mut Revocations::default();
        let last = MAX_REVOKED as u64 + 9;
        for id in 2..=last {
            apply(seen, id, true, &[1, id]);
        }
        assert_eq!(seen.revoked.len(), MAX_REVOKED);
        assert_eq!(apply(seen, 2, true, &[1, 2, last + 1]).1, [1, last + 1]);
    }

    #[test]
    fn loss_of_placement_state_keeps_authentication_on() {
        let mut seen = Revocations::default();
        let mut is_required = |version, auth_required, times_enabled| {
            let mut rules = AccessRules {
                version,
                auth_required,
                times_enabled,
                ..AccessRules::default()
            };
            seen.restrict(&mut rules);
            rules.auth_required
        };
        assert!(is_required(5, true, 1));

        // The router first sees the new state when its version has passed the old one.
        assert!(is_required(6, false, 0));
        assert!(is_required(7, false, 0));
        assert!(is_required(8, true, 1));
        assert!(!is_required(9, false, 1));
    }
}
