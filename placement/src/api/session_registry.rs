//! The login sessions of the web console on this placement member. Performs no I/O.
//!
//! The browser has a cookie with a random value, and this in-memory map has the access token for
//! which the session was opened.
//!
//! Sessions are keyed by the SHA-256 of the cookie value. A session grants nothing by itself: its
//! token is checked on every request, so the session ends when the token does.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::fair_share;
use holdfast_common::security::acl::hash_token;
use holdfast_common::types::principal::PrincipalId;
use parking_lot::Mutex;

/// Lifetime of a session.
pub(super) const SESSION_TTL: Duration = Duration::from_secs(12 * 60 * 60);

/// Maximum number of sessions. At the limit, a new session evicts the oldest one of the principal
/// (user) that has the most. So one user's logins cannot end the sessions of all others.
const MAX_SESSIONS: usize = 1_000;

/// Number of random bytes in a cookie value.
const ID_BYTES: usize = 32;

/// Hash of a cookie value. Identifies the session in request extensions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionKey([u8; 32]);

struct ConsoleSession {
    owner: PrincipalId,
    token: String,
    expires_at: Instant,
}

/// The sessions of this member.
#[derive(Default)]
pub(crate) struct SessionRegistry(Mutex<HashMap<SessionKey, ConsoleSession>>);

impl SessionRegistry {
    /// Starts a session for a token and returns the cookie value.
    pub(crate) fn open(&self, owner: PrincipalId, token: &str, now: Instant) -> String {
        let id = URL_SAFE_NO_PAD.encode(clock::random_secret::<ID_BYTES>());
        let mut sessions = self.0.lock();
        sessions.retain(|_, session| session.expires_at > now);
        if sessions.len() >= MAX_SESSIONS {
            let entries = sessions
                .iter()
                .map(|(key, session)| (session.owner, (session.expires_at, *key)));
            if let Some((_, oldest)) = fair_share::eviction_victim(entries) {
                sessions.remove(&oldest);
            }
        }
        let session = ConsoleSession {
            owner,
            token: token.to_owned(),
            expires_at: now + SESSION_TTL,
        };
        sessions.insert(SessionKey(hash_token(&id)), session);
        id
    }

    /// Returns the key and token of an unexpired session, given its cookie value.
    pub(crate) fn find(&self, id: &str, now: Instant) -> Option<(SessionKey, String)> {
        let key = SessionKey(hash_token(id));
        let sessions = self.0.lock();
        let session = sessions
            .get(&key)
            .filter(|session| session.expires_at > now)?;
        Some((key, session.token.clone()))
    }

    /// Returns true if the session exists and has not expired.
    pub(crate) fn is_open(&self, key: SessionKey, now: Instant) -> bool {
        let sessions = self.0.lock();
        sessions
            .get(&key)
            .is_some_and(|session| session.expires_at > now)
    }

    /// Ends a session.
    pub(crate) fn close(&self, key: SessionKey) {
        self.0.lock().remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: PrincipalId = PrincipalId::Tenant(1);

    #[tokio::test(start_paused = true)]
    async fn session_ends_on_expiry_or_logout() {
        let registry = SessionRegistry::default();
        let start = clock::now();
        let first = registry.open(OWNER, "hf_a", start);
        let second = registry.open(OWNER, "hf_b", start);
        assert_ne!(first, second);
        let (key, token) = registry.find(&first, start).expect("session exists");
        assert_eq!(token, "hf_a");
        assert!(registry.find("made up", start).is_none());
        let end = start + SESSION_TTL;
        assert!(registry.is_open(key, end - Duration::from_secs(1)));
        assert!(!registry.is_open(key, end) && registry.find(&first, end).is_none());
        registry.close(key);
        assert!(registry.find(&first, start).is_none());
        assert!(
            registry.find(&second, start).is_some(),
            "other sessions are unaffected"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn logins_beyond_the_limit_evict_only_their_own_sessions() {
        let registry = SessionRegistry::default();
        let start = clock::now();
        let first = registry.open(OWNER, "hf_first", start);
        let other = registry.open(PrincipalId::Tenant(2), "hf_other", start);
        let later = start + Duration::from_secs(1);
        for _ in 0..MAX_SESSIONS {
            registry.open(OWNER, "hf_more", later);
        }
        assert_eq!(registry.0.lock().len(), MAX_SESSIONS);
        assert!(
            registry.find(&first, later).is_none(),
            "the session that expires first is evicted"
        );
        assert!(registry.find(&other, later).is_some());
        registry.open(OWNER, "hf_last", later + SESSION_TTL);
        assert_eq!(registry.0.lock().len(), 1, "expired sessions are removed");
    }
}
