//! Clients that send requests directly to the stores through an embedded router. Measures the
//! performance seen by an application that embeds one.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{TryStreamExt, future};
use holdfast_router::embedded::{self, Condition, Embedded, Settings, Span};

use super::{Failure, OpOutcome};
use crate::Error;
use crate::workload::Consistency;
use crate::workload::keys::Key;

/// One client. All clients of a thread share one embedded router.
#[derive(Debug)]
pub(crate) struct DirectSession {
    router: Arc<Embedded>,
    consistency: embedded::Consistency,
}

/// Starts an embedded router, which fetches the range map, and creates a session for each of
/// `clients`.
pub(crate) async fn connect(
    settings: &Settings,
    clients: Range<usize>,
    consistency: Consistency,
) -> Result<Vec<DirectSession>, Error> {
    let join_result = Embedded::join(settings.clone()).await;
    let router = Arc::new(join_result.map_err(|error| Error::Connect {
        target: settings.placement.join(","),
        failure: to_failure(&error),
    })?);
    let consistency = match consistency {
        Consistency::Linearizable => embedded::Consistency::Linearizable,
        Consistency::Stale => embedded::Consistency::Stale,
    };
    let session = |_| DirectSession {
        router: router.clone(),
        consistency,
    };
    Ok(clients.map(session).collect())
}

impl DirectSession {
    pub(crate) async fn put(&self, key: Key, value: &[u8]) -> Result<OpOutcome, Failure> {
        let value = Bytes::copy_from_slice(value);
        let result = self
            .router
            .put(to_embedded_key(key)?, value, None, Condition::None)
            .await;
        result
            .map(|_| OpOutcome::Done)
            .map_err(|error| to_failure(&error))
    }

    pub(crate) async fn get(&self, key: Key) -> Result<OpOutcome, Failure> {
        match self
            .router
            .get(to_embedded_key(key)?, self.consistency)
            .await
        {
            Ok(Some(_)) => Ok(OpOutcome::Done),
            Ok(None) => Ok(OpOutcome::NotFound),
            Err(error) => Err(to_failure(&error)),
        }
    }

    pub(crate) async fn scan(&self, from: Key, limit: u32) -> Result<OpOutcome, Failure> {
        let span =
            Span::new(from.as_str().to_owned(), Bytes::new()).map_err(|_| Failure::Malformed)?;
        let pages = self.router.scan(span, limit as usize);
        let result = pages.try_for_each(|_| future::ready(Ok(()))).await;
        result
            .map(|()| OpOutcome::Done)
            .map_err(|error| to_failure(&error))
    }
}

fn to_embedded_key(key: Key) -> Result<embedded::Key, Failure> {
    embedded::Key::new(Bytes::copy_from_slice(key.as_str().as_bytes()))
        .map_err(|_| Failure::Malformed)
}

fn to_failure(error: &embedded::Error) -> Failure {
    match error {
        embedded::Error::OutcomeUnknown(_) => Failure::OutcomeUnknown,
        embedded::Error::NotApplied(_) | embedded::Error::Tls(_) => Failure::Unavailable,
    }
}
