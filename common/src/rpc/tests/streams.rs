//! Tests of RPC response streams: ordering, flow control, cancellation and errors.
//!
//! A server may send about one *window* of data ahead of the reader, which grants more credit as it
//! reads. The test server responds to `ECHO` with the request, and fails `FAIL`. For `STREAM` it
//! opens a stream and passes its writer to the test. For `HOLD` it passes the unanswered reply.

use futures::StreamExt;

use super::*;

async fn open(server: &mut TestServer, client: &Client) -> (ResponseStream, StreamReply) {
    let opening = client.stream(
        &server.addr,
        Lane::Fast,
        STREAM,
        Bytes::new(),
        far_deadline(),
    );
    let (reader, writer) = tokio::join!(opening, server.next_stream());
    (reader.expect("the stream opens"), writer)
}

#[tokio::test]
async fn items_arrive_in_order() {
    stream_several_windows().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn items_arrive_in_order_multi_threaded() {
    stream_several_windows().await;
}

async fn stream_several_windows() {
    let mut server = TestServer::start().await;
    let client = client();
    let (mut reader, mut writer) = open(&mut server, &client).await;
    let sending = tokio::spawn(async move {
        // Send several windows of data, so that the client must grant credit.
        for n in 0..500u32 {
            let mut item = vec![0; 10_000];
            item[..4].copy_from_slice(&n.to_be_bytes());
            writer.send(item.into()).await.expect("send an item");
        }
        writer.finish();
    });
    for n in 0..500u32 {
        let item = reader
            .next()
            .await
            .expect("stream is still open")
            .expect("receive an item");
        assert_eq!(item[..4], n.to_be_bytes());
    }
    assert_eq!(reader.next().await, None);
    sending.await.expect("sender task finishes");
}

#[tokio::test]
async fn items_larger_than_the_window_are_delivered() {
    let mut server = TestServer::start().await;
    let client = client();
    let (mut reader, mut writer) = open(&mut server, &client).await;
    let sending = tokio::spawn(async move {
        for _ in 0..3 {
            writer
                .send(vec![0; 3 * STREAM_WINDOW].into())
                .await
                .expect("send an item");
        }
        writer.finish();
    });
    for _ in 0..3 {
        assert_eq!(
            reader
                .next()
                .await
                .expect("stream is still open")
                .expect("receive an item")
                .len(),
            3 * STREAM_WINDOW
        );
    }
    assert_eq!(reader.next().await, None);
    sending.await.expect("sender task finishes");
}

#[tokio::test]
async fn slow_reader_blocks_only_its_own_stream() {
    let mut server = TestServer::start().await;
    let client = client();
    let (mut reader, mut writer) = open(&mut server, &client).await;
    let item = Bytes::from(vec![0; 64 * 1024]);
    let mut sent = 0;
    // Send one more item whenever the send buffer has drained, until the flow-control window is
    // full.
    while writer.try_send(item.clone()).is_ok() {
        sent += 1;
        client
            .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
            .await
            .expect("other calls are not blocked");
    }
    assert!(
        sent * item.len() <= STREAM_WINDOW + item.len(),
        "{sent} items are in flight"
    );
    assert!(sent * item.len() >= STREAM_WINDOW / 2);
    assert_eq!(
        writer.try_send(item.clone()),
        Err(TrySendError::Full(item.clone()))
    );

    let waiting = tokio::spawn(async move {
        writer
            .send(item)
            .await
            .expect("send once the reader resumes");
        writer.finish();
    });
    let mut received = 0;
    while let Some(item) = reader.next().await {
        item.expect("receive an item");
        received += 1;
    }
    assert_eq!(received, sent + 1);
    waiting.await.expect("sender task finishes");
}

#[tokio::test]
async fn dropping_the_reader_closes_the_writer() {
    let mut server = TestServer::start().await;
    let client = client();
    let (reader, mut writer) = open(&mut server, &client).await;
    drop(reader);
    writer.closed().await;
    assert!(writer.is_closed());
    assert_eq!(writer.send(Bytes::new()).await, Err(Closed));
    assert_eq!(
        writer.try_send(Bytes::new()),
        Err(TrySendError::Closed(Closed))
    );
}

#[tokio::test]
async fn dropping_the_reader_wakes_a_blocked_writer() {
    let mut server = TestServer::start().await;
    let client = client();
    let (reader, mut writer) = open(&mut server, &client).await;
    let sending =
        tokio::spawn(async move { while writer.send(vec![0; 100_000].into()).await.is_ok() {} });
    drop(reader);
    sending.await.expect("the writer stops");
}

#[tokio::test]
async fn stream_cancelled_early_is_cancelled_on_start() {
    let mut server = TestServer::start().await;
    let client = client();
    let opening = client.stream(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    let reply = server.next_held().await;
    drop(opening);
    // The cancel arrives before the stream exists, so the server ignores it. This call ensures that
    // it has arrived. The client must cancel again when the stream starts.
    client
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect("receive a response");
    reply.into_stream().closed().await;
}

#[tokio::test]
async fn truncated_stream_ends_with_an_error() {
    let mut server = TestServer::start().await;
    let client = client();
    let (mut reader, mut writer) = open(&mut server, &client).await;
    writer.send(number(1)).await.expect("send an item");
    drop(writer);
    assert_eq!(reader.next().await, Some(Ok(number(1))));
    let end = reader.next().await.expect("stream must end with an error");
    assert!(matches!(
        end,
        Err(Error::Remote {
            code: ErrorCode::Abandoned,
            ..
        })
    ));
    assert_eq!(reader.next().await, None);

    let (mut reader, writer) = open(&mut server, &client).await;
    writer.fail(ErrorCode::Unavailable, "moved away");
    let end = reader.next().await.expect("stream must end with an error");
    assert_eq!(
        end,
        Err(Error::Remote {
            code: ErrorCode::Unavailable,
            message: "moved away".into()
        })
    );
}

#[tokio::test]
async fn lost_connection_ends_streams_on_both_sides() {
    let mut server = TestServer::start().await;
    let client = client();
    let (mut reader, writer) = open(&mut server, &client).await;
    client.disconnect(&server.addr);
    assert!(matches!(
        reader.next().await,
        Some(Err(Error::ConnectionLost { .. }))
    ));
    assert_eq!(reader.next().await, None);
    writer.closed().await;
}

#[tokio::test]
async fn opening_a_stream_fails_like_a_call() {
    let mut server = TestServer::start().await;
    let client = client();
    let rejected = client
        .stream(&server.addr, Lane::Fast, FAIL, Bytes::new(), far_deadline())
        .await;
    assert!(matches!(
        rejected,
        Err(Error::Remote {
            code: ErrorCode::BadRequest,
            ..
        })
    ));

    let deadline = clock::now() + Duration::from_millis(20);
    let late = client
        .stream(&server.addr, Lane::Fast, HOLD, Bytes::new(), deadline)
        .await;
    assert!(matches!(late, Err(Error::DeadlineExceeded { sent: true })));
    // A stream that starts after its deadline is cancelled.
    server.next_held().await.into_stream().closed().await;
}

#[tokio::test]
async fn deadline_applies_only_to_opening() {
    let mut server = TestServer::start().await;
    let client = client();
    let deadline = clock::now() + Duration::from_millis(200);
    let opening = client.stream(&server.addr, Lane::Fast, STREAM, Bytes::new(), deadline);
    let (reader, mut writer) = tokio::join!(opening, server.next_stream());
    let mut reader = reader.expect("the stream opens");
    // Once a call with a later deadline has expired, the timer has passed the stream's deadline
    // too.
    let later = deadline + Duration::from_millis(50);
    let call = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), later);
    assert_eq!(call.await, Err(Error::DeadlineExceeded { sent: true }));
    writer.send(number(1)).await.expect("send an item");
    assert_eq!(reader.next().await, Some(Ok(number(1))));
}

#[tokio::test]
async fn stream_accepts_unary_response_but_not_vice_versa() {
    let server = TestServer::start().await;
    let client = client();
    let mut reader = client
        .stream(&server.addr, Lane::Fast, ECHO, number(1), far_deadline())
        .await
        .expect("the stream opens");
    assert_eq!(reader.next().await, Some(Ok(number(1))));
    assert_eq!(reader.next().await, None);

    let call = client
        .call(
            &server.addr,
            Lane::Fast,
            STREAM,
            Bytes::new(),
            far_deadline(),
        )
        .await;
    assert!(matches!(
        call,
        Err(Error::Remote {
            code: ErrorCode::Internal,
            ..
        })
    ));
}

#[tokio::test]
async fn streams_beyond_the_bound_are_rejected() {
    let mut server = TestServer::start_with(|config| config.max_streams = 1).await;
    let client = client();
    let (_reader, writer) = open(&mut server, &client).await;
    let second = client
        .stream(
            &server.addr,
            Lane::Fast,
            STREAM,
            Bytes::new(),
            far_deadline(),
        )
        .await;
    assert!(matches!(
        second,
        Err(Error::Remote {
            code: ErrorCode::Overloaded,
            ..
        })
    ));
    assert!(server.next_stream().await.is_closed());
    writer.finish();
    let (_reader, writer) = open(&mut server, &client).await;
    assert!(!writer.is_closed());
}
