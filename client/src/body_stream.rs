//! Answers that come bit by bit.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use reqwest::Response;

use crate::error::Error;
use crate::routers::Routers;

/// An answer that is still coming.
pub(crate) struct Incoming {
    body: BoxStream<'static, reqwest::Result<Bytes>>,
    routers: Routers,
    /// The place of the router that sends it.
    place: usize,
}

impl Incoming {
    /// What the router at `place` answers.
    pub(crate) fn of(response: Response, routers: &Routers, place: usize) -> Self {
        Self {
            body: response.bytes_stream().boxed(),
            routers: routers.clone(),
            place,
        }
    }

    /// What comes next of an answer that says itself where it ends.
    ///
    /// # Errors
    /// As [`chunk_or_end`](Self::chunk_or_end), also at the end of the answer: whoever reads on expects more.
    pub(crate) async fn chunk(&mut self, silence: Duration) -> Result<Bytes, Error> {
        let chunk = self.chunk_or_end(silence).await?;
        chunk.ok_or_else(|| cut("it ended too early"))
    }

    /// What comes next; none at the end. A connection on which nothing comes for as long as `silence` counts as broken. When one breaks, the
    /// next router is asked from then on.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub(crate) async fn chunk_or_end(&mut self, silence: Duration) -> Result<Option<Bytes>, Error> {
        let why = match tokio::time::timeout(silence, self.body.next()).await {
            Ok(Some(Ok(chunk))) => return Ok(Some(chunk)),
            Ok(None) => return Ok(None),
            Ok(Some(Err(error))) => error.to_string(),
            Err(_) => format!("nothing came for {silence:?}"),
        };
        self.routers.leave(self.place);
        Err(cut(&why))
    }
}

/// What is to be said of an answer that is not whole.
pub(crate) fn cut(why: &str) -> Error {
    Error::Unavailable(format!("the answer was cut short: {why}"))
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn a_router_that_falls_silent_is_left() {
        let routers = Routers::at(vec!["a".to_owned(), "b".to_owned()]);
        let (place, _) = routers.chosen();
        let mut incoming = Incoming {
            body: stream::pending().boxed(),
            routers: routers.clone(),
            place,
        };
        let silent = incoming.chunk(Duration::ZERO).await;
        assert!(matches!(silent, Err(Error::Unavailable(_))), "{silent:?}");
        assert_ne!(routers.chosen().0, place);
    }
}
