//! Login tokens, which every process can verify without a Raft write. Performs no I/O.
//!
//! A token is a set of claims, signed with the key of the user's [password](super::password). It is
//! valid everywhere for its TTL. As with etcd's default tokens, each use restarts the TTL on the
//! process that serves it, because some clients never log in again.

use std::collections::{BTreeSet, HashMap};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::proto::access::{Generation, Password};

/// Prefix of every login token. It starts like other tokens, so that it is redacted like them.
pub const LOGIN_PREFIX: &str = "hf_login_";

/// Maximum number of logins whose last use a process remembers.
const MAX_CACHED: usize = 65_536;

/// The signed part of a login token.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Claims {
    /// Identifies the password, and thus the user. Setting a password gives it a new generation,
    /// which ends its logins.
    pub(super) password: Generation,
    /// The number of times that authentication had been turned on. Turning it on again ends the
    /// login.
    pub(super) times_enabled: u64,
    pub(super) issued_ms: u64,
    pub(super) ttl_ms: u64,
}

impl Claims {
    /// Returns the token for these claims.
    pub(super) fn sign(&self, key: &Ed25519KeyPair) -> String {
        let claims = crate::proto::TOKEN.encode(self);
        let token = [key.sign(&claims).as_ref(), &claims].concat();
        format!("{LOGIN_PREFIX}{}", URL_SAFE_NO_PAD.encode(token))
    }

    /// Returns the claims of `token` if the password that they name has signed them.
    pub(super) fn verify(
        token: &str,
        find: impl Fn(Generation) -> Option<Password>,
    ) -> Option<Self> {
        let token = URL_SAFE_NO_PAD
            .decode(token.strip_prefix(LOGIN_PREFIX)?)
            .ok()?;
        let (signature, signed) = token.split_at_checked(64)?;
        let claims: Self = crate::proto::TOKEN.decode(signed).ok()?;
        let key = UnparsedPublicKey::new(&ED25519, find(claims.password)?.public_key);
        key.verify(signed, signature).ok().map(|()| claims)
    }

    pub(super) fn expires_ms(&self) -> u64 {
        self.issued_ms.saturating_add(self.ttl_ms)
    }
}

/// The verified logins of a process by token hash, with `issued_ms` moved to their last use.
#[derive(Default)]
pub(super) struct LoginCache(Mutex<HashMap<[u8; 32], Claims>>);

impl LoginCache {
    /// Returns the claims of a login, and restarts its TTL unless it has expired. Calls `verify`
    /// for an unknown one.
    pub(super) fn renew(
        &self,
        hash: [u8; 32],
        now_ms: u64,
        verify: impl FnOnce() -> Option<Claims>,
    ) -> Option<Claims> {
        let cached = self.0.lock().get(&hash).copied();
        let claims = cached.or_else(verify)?;
        if claims.expires_ms() <= now_ms {
            return Some(claims);
        }

        // A full cache keeps the half that expires last.
        let mut logins = self.0.lock();
        if logins.len() >= MAX_CACHED {
            let times = BTreeSet::from_iter(logins.values().map(Claims::expires_ms));
            let median = times.iter().nth(times.len() / 2).copied();
            logins.retain(|_, it| Some(it.expires_ms()) > median);
        }
        let issued_ms = claims.issued_ms.max(now_ms);
        logins.insert(
            hash,
            Claims {
                issued_ms,
                ..claims
            },
        );
        Some(claims)
    }
}
