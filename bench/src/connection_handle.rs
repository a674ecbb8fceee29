//! One client's place on a connection that it shares with others.

use std::sync::Arc;
use std::time::Duration;

use crate::http::{Party, RequestError, Share};
use crate::session::Failure;

/// How long a client waits before it dials again: a dead target must not turn the closed loop into a busy one.
pub(crate) const REDIAL_PAUSE: Duration = Duration::from_millis(20);

/// A client's place. Clients of one party share a connection, which the first to find it gone dials anew.
#[derive(Debug)]
pub(crate) struct Seat {
    party: Arc<Party>,
    /// With the number of the connection that it is a share of.
    share: Option<(Share, u64)>,
}

impl Seat {
    pub(crate) fn at(party: Arc<Party>) -> Self {
        Self { party, share: None }
    }

    /// Has `ask` make a request of the connection there is, or of a new one. It is called again if the first was found to
    /// have ended before anything was sent.
    pub(crate) async fn ask<T, F>(&mut self, ask: impl Fn(Share) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut answer = Err(RequestError::NotSent);
        for _ in 0..2 {
            let (share, made) = match &mut self.share {
                Some(mine) => mine,
                None => self.share.insert(join(&self.party).await?),
            };
            answer = ask(share.clone()).await;
            if answer.is_ok() {
                break;
            }
            self.party.lost(*made);
            self.share = None;
            if !matches!(answer, Err(RequestError::NotSent)) {
                break;
            }
        }
        Ok(answer?)
    }
}

async fn join(party: &Party) -> Result<(Share, u64), Failure> {
    match party.join().await {
        Ok(share) => Ok(share),
        Err(error) => {
            tokio::time::sleep(REDIAL_PAUSE).await;
            Err(Failure::Connect(error.kind()))
        }
    }
}
