//! A mock router for tests, which returns scripted responses.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::Record;

/// A mock router that runs until it is dropped.
pub(crate) struct MockRouter {
    pub(crate) address: String,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

/// Builds a raw HTTP response. Each header in `headers` must end with CRLF.
pub(crate) fn reply(status: u16, headers: &str, body: &str) -> String {
    http_response(status, headers, body, body.len())
}

/// Like [`reply`], but the connection closes before the body is complete.
pub(crate) fn truncated_reply(status: u16, headers: &str, body: &str) -> String {
    http_response(status, headers, body, body.len() + 1)
}

/// Returns the third version of a key that was created at revision 2.
pub(crate) fn record(revision: u64, value: &'static str) -> Record {
    Record {
        value: value.into(),
        revision,
        create_revision: 2,
        version: 3,
        expires_ms: None,
        lease: None,
    }
}

/// Returns the response headers for a [`record`].
pub(crate) fn record_headers(revision: u64) -> String {
    format!("ETag: \"{revision}\"\r\nHoldfast-Create-Revision: 2\r\nHoldfast-Version: 3\r\n")
}

/// Returns the scan item for a [`record`].
pub(crate) fn item(key: &str, revision: u64, value: &str) -> Value {
    json!({
        "key": key,
        "value": value,
        "revision": revision.to_string(),
        "create_revision": "2",
        "version": 3,
    })
}

fn http_response(status: u16, headers: &str, body: &str, length: usize) -> String {
    format!(
        "HTTP/1.1 {status} Mock\r\n{headers}Content-Length: {length}\r\nConnection: \
         close\r\n\r\n{body}"
    )
}

impl MockRouter {
    /// Starts a router that sends `replies` in order and then repeats the last one. An empty reply
    /// closes the connection without a response.
    pub(crate) async fn start(replies: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
        let address = format!(
            "http://{}",
            listener.local_addr().expect("get the local address")
        );
        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = requests.clone();
        let task = tokio::spawn(async move {
            let mut index = 0;
            while let Ok((mut socket, _)) = listener.accept().await {
                let Some(request) = read_request(&mut socket).await else {
                    continue;
                };
                received.lock().expect("lock is not poisoned").push(request);
                let reply = replies.get(index).or(replies.last());
                index += 1;
                // The client may have disconnected.
                let _ = socket
                    .write_all(reply.map_or("", String::as_str).as_bytes())
                    .await;
            }
        });
        Self {
            address,
            requests,
            task,
        }
    }

    /// Returns the requests received so far, including their bodies.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("lock is not poisoned").clone()
    }
}

impl Drop for MockRouter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads a complete request, or returns `None` if the connection closes first.
async fn read_request(socket: &mut TcpStream) -> Option<String> {
    let mut text = String::new();
    let mut chunk = [0; 4096];
    loop {
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head.lines().find_map(|line| {
                line.to_lowercase()
                    .strip_prefix("content-length: ")?
                    .parse()
                    .ok()
            });
            if body.len() >= length.unwrap_or(0) {
                return Some(text);
            }
        }
        let count = socket
            .read(&mut chunk)
            .await
            .ok()
            .filter(|count| *count > 0)?;
        text.push_str(&String::from_utf8_lossy(&chunk[..count]));
    }
}
