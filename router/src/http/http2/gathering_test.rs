use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter, duplex};

use super::*;

/// A socket that takes everything, and notes how much each time.
#[derive(Default)]
struct Writes(Vec<usize>);

impl AsyncWrite for Writes {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.push(bytes.len());
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Writes as `h2` does: flushed, piece by piece.
async fn write(mut socket: impl AsyncWrite + Unpin, bytes: &[u8]) {
    for piece in bytes.chunks(1_000) {
        socket.write_all(piece).await.expect("written");
        socket.flush().await.expect("flushed");
    }
}

#[tokio::test]
async fn each_turn_is_one_write_unless_it_has_too_much_and_no_room_is_kept() {
    let socket = Gathering::new(Writes::default());
    let turns = async {
        write(&socket, &[0; 3_000]).await;
        tokio::task::yield_now().await;
        write(&socket, &[0; MOST_BYTES + 7]).await;
    };
    socket.during(turns).await.expect("written");
    let state = socket.0.into_inner();
    assert_eq!(state.socket.0, [3_000, MOST_BYTES, 7]);
    assert_eq!(state.gathered.capacity(), 0);
}

#[tokio::test(start_paused = true)]
async fn all_arrives_in_order_over_a_narrow_line_whether_the_writer_ends_or_falls_silent() {
    let sent: Vec<u8> = (0..3 * MOST_BYTES + 5).map(|at| (at % 251) as u8).collect();
    for ends in [true, false] {
        let (near, mut far) = duplex(777);
        let bytes = sent.clone();
        tokio::spawn(async move {
            // It keeps some until it is flushed, as TLS does.
            let socket = Gathering::new(BufWriter::new(near));
            let work = async {
                write(&socket, &bytes).await;
                match ends {
                    true => (&socket).shutdown().await,
                    false => std::future::pending().await,
                }
            };
            socket.during(work).await
        });
        let mut received = vec![0; sent.len()];
        let read = tokio::time::timeout(std::time::Duration::from_secs(1), far.read_exact(&mut received));
        read.await
            .expect("nothing is kept back")
            .expect("nothing is lost");
        assert!(received == sent);
    }
}

#[tokio::test]
async fn that_the_socket_has_failed_is_told_though_the_writer_saw_nothing_of_it() {
    let socket = Gathering::new(duplex(1).0);
    assert!(socket.during(write(&socket, b"to nobody")).await.is_err());
}
