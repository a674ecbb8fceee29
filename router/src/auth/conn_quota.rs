//! Per-principal connection limit, so that one principal cannot use up all connections. Performs no
//! I/O.
//!
//! The principal of a connection is known only from its first request and may change with the next
//! one. A connection is therefore charged to the principal of its latest request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::quota::QuotaExceeded;

/// Connection counts by credential ID. Has at most one entry per open connection.
#[derive(Debug)]
pub(crate) struct ConnQuota {
    max_per_principal: usize,
    counts: Mutex<HashMap<u64, usize>>,
}

impl ConnQuota {
    /// Creates a quota of `max_per_principal` connections for each principal.
    pub(crate) fn new(max_per_principal: usize) -> Arc<Self> {
        Arc::new(Self {
            max_per_principal,
            counts: Mutex::default(),
        })
    }

    /// Charges one more connection to a credential.
    fn acquire(self: &Arc<Self>, credential_id: u64) -> Result<ConnPermit, QuotaExceeded> {
        let mut counts = self.counts.lock();
        let count = counts.entry(credential_id).or_default();
        if *count >= self.max_per_principal {
            return Err(QuotaExceeded {
                limit: "connections",
                retry_after: Duration::from_secs(1),
            });
        }
        *count += 1;
        Ok(ConnPermit {
            credential_id,
            quota: self.clone(),
        })
    }
}

/// One connection's share of the quota, released on drop.
#[derive(Debug)]
struct ConnPermit {
    credential_id: u64,
    quota: Arc<ConnQuota>,
}

impl Drop for ConnPermit {
    fn drop(&mut self) {
        let mut counts = self.quota.counts.lock();
        if let Some(count) = counts.get_mut(&self.credential_id) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.credential_id);
            }
        }
    }
}

/// The credential to which a connection is charged, if any.
#[derive(Debug, Default)]
pub(crate) struct ConnOwner(Mutex<Option<ConnPermit>>);

impl ConnOwner {
    /// Charges the connection to the credential that has just sent a request on it.
    ///
    /// # Errors
    /// The credential is at its limit. The connection stays charged to its previous owner.
    pub(crate) fn assign(
        &self,
        quota: &Arc<ConnQuota>,
        credential_id: u64,
    ) -> Result<(), QuotaExceeded> {
        let mut permit = self.0.lock();
        if permit
            .as_ref()
            .is_none_or(|permit| permit.credential_id != credential_id)
        {
            *permit = Some(quota.acquire(credential_id)?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_charged_to_its_latest_principal_until_closed() {
        let quota = ConnQuota::new(2);
        let owners: [ConnOwner; 3] = Default::default();
        assert!(owners[0].assign(&quota, 1).is_ok() && owners[0].assign(&quota, 1).is_ok());
        assert!(owners[1].assign(&quota, 1).is_ok());
        assert!(
            owners[2].assign(&quota, 1).is_err(),
            "the limit of two is reached"
        );
        assert!(
            owners[2].assign(&quota, 2).is_ok(),
            "another principal has its own limit"
        );
        assert!(owners[1].assign(&quota, 2).is_ok());
        assert!(owners[2].assign(&quota, 1).is_ok(), "a permit was released");
        let [first, second, third] = owners;
        drop((first, third));
        assert_eq!(quota.counts.lock().get(&1), None);
        assert_eq!(quota.counts.lock().get(&2), Some(&1));
        drop(second);
        assert!(quota.counts.lock().is_empty());
    }
}
