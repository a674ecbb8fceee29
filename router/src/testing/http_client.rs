//! Minimal HTTP/1.1 client for tests. It sends exactly the bytes that a test provides and parses
//! the response. It panics if the response is malformed.

use std::net::SocketAddr;

use holdfast_common::env::tcp::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A parsed HTTP response.
#[derive(Clone, Debug)]
pub struct TestResponse {
    /// The status code.
    pub status: u16,
    headers: Vec<(String, String)>,
    /// The body, without chunk framing.
    pub body: Vec<u8>,
}

impl TestResponse {
    /// Returns the first header with this lowercase name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(header_name, _)| header_name == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the body as text.
    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).expect("valid UTF-8")
    }

    /// Returns the body as JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).expect("valid JSON")
    }

    /// Asserts that the response is a well-formed problem and returns its code.
    pub fn problem_code(&self) -> String {
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{self:?}"
        );
        let problem = self.json();
        assert_eq!(problem["status"], self.status);
        assert_eq!(problem["request_id"].as_str(), self.header("x-request-id"));
        for member in ["type", "title", "detail"] {
            assert!(
                problem[member]
                    .as_str()
                    .is_some_and(|text| !text.is_empty()),
                "{member} of {problem}"
            );
        }
        assert!(problem["retryable"].is_boolean());
        problem["code"]
            .as_str()
            .expect("problem has a code")
            .to_owned()
    }
}

/// One client connection.
pub struct TestClient {
    socket: TcpStream,
    buffer: Vec<u8>,
}

impl TestClient {
    /// Opens a connection.
    pub async fn connect(address: SocketAddr) -> Self {
        let socket = TcpStream::connect(address)
            .await
            .expect("connect to the router");
        socket.set_nodelay(true).expect("set TCP_NODELAY");
        Self {
            socket,
            buffer: Vec::new(),
        }
    }

    /// Sends a request with the given header lines and reads the response.
    pub async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[&str],
        body: &[u8],
    ) -> TestResponse {
        self.request(method, path, headers, body).await;
        self.read_response(method == "HEAD").await
    }

    /// Sends a request without reading the response.
    pub async fn request(&mut self, method: &str, path: &str, headers: &[&str], body: &[u8]) {
        let mut request = format!("{method} {path} HTTP/1.1\r\nhost: router\r\n");
        for header in headers {
            request.push_str(header);
            request.push_str("\r\n");
        }
        if !body.is_empty() || method == "PUT" {
            request.push_str(&format!("content-length: {}\r\n", body.len()));
        }
        request.push_str("\r\n");
        self.write(request.as_bytes()).await;
        self.write(body).await;
    }

    /// Sends a `GET` and reads the response.
    pub async fn get(&mut self, path: &str) -> TestResponse {
        self.send("GET", path, &[], b"").await
    }

    /// Sends a `PUT` and reads the response.
    pub async fn put(&mut self, path: &str, value: &[u8]) -> TestResponse {
        self.send("PUT", path, &[], value).await
    }

    /// Sends raw bytes and ignores errors: a server that has closed the connection may still have
    /// responded.
    pub async fn write(&mut self, bytes: &[u8]) {
        let _ = self.socket.write_all(bytes).await;
    }

    /// Reads the next response, or only its status line and headers.
    pub async fn read_response(&mut self, head_only: bool) -> TestResponse {
        let head_end = loop {
            if let Some(at) = find(&self.buffer, b"\r\n\r\n") {
                break at;
            }
            assert!(
                self.fill().await,
                "connection closed before a response: {:?}",
                self.buffer
            );
        };
        let head: Vec<u8> = self.buffer.drain(..head_end + 4).collect();
        let head = String::from_utf8(head).expect("response head is UTF-8");
        let mut lines = head.trim_end().split("\r\n");
        let status = lines
            .next()
            .and_then(|line| line.split(' ').nth(1))
            .expect("status line");
        let headers = lines.filter_map(|line| line.split_once(": "));
        let headers = headers
            .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
            .collect();
        let mut response = TestResponse {
            status: status.parse().expect("numeric status"),
            headers,
            body: Vec::new(),
        };
        if head_only || matches!(response.status, 100 | 204 | 304) {
            return response;
        }
        if response.header("transfer-encoding") == Some("chunked") {
            response.body = self.read_chunked_body().await;
        } else if let Some(len) = response.header("content-length") {
            let len = len.parse().expect("numeric content-length");
            response.body = self.take(len).await;
        }
        response
    }

    /// Waits for the first bytes of a response.
    pub async fn wait_for_response(&mut self) {
        assert!(self.fill().await, "connection closed before a response");
    }

    /// Returns true if the server closes the connection without sending more data.
    pub async fn is_closed(&mut self) -> bool {
        self.buffer.is_empty() && !self.fill().await
    }

    /// Returns all data received until the server closes the connection.
    pub async fn read_until_closed(&mut self) -> Vec<u8> {
        while self.fill().await {}
        std::mem::take(&mut self.buffer)
    }

    async fn read_chunked_body(&mut self) -> Vec<u8> {
        let mut body = Vec::new();
        while let Some(chunk) = self.read_chunk().await {
            body.extend(chunk);
        }
        body
    }

    /// Reads the next chunk of a chunked response whose headers were already read. Returns `None`
    /// at the end.
    pub async fn read_chunk(&mut self) -> Option<Vec<u8>> {
        let line_end = loop {
            match find(&self.buffer, b"\r\n") {
                Some(at) => break at,
                None => assert!(self.fill().await, "truncated chunk"),
            }
        };
        let line = self.take(line_end + 2).await;
        let len = usize::from_str_radix(str::from_utf8(&line[..line_end]).expect("hex"), 16)
            .expect("hex");
        let chunk = self.take(len).await;
        self.take(2).await;
        (len > 0).then_some(chunk)
    }

    async fn take(&mut self, len: usize) -> Vec<u8> {
        while self.buffer.len() < len {
            assert!(self.fill().await, "truncated body");
        }
        self.buffer.drain(..len).collect()
    }

    async fn fill(&mut self) -> bool {
        let read = self.socket.read_buf(&mut self.buffer).await;
        read.is_ok_and(|bytes| bytes > 0)
    }
}

fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    bytes
        .windows(needle.len())
        .position(|window| window == needle)
}
