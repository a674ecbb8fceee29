//! Revoked certificates, which the placement driver replicates. A revocation is never undone.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The certificates to which a revocation applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Issuer {
    /// The distinguished name of the CA.
    pub name: String,
    /// True if the revocation applies only to clients. It is set for the list of a *client CA*,
    /// which is trusted only for a router's clients and must not be able to revoke a node or an
    /// admin.
    pub clients_only: bool,
}

/// The big-endian serial numbers of revoked certificates, by issuer. No set is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedCerts(pub BTreeMap<Issuer, BTreeSet<Vec<u8>>>);

impl RevokedCerts {
    /// Adds certificates of one issuer.
    pub fn insert(&mut self, issuer: &Issuer, serials: impl IntoIterator<Item = Vec<u8>>) {
        let mut serials = serials.into_iter().peekable();
        if serials.peek().is_some() {
            self.0.entry(issuer.clone()).or_default().extend(serials);
        }
    }

    /// Adds all certificates of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (issuer, serials) in &other.0 {
            self.insert(issuer, serials.iter().cloned());
        }
    }

    /// Returns the certificates that `other` lacks.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        for (issuer, serials) in &self.0 {
            match other.0.get(issuer) {
                Some(known) => rest.insert(issuer, serials.difference(known).cloned()),
                None => rest.insert(issuer, serials.iter().cloned()),
            }
        }
        rest
    }

    /// Returns at most `count` of the certificates.
    #[must_use]
    pub fn truncated(&self, count: usize) -> Self {
        let mut part = Self::default();
        for (issuer, serials) in &self.0 {
            let room = count - part.count();
            part.insert(issuer, serials.iter().take(room).cloned());
        }
        part
    }

    /// Returns true if a certificate is listed under exactly this issuer.
    pub fn contains(&self, issuer: &Issuer, serial: &[u8]) -> bool {
        self.0
            .get(issuer)
            .is_some_and(|serials| serials.contains(serial))
    }

    /// Returns the number of certificates.
    pub fn count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }
}

/// Exchanges revocations with the placement leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRequest {
    /// The version in the last response.
    pub version: Option<u64>,
    /// Revoked certificates that the sender has and that response lacked, or some of them.
    ///
    /// A stolen store key must not be able to lock out other processes, so the leader ignores this
    /// field from a store. The exception is a new placement driver that is adopting the stores of a
    /// cluster, because they may then have the only copies.
    pub missing: RevokedCerts,
}

/// The leader's version of the access rules, with all revocations in them. It is `None` if the
/// request already named that version.
pub type SyncResponse = Option<(u64, RevokedCerts)>;
