//! Keeps a rollback of all disks from restoring access that this router saw withdrawn. Performs no
//! I/O.

use std::collections::BTreeSet;

use holdfast_common::proto::access::{AccessRules, Credential};

/// Maximum number of revoked credentials that are recorded individually.
const MAX_REVOKED: usize = 65_536;

/// The creation time and the ID of a credential. The ID alone can repeat after a rollback.
type Identity = (u64, u64);

/// The restrictions that earlier access rules impose on later ones.
#[derive(Default)]
pub(super) struct Revocations {
    /// The version, the switch and the credentials of the rules in force.
    version: u64,
    auth_required: bool,
    active: BTreeSet<Identity>,
    revoked: BTreeSet<Identity>,
    /// All inactive credentials up to this one count as revoked.
    evicted_through: Option<Identity>,
    /// True from a rollback that disabled authentication until the cluster enables it again.
    overrides_auth: bool,
}

impl Revocations {
    /// Records the next `rules`, and removes the access that only a rollback can have restored.
    /// Returns true if there was any.
    pub(super) fn restrict(&mut self, rules: &mut AccessRules) -> bool {
        let identity = |credential: &Credential| (credential.created_ms, credential.id);
        let (is_newer, received) = (rules.version > self.version, rules.credentials.len());
        rules
            .credentials
            .retain(|it| !self.is_revoked(identity(it)));
        self.overrides_auth =
            !rules.auth_required && (self.overrides_auth || (self.auth_required && !is_newer));
        rules.auth_required |= self.overrides_auth;

        // A credential that older rules lack was lost, not revoked.
        let active = rules.credentials.iter().map(identity).collect();
        if is_newer {
            self.revoked.extend(self.active.difference(&active));
        }
        while self.revoked.len() > MAX_REVOKED {
            self.evicted_through = self.evicted_through.max(self.revoked.pop_first());
        }

        (self.version, self.auth_required) = (rules.version, rules.auth_required);
        self.active = active;
        self.overrides_auth || rules.credentials.len() < received
    }

    fn is_revoked(&self, identity: Identity) -> bool {
        self.revoked.contains(&identity)
            || (Some(identity) <= self.evicted_through && !self.active.contains(&identity))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::{Authenticator, Permission, RateLimits};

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
            permission: Permission::Admin,
            prefixes: Vec::new(),
            expires_ms: None,
            created_ms: id,
            limits: RateLimits::default(),
        };
        let mut rules = AccessRules {
            version,
            auth_required: required,
            credentials: ids.iter().map(credential).collect(),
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
    fn overflow_revives_no_credential() {
        let (seen, last) = (&mut Revocations::default(), MAX_REVOKED as u64 + 9);
        for id in 2..=last {
            apply(seen, id, true, &[1, id]);
        }
        assert_eq!(seen.revoked.len(), MAX_REVOKED);
        assert_eq!(apply(seen, 2, true, &[1, 2, last + 1]).1, [1, last + 1]);
    }
}
