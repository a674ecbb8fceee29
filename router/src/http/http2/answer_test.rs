use std::sync::Arc;

use futures::stream;
use h2::RecvStream;
use http::Request;
use tokio::task::JoinHandle;

use super::*;

const PATIENCE: Duration = Duration::from_secs(10);

/// Sends `body` to a client that has room for `window` bytes: what that sees, and how sending ends.
async fn answer(body: Body, window: usize) -> (Response<RecvStream>, JoinHandle<Result<(), Unsent>>) {
    let (near, far) = tokio::io::duplex(1024);
    let mut client = h2::client::Builder::new();
    let client = client
        .initial_window_size(window as u32)
        .handshake::<_, Bytes>(far);
    let (mut client, connection) = client.await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = Request::get("http://router/").body(()).expect("a request");
    let (response, _) = client.send_request(request, true).expect("room for a request");
    let mut server = h2::server::handshake(near).await.expect("HTTP/2");
    let (_, reply) = server.accept().await.expect("a request").expect("a sound one");
    // The connection outlasts the stream.
    tokio::spawn(async move { (server.accept().await, client) });
    let sent = tokio::spawn(send(Response::new(body), reply, PATIENCE));
    (response.await.expect("an answer"), sent)
}

/// Reads a body with a pause after each part: how long it is, or why it was reset.
async fn read(response: Response<RecvStream>, pause: Duration) -> Result<usize, Option<Reason>> {
    let (mut body, mut taken) = (response.into_body(), 0);
    while let Some(data) = body.data().await {
        let data = data.map_err(|error| error.reason())?;
        taken += data.len();
        clock::sleep(pause).await;
        body.flow_control()
            .release_capacity(data.len())
            .expect("what was taken");
    }
    Ok(taken)
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_slowly_gets_all_of_an_answer_of_any_length() {
    for length in [
        0,
        1,
        body::SMALL_BYTES,
        body::SMALL_BYTES + 1,
        4 * PIECE_BYTES + 1,
    ] {
        let (response, _) = answer(Body::full(vec![b'x'; length]), PIECE_BYTES / 2).await;
        let told = response.headers().get(CONTENT_LENGTH).cloned();
        assert_eq!(told, (length > 0).then(|| length.into()));
        assert!(response.headers().contains_key(DATE));
        assert_eq!(read(response, PATIENCE / 3).await, Ok(length));
    }
}

#[tokio::test(start_paused = true)]
async fn what_an_answer_keeps_is_kept_while_its_last_byte_is_unread_but_not_for_ever() {
    let kept = Arc::new(());
    let body = Body::stream(stream::iter([Bytes::from_static(b"four")]));
    let (response, sent) = answer(body.keeping(kept.clone()), 3).await;
    clock::sleep(PATIENCE / 2).await;
    assert_eq!(Arc::strong_count(&kept), 2);
    assert!(matches!(sent.await, Ok(Err(Unsent::Unread))));
    assert_eq!(Arc::strong_count(&kept), 1);
    assert_eq!(read(response, Duration::ZERO).await, Err(Some(Reason::CANCEL)));
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_breaks_off_does_not_look_whole() {
    let body = Body::breakable(stream::iter([Ok(Bytes::from_static(b"some")), Err(BrokenOff)]));
    let (response, _) = answer(body, PIECE_BYTES).await;
    assert_eq!(
        read(response, Duration::ZERO).await,
        Err(Some(Reason::INTERNAL_ERROR))
    );
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_has_nothing_to_say_lasts_until_its_client_lets_go() {
    let (response, mut sent) = answer(Body::stream(stream::pending()), PIECE_BYTES).await;
    assert!(clock::timeout(5 * PATIENCE, &mut sent).await.is_err());
    drop(response);
    let ended = clock::timeout(PATIENCE, sent).await;
    assert!(matches!(ended, Ok(Ok(Err(Unsent::Stream(_))))), "{ended:?}");
}
