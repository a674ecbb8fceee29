//! Where a name leads.
//!
//! A resolver whose first server is down answers after five seconds, far later than a connection may take to be made. So a lookup goes on when
//! whoever dialed has given up, and its answer waits for the next who dials: else no connection would be made for as long as that server is
//! down. There is one lookup at a time for a way to a peer, however often it is dialed, since each keeps a thread.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use crate::env::clock;
use crate::env::clock::Instant;
use crate::rpc::tcp::TcpStream;

/// How old an answer may be that nobody waited for. Longer than the pause between attempts.
const FRESH: Duration = Duration::from_secs(5);

/// How long an address may take when there are others. One of two may lead nowhere (IPv6 where that is not routed), and would be tried first, and
/// alone, in all the time that a connection has.
const FAIR_TIME: Duration = Duration::from_millis(250);

type Found = io::Result<Vec<SocketAddr>>;

/// The lookup under way, or the last, if nobody has taken its answer.
#[derive(Debug, Default)]
pub(super) struct Lookup(Mutex<Option<JoinHandle<(Found, Instant)>>>);

impl Lookup {
    /// Connects to `addr`, an address or a name with a port: to the first of its addresses where that works.
    pub(super) async fn connect(&self, addr: &str) -> io::Result<TcpStream> {
        if let Ok(address) = addr.parse::<SocketAddr>() {
            return TcpStream::connect(address).await;
        }
        let addresses = self.answer(|| look_up(addr.to_owned())).await?;
        first_of(&addresses).await
    }

    async fn answer<F>(&self, look_up: impl Fn() -> F) -> Found
    where
        F: Future<Output = Found> + Send + 'static,
    {
        let mut lookup = self.0.lock().await;
        loop {
            let under_way = lookup.get_or_insert_with(|| {
                let answer = look_up();
                tokio::spawn(async move { (answer.await, clock::now()) })
            });
            let ended = under_way.await;
            *lookup = None;
            let (found, at) = ended.map_err(io::Error::other)?;
            if clock::now().saturating_duration_since(at) < FRESH {
                return found;
            }
        }
    }
}

/// Connects to the first of these addresses that answers.
async fn first_of(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let Some((last, others)) = addresses.split_last() else {
        return Err(io::Error::other("the name has no address"));
    };
    for address in others {
        if let Ok(Ok(socket)) = clock::timeout(FAIR_TIME, TcpStream::connect(*address)).await {
            return Ok(socket);
        }
    }
    TcpStream::connect(*last).await
}

async fn look_up(name: String) -> Found {
    Ok(lookup_host(name).await?.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer of a lookup that takes as long.
    async fn slow(takes: Duration, port: u16) -> Found {
        clock::sleep(takes).await;
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
    }

    async fn port(lookup: &Lookup, takes: Duration, next: u16) -> u16 {
        let found = lookup.answer(|| slow(takes, next)).await;
        found.expect("an answer")[0].port()
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_comes_too_late_for_one_is_there_for_the_next() {
        let lookup = Lookup::default();
        let (second, takes) = (Duration::from_secs(1), Duration::from_millis(4_500));
        for attempt in 1..=4 {
            let answer = clock::timeout(second, port(&lookup, takes, attempt)).await;
            assert!(answer.is_err(), "attempt {attempt} has no time for it");
        }
        // It comes while nobody dials.
        clock::sleep(second).await;
        assert_eq!(port(&lookup, takes, 5).await, 1, "the first lookup's");
        assert_eq!(port(&lookup, takes, 6).await, 6, "each answer is used once");
    }

    #[tokio::test]
    async fn an_address_that_does_not_answer_is_not_waited_for_when_there_is_another() {
        let listen = |most| {
            let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            socket.bind(any).expect("a port");
            let listener = socket.listen(most).expect("a listener");
            let address = listener.local_addr().expect("an address");
            (listener, address)
        };
        // Who has not been accepted fills it; nobody else is answered.
        let ((_full, silent), (_open, answers)) = (listen(0), listen(16));
        let _first = TcpStream::connect(silent).await.expect("there is room for one");
        let socket = first_of(&[silent, answers]).await.expect("a connection");
        assert_eq!(socket.peer_addr().expect("an address"), answers);
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_answer_is_not_used() {
        let lookup = Lookup::default();
        let takes = Duration::from_secs(2);
        let answer = clock::timeout(takes / 2, port(&lookup, takes, 1)).await;
        assert!(answer.is_err());
        clock::sleep(takes + FRESH).await;
        assert_eq!(port(&lookup, takes, 2).await, 2);
    }
}
