//! etcd's JSON gateway under `/v3/`: translates between JSON and protobuf messages.
//!
//! Fields have their proto names, zero values are omitted, 64-bit numbers are strings and bytes are
//! base64. Each message of a response stream is one line, wrapped in `result` or `error`.

use std::borrow::Cow;

use bytes::Bytes;
use holdfast_common::env::blocking;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, SerializeOptions};
use serde_json::{Deserializer, Serializer, Value};
use tokio::sync::Semaphore;
use tonic::Status;

use super::methods::Method;
use super::{Call, status, wire};

/// Messages of at least this many bytes are translated on a blocking thread.
const OFFLOAD_MIN_BYTES: usize = 64 * 1024;

/// Limits the concurrent translations of large messages, which take far more memory once decoded.
static LARGE_TRANSLATIONS: Semaphore = Semaphore::const_new(2);

/// Bytes of memory per byte of protobuf while both encodings exist.
pub(super) const EXPANSION: usize = 3;

/// Upper bounds on the bytes of memory for a `DynamicMessage` and for an element of a list.
pub(super) const OBJECT_BYTES: usize = 1536;
const ELEMENT_BYTES: usize = 256;

/// Returns the part of `path` after the gateway's prefix, if it has one.
pub(super) fn route(path: &str) -> Option<&str> {
    let prefixes = ["/v3/", "/v3beta/", "/v3alpha/"];
    prefixes.iter().find_map(|prefix| path.strip_prefix(prefix))
}

async fn translate<T: Send + 'static>(
    input: Bytes,
    work: impl FnOnce(Bytes) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if input.len() < OFFLOAD_MIN_BYTES {
        return work(input);
    }
    let permit = LARGE_TRANSLATIONS.acquire().await;
    let result = blocking::run(move || {
        let _permit = permit;
        work(input)
    })
    .await;
    result.map_err(|_| status::stopped())?
}

/// Translates a request body into at least one protobuf message.
pub(super) async fn read_requests(call: &Call, body: Bytes) -> Result<Vec<Bytes>, Status> {
    let method = call.method;
    let memory = call.reserve_decoding(request_memory(&body)?).await?;
    translate(body, move |body| {
        let _memory = memory;
        parse(method, &body)
    })
    .await
}

/// Returns an upper bound on the bytes of memory that [`parse`] needs. It counts braces and commas
/// as objects and list elements. Keys and values are base64, which contains neither.
pub(super) fn request_memory(body: &[u8]) -> Result<usize, Status> {
    let count = |wanted| body.iter().filter(|byte| **byte == wanted).count();
    match count(b'{') {
        objects if objects > wire::MAX_MESSAGES => Err(status::too_many_ops()),
        objects => Ok(3 * body.len() + objects * OBJECT_BYTES + count(b',') * ELEMENT_BYTES),
    }
}

/// Parses the first JSON object or, for a stream, all of them. An empty body is an empty message.
pub(super) fn parse(method: &Method, body: &[u8]) -> Result<Vec<Bytes>, Status> {
    if body.trim_ascii().is_empty() {
        return Ok(vec![Bytes::new()]);
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let body = match method.descriptor()?.input().get_field_by_name("password") {
        Some(_) => body.into(),
        None => without_escaped_line_breaks(body),
    };
    let mut rest = &*body;
    let mut messages = Vec::new();
    loop {
        let mut json = Deserializer::from_slice(rest);
        let input = method.descriptor()?.input();
        let message = DynamicMessage::deserialize_with_options(input, &mut json, &options);
        messages.push(message.map_err(wire::malformed)?.encode_to_vec().into());
        rest = &rest[json.into_iter::<Value>().byte_offset()..];
        if !method.is_stream() || rest.trim_ascii_start().is_empty() {
            return Ok(messages);
        }
    }
}

/// Removes `\n` and `\r` from all JSON strings, because etcd accepts line-wrapped base64. Of the
/// text fields, only a password can contain a line break.
fn without_escaped_line_breaks(json: &[u8]) -> Cow<'_, [u8]> {
    if !json.contains(&b'\\') {
        return json.into();
    }
    let mut bytes = json.iter().copied();
    let mut kept = Vec::with_capacity(json.len());
    while let Some(byte) = bytes.next() {
        let escaped = if byte == b'\\' { bytes.next() } else { None };
        if !matches!(escaped, Some(b'n' | b'r')) {
            kept.push(byte);
            kept.extend(escaped);
        }
    }
    kept.into()
}

/// Estimates the memory that [`write_response`] needs.
pub(super) fn response_memory(method: &Method, frame: &[u8]) -> usize {
    let objects = method.descriptor().and_then(|descriptor| {
        let message = &frame[wire::PREFIX_BYTES..];
        wire::count_messages(&descriptor.output(), message, usize::MAX, usize::MAX)
    });
    EXPANSION * frame.len() + objects.unwrap_or(0) * OBJECT_BYTES
}

/// Translates a response frame into JSON.
pub(super) async fn write_response(method: &'static Method, frame: Bytes) -> Result<Bytes, Status> {
    translate(frame, move |frame| {
        let output = method.descriptor()?.output();
        let message = DynamicMessage::decode(output, frame.slice(wire::PREFIX_BYTES..))
            .map_err(|error| Status::unknown(error.to_string()))?;
        let (start, end) = if method.is_stream() {
            ("{\"result\":", "}\n")
        } else {
            ("", "")
        };
        let mut json = Vec::from(start);
        let options = SerializeOptions::new().use_proto_field_name(true);
        message
            .serialize_with_options(&mut Serializer::new(&mut json), &options)
            .map_err(|error| Status::unknown(error.to_string()))?;
        json.extend_from_slice(end.as_bytes());
        Ok(json.into())
    })
    .await
}

/// Returns an error as JSON. Builds of etcd differ in the fields they send, so this has them all.
pub(super) fn error(status: &Status, is_stream: bool) -> Bytes {
    let code = status.code() as i32;
    let message = Value::from(status.message());
    if !is_stream {
        return format!(r#"{{"error":{message},"code":{code},"message":{message}}}"#).into();
    }
    let (_, http) = status::describe(status.code());
    let error = serde_json::json!({
        "code": code,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason(),
        "message": message,
    });
    format!("{{\"error\":{error}}}\n").into()
}
