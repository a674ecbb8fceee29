//! A router for tests, which says what it is told to.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// It runs until it is dropped.
pub(crate) struct FakeRouter {
    pub(crate) address: String,
    asked: Arc<Mutex<Vec<String>>>,
    serving: JoinHandle<()>,
}

/// An answer of this status, with these headers, each with its line end.
pub(crate) fn reply(status: u16, headers: &str, body: &str) -> String {
    answer(status, headers, body, body.len())
}

/// The same, but the connection breaks before all of the body has come.
pub(crate) fn cut(status: u16, headers: &str, body: &str) -> String {
    answer(status, headers, body, body.len() + 1)
}

fn answer(status: u16, headers: &str, body: &str, length: usize) -> String {
    format!("HTTP/1.1 {status} Said\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}")
}

impl FakeRouter {
    /// Answers each request with the next of `replies`, and those behind them with the last. An empty one hangs up.
    pub(crate) async fn start(replies: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = format!("http://{}", listener.local_addr().expect("bound"));
        let asked = Arc::new(Mutex::new(Vec::new()));
        let heard = asked.clone();
        let serving = tokio::spawn(async move {
            let mut turn = 0;
            while let Ok((mut socket, _)) = listener.accept().await {
                let Some(request) = hear(&mut socket).await else {
                    continue;
                };
                heard.lock().expect("no panic").push(request);
                let reply = replies.get(turn).or(replies.last());
                turn += 1;
                // Whoever does not wait for it does not hear it.
                let _ = socket
                    .write_all(reply.map_or("", String::as_str).as_bytes())
                    .await;
            }
        });
        Self {
            address,
            asked,
            serving,
        }
    }

    /// The requests so far, with their bodies.
    pub(crate) fn asked(&self) -> Vec<String> {
        self.asked.lock().expect("no panic").clone()
    }
}

impl Drop for FakeRouter {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// A whole request, if one comes.
async fn hear(socket: &mut TcpStream) -> Option<String> {
    let mut text = String::new();
    let mut chunk = [0; 4096];
    loop {
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
            if body.len() >= length.unwrap_or(0) {
                return Some(text);
            }
        }
        let count = socket.read(&mut chunk).await.ok().filter(|count| *count > 0)?;
        text.push_str(&String::from_utf8_lossy(&chunk[..count]));
    }
}
