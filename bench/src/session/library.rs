//! Clients built on the `holdfast-client` crate. Measures the performance seen by an application,
//! rather than the server's limit.

use std::ops::Range;

use futures::{TryStreamExt, future};
use holdfast_client::{Client, ClientOptions, Error as ClientError, Scan};

use super::{Failure, OpOutcome};
use crate::Error;
use crate::workload::Consistency;
use crate::workload::keys::Key;

/// Staleness bound for stale reads: the largest that a request may specify.
const MAX_STALENESS: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);

/// Router addresses and client options for a [`Target::Library`](crate::Target::Library).
#[derive(Clone, Debug)]
pub struct LibraryTarget {
    /// Router addresses, each `http://HOST:PORT` or `https://HOST:PORT`.
    pub addresses: Vec<String>,
    /// Client options, including credentials and TLS trust roots.
    pub options: ClientOptions,
    /// Number of load clients that share one library client and its connections. At least 1.
    pub clients_per_connection: usize,
}

/// One load client, with a possibly shared library client.
#[derive(Clone, Debug)]
pub(crate) struct LibrarySession {
    client: Client,
    consistency: Consistency,
}

impl LibraryTarget {
    /// Checks that a client can be created for every address.
    ///
    /// # Errors
    /// Returns the first invalid address or credential.
    pub(crate) fn validate(self) -> Result<Self, Error> {
        let invalid = |target: &str, reason: String| Error::InvalidTarget {
            target: target.to_owned(),
            reason,
        };
        if self.addresses.is_empty() {
            return Err(invalid("", "no router address specified".to_owned()));
        }
        for address in &self.addresses {
            Client::with_options(address, self.options.clone())
                .map_err(|error| invalid(address, error.to_string()))?;
        }
        Ok(self)
    }

    /// Connects a session for each of `clients`.
    pub(crate) async fn connect(
        &self,
        clients: Range<usize>,
        consistency: Consistency,
    ) -> Result<Vec<LibrarySession>, Error> {
        let clients_per_connection = self.clients_per_connection.max(1);
        let mut sessions = Vec::with_capacity(clients.len());
        for group in Vec::from_iter(clients).chunks(clients_per_connection) {
            let client = self.connect_one(group[0] / clients_per_connection).await?;
            let session = LibrarySession {
                client,
                consistency,
            };
            sessions.extend(std::iter::repeat_n(session, group.len()));
        }
        Ok(sessions)
    }

    async fn connect_one(&self, index: usize) -> Result<Client, Error> {
        let address = &self.addresses[index % self.addresses.len()];
        let connect_error = |error: ClientError| Error::Connect {
            target: address.clone(),
            failure: to_failure(&error),
        };
        let client = Client::with_options(address, self.options.clone()).map_err(connect_error)?;
        let mut probe = std::pin::pin!(client.scan(Scan::all().keys_only().limit(1)));
        probe.try_next().await.map_err(connect_error)?;
        Ok(client)
    }
}

impl LibrarySession {
    pub(crate) async fn put(&self, key: Key, value: &[u8]) -> Result<OpOutcome, Failure> {
        let result = self.client.put(key.as_str(), value.to_vec()).await;
        result.map_err(|error| to_failure(&error))?;
        Ok(OpOutcome::Done)
    }

    pub(crate) async fn get(&self, key: Key) -> Result<OpOutcome, Failure> {
        let result = match self.consistency {
            Consistency::Linearizable => self.client.get(key.as_str()).await,
            Consistency::Stale => self.client.get_stale(key.as_str(), MAX_STALENESS).await,
        };
        match result {
            Ok(Some(_)) => Ok(OpOutcome::Done),
            Ok(None) => Ok(OpOutcome::NotFound),
            Err(error) => Err(to_failure(&error)),
        }
    }

    pub(crate) async fn scan(&self, from: Key, limit: u32) -> Result<OpOutcome, Failure> {
        let rows = Scan::all().bounds(Some(from.as_str().to_owned().into()), None);
        let rows = self.client.scan(rows.limit(limit.into()));
        let result = rows.try_for_each(|_| future::ready(Ok(()))).await;
        result.map_err(|error| to_failure(&error))?;
        Ok(OpOutcome::Done)
    }
}

fn to_failure(error: &ClientError) -> Failure {
    match error {
        ClientError::Rejected(problem) => Failure::Status(problem.status),
        ClientError::Unavailable(_)
        | ClientError::InvalidAddress(_)
        | ClientError::InvalidCredentials(_) => Failure::Unavailable,
        ClientError::OutcomeUnknown(_) => Failure::OutcomeUnknown,
        ClientError::InvalidResponse(_) => Failure::Malformed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_addresses_are_rejected_before_the_run() {
        let validate = |addresses: &[&str]| {
            let addresses = addresses
                .iter()
                .map(|address| (*address).to_owned())
                .collect();
            let target = LibraryTarget {
                addresses,
                options: ClientOptions::default(),
                clients_per_connection: 1,
            };
            target.validate()
        };
        assert!(validate(&["http://127.0.0.1:7400"]).is_ok());
        for invalid in [
            &[] as &[&str],
            &["127.0.0.1:7400"],
            &["https://127.0.0.1:7400"],
        ] {
            assert!(
                matches!(validate(invalid), Err(Error::InvalidTarget { .. })),
                "{invalid:?}"
            );
        }
    }
}
