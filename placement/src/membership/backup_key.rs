//! The secret with which a member signs the configuration backups that it sends to stores.

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::proto::rollback::{ConfigBackup, ConfigVersion};
use holdfast_raft::log::{self, LocalWrite, LogEngine};
use ring::hmac;

use crate::fsm::rollback::ClusterConfig;

/// Key of the secret among the local records of the Raft log engine.
const SECRET_KEY: &[u8] = b"backup-key";

/// An HMAC key that is generated at a member's first start, so every later disk snapshot has it.
pub struct BackupKey(hmac::Key);

impl BackupKey {
    /// Loads the key, or generates and persists one.
    pub(crate) async fn open(log: &LogEngine) -> Result<Self, log::Error> {
        if let Some(secret) = log.local_get(SECRET_KEY)? {
            return Ok(Self::new(&secret));
        }
        let secret: [u8; 32] = rand::random();
        let write = LocalWrite::Put(SECRET_KEY.into(), Bytes::copy_from_slice(&secret));
        log.local_commit(vec![write]).await?;
        Ok(Self::new(&secret))
    }

    fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Returns a signed backup of `config`.
    pub(crate) fn sign(&self, version: ConfigVersion, config: &ClusterConfig) -> ConfigBackup {
        let payload = proto::encode(config);
        let signature = Bytes::copy_from_slice(hmac::sign(&self.0, &payload).as_ref());
        ConfigBackup {
            version,
            payload,
            signature,
        }
    }

    /// Returns the contents of a backup, or `None` unless it was signed with this key.
    pub(crate) fn verify(&self, backup: &ConfigBackup) -> Option<ClusterConfig> {
        hmac::verify(&self.0, &backup.payload, &backup.signature).ok()?;
        proto::decode(&backup.payload).ok()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::MemberId;

    use super::*;
    use crate::fsm::state::ClusterState;

    #[test]
    fn altered_backup_is_not_restored() {
        let key = BackupKey::new(b"secret");
        let mut state = ClusterState::default();
        let version = ConfigVersion {
            issuer: MemberId(1),
            number: 0,
        };
        let mut backup = key.sign(version, &state.config());
        assert_eq!(key.verify(&backup), Some(state.config()));
        assert_eq!(BackupKey::new(b"other").verify(&backup), None);
        state.access.rules.version += 1;
        backup.payload = proto::encode(&state.config());
        assert_eq!(key.verify(&backup), None);
    }
}
