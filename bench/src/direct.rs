//! Clients that ask stores themselves, by a router inside the generator: what a program gets that embeds one.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{TryStreamExt, future};
use holdfast_router::embedded::{self, Condition, Embedded, Settings, Span};

use crate::Error;
use crate::keys::Key;
use crate::session::{Answer, Failure};
use crate::workload::Consistency;

/// One client. Those of a thread share its router.
#[derive(Debug)]
pub(crate) struct DirectSession {
    router: Arc<Embedded>,
    consistency: embedded::Consistency,
}

/// Clients `clients`, with the map of the cluster.
pub(crate) async fn connect(
    settings: &Settings,
    clients: Range<usize>,
    consistency: Consistency,
) -> Result<Vec<DirectSession>, Error> {
    let joined = Embedded::join(settings.clone()).await;
    let router = Arc::new(joined.map_err(|error| Error::Connect {
        target: settings.placement.join(","),
        failure: failure(&error),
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
    pub(crate) async fn put(&self, key: Key, value: &[u8]) -> Result<Answer, Failure> {
        let value = Bytes::copy_from_slice(value);
        let written = self.router.put(named(key)?, value, None, Condition::None).await;
        written.map(|_| Answer::Done).map_err(|error| failure(&error))
    }

    pub(crate) async fn get(&self, key: Key) -> Result<Answer, Failure> {
        match self.router.get(named(key)?, self.consistency).await {
            Ok(Some(_)) => Ok(Answer::Done),
            Ok(None) => Ok(Answer::NotFound),
            Err(error) => Err(failure(&error)),
        }
    }

    pub(crate) async fn scan(&self, from: Key, limit: u32) -> Result<Answer, Failure> {
        let span = Span::new(from.as_str().to_owned(), Bytes::new()).map_err(|_| Failure::Malformed)?;
        let pages = self.router.scan(span, limit as usize);
        let read = pages.try_for_each(|_| future::ready(Ok(()))).await;
        read.map(|()| Answer::Done).map_err(|error| failure(&error))
    }
}

fn named(key: Key) -> Result<embedded::Key, Failure> {
    embedded::Key::new(Bytes::copy_from_slice(key.as_str().as_bytes())).map_err(|_| Failure::Malformed)
}

fn failure(error: &embedded::Error) -> Failure {
    match error {
        embedded::Error::OutcomeUnknown(_) => Failure::OutcomeUnknown,
        embedded::Error::NotApplied(_) | embedded::Error::Tls(_) => Failure::Unavailable,
    }
}
