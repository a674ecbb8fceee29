//! Encodes an etcd `WatchResponse` in pieces, as the client reads them. The generated protobuf and
//! JSON encoders would need a copy of all its events and values for each watcher.
//!
//! A `Chunk` holds the events of one response, and a *piece* is a part of their encoding. To save
//! memory, an event may arrive with an *omitted* value, of which it has only the size. The router
//! reads such a value separately when it encodes the event. `Output` is the buffer for the next
//! piece: `end` appends bytes to it, `value` queues a value, and `fill` encodes the queued values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use holdfast_common::budget::Reservation;
use holdfast_common::proto::feed::FeedChange;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_grpc::etcdserverpb::WatchResponse;
use holdfast_grpc::mvccpb::KeyValue;
use holdfast_grpc::mvccpb::event::EventType;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int32, int64};

use crate::api::etcd::{Protocol, kv};
use crate::api::transport::body::attach_guard;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::watch::{Chunk, Encoding, Event, Output, PIECE_BYTES, Side};

/// Field numbers in `WatchResponse`, `Event` and `KeyValue`.
const EVENTS_FIELD: u32 = 11;
const TYPE_FIELD: u32 = 1;
const KV_FIELDS: [u32; 2] = [2, 3];
const VALUE_FIELD: u32 = 5;
const LEASE_FIELD: u32 = 6;

/// Upper bound on the bytes of JSON for the header, or for an event without its keys and values.
const JSON_OVERHEAD_BYTES: usize = 384;

/// Size in bytes up to which a JSON message is one piece even if no memory can be reserved for it.
const WHOLE_JSON_BYTES: usize = 256 * 1024;

/// The kinds of events that the client does not want (etcd's `NOPUT` and `NODELETE` filters).
#[derive(Clone, Copy, Default)]
pub(super) struct EventFilter {
    pub omits_puts: bool,
    pub omits_deletes: bool,
}

impl EventFilter {
    fn accepts(self, change: &Change) -> bool {
        match change.kind {
            ChangeKind::Put(_) => !self.omits_puts,
            ChangeKind::Deleted | ChangeKind::Expired => !self.omits_deletes,
        }
    }
}

/// The number and the size of a response's events. They are needed before the first piece, because
/// a gRPC frame starts with its length.
#[derive(Default)]
pub(super) struct EventTotals {
    pub filter: EventFilter,
    pub count: usize,
    /// The size as protobuf.
    pub bytes: usize,
    /// The size of the events that the filter omits.
    pub filtered_bytes: usize,
}

impl EventTotals {
    /// Counts a change.
    pub(super) fn add(&mut self, item: &FeedChange) {
        let bytes = field_len(Fields::new(&item.change, item.omitted_bytes).len());
        if self.filter.accepts(&item.change) {
            self.count += 1;
            self.bytes += bytes;
        } else {
            self.filtered_bytes += bytes;
        }
    }
}

/// A response that is partly sent.
pub(super) struct Encoder {
    protocol: Protocol,
    chunk: Chunk,
    filter: EventFilter,
    /// Number of events that are not in `output` yet.
    remaining: usize,
    output: Output,
    piece_bytes: usize,
    /// The memory of a JSON message that is one piece. It is released with that piece.
    memory: Option<Reservation>,
}

impl Encoder {
    /// Starts a response that consists of `head` and the events of `chunk`, at least one.
    pub(super) fn new(
        protocol: Protocol,
        head: &WatchResponse,
        chunk: Chunk,
        totals: &EventTotals,
    ) -> Self {
        let mut output = Output::default();
        let mut piece_bytes = PIECE_BYTES;
        let mut memory = None;
        if protocol == Protocol::Json {
            // Some JSON clients need exactly one message per HTTP chunk, and each piece becomes a
            // chunk. So make the whole message one piece if it is small, or if the memory budget
            // has room to spare. Base64 turns every three bytes into four.
            let bytes = totals.bytes.div_ceil(3) * 4 + (totals.count + 1) * JSON_OVERHEAD_BYTES;
            memory = chunk.reserve_spare(bytes);
            if memory.is_some() || bytes <= WHOLE_JSON_BYTES {
                output.end().reserve(bytes);
                piece_bytes = bytes;
            }
        }
        write_head(output.end(), protocol, head, totals.bytes);
        Self {
            protocol,
            chunk,
            filter: totals.filter,
            remaining: totals.count,
            output,
            piece_bytes,
            memory,
        }
    }

    /// Returns true if the last piece has been taken.
    pub(super) fn is_done(&self) -> bool {
        self.remaining == 0 && !self.output.is_partial()
    }

    /// Returns the next piece. Fails like [`Chunk::next`].
    pub(super) async fn next_piece(&mut self) -> Result<Bytes, RequestError> {
        while !self.output.fill(self.piece_bytes).await? && self.remaining > 0 {
            let event = self.chunk.next().await?;
            if self.filter.accepts(&event.change) {
                self.remaining -= 1;
                match self.protocol {
                    Protocol::Grpc => write_protobuf(&mut self.output, &event),
                    Protocol::Json => write_json(&mut self.output, &event, self.remaining == 0),
                }
            }
        }
        let piece = self.output.take().into();
        Ok(match self.memory.take() {
            Some(memory) => attach_guard(piece, memory),
            None => piece,
        })
    }
}

/// The fields of an event.
struct Fields {
    is_delete: bool,
    /// `kv` and `prev_kv`, each with the size of its omitted value.
    kvs: [Option<(Side, KeyValue, usize)>; 2],
}

impl Fields {
    fn new(change: &Change, [new_bytes, previous_bytes]: [usize; 2]) -> Self {
        let key_value = |record| kv::key_value(change.key.clone(), record);
        let new = match &change.kind {
            ChangeKind::Put(record) => key_value(record.clone()),
            ChangeKind::Deleted | ChangeKind::Expired => KeyValue {
                key: change.key.as_bytes().clone(),
                mod_revision: change.revision.0.cast_signed(),
                ..KeyValue::default()
            },
        };
        let previous = change.previous.clone().map(key_value);
        Self {
            is_delete: !matches!(change.kind, ChangeKind::Put(_)),
            kvs: [
                Some((Side::New, new, new_bytes)),
                previous.map(|kv| (Side::Previous, kv, previous_bytes)),
            ],
        }
    }

    fn len(&self) -> usize {
        let kvs = self.kvs.iter().flatten();
        let kvs = kvs.map(|(_, kv, omitted)| field_len(kv.encoded_len() + field_len(*omitted)));
        // The type of a put is the default value, which protobuf omits.
        let type_len = if self.is_delete { 2 } else { 0 };
        type_len + kvs.sum::<usize>()
    }
}

/// Returns the encoded size of a field of `len` bytes. Protobuf omits an empty one.
fn field_len(len: usize) -> usize {
    match len {
        0 => 0,
        _ => 1 + encoded_len_varint(len as u64) + len,
    }
}

fn begin_field(out: &mut Vec<u8>, field: u32, len: usize) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

/// Writes everything before the events, whose size as protobuf is `event_bytes`.
fn write_head(out: &mut Vec<u8>, protocol: Protocol, head: &WatchResponse, event_bytes: usize) {
    if protocol == Protocol::Grpc {
        // A gRPC frame starts with five bytes: a compression flag and the length.
        let len = head.encoded_len() + event_bytes;
        out.reserve(PIECE_BYTES.min(len + 5));
        out.push(0);
        out.extend((len as u32).to_be_bytes());
        return head.encode_raw(out);
    }

    let header = head.header.unwrap_or_default();
    out.extend(br#"{"result":{"header":{"#);
    write_number(out, "cluster_id", header.cluster_id);
    write_number(out, "member_id", header.member_id);
    write_number(out, "revision", header.revision);
    write_number(out, "raft_term", header.raft_term);
    out.push(b'}');
    write_number(out, "watch_id", head.watch_id);
    if head.fragment {
        out.extend(br#","fragment":true"#);
    }
    out.extend(br#","events":["#);
}

fn write_protobuf(out: &mut Output, event: &Event) {
    let fields = Fields::new(&event.change, event.omitted_bytes());
    begin_field(out.end(), EVENTS_FIELD, fields.len());
    if fields.is_delete {
        int32::encode(TYPE_FIELD, &EventType::Delete.into(), out.end());
    }
    for (side, mut kv, omitted) in fields.kvs.into_iter().flatten() {
        begin_field(
            out.end(),
            KV_FIELDS[side as usize],
            kv.encoded_len() + field_len(omitted),
        );
        // The generated encoder writes the fields before the value. The value must go through
        // `out`, and the lease follows it, so both are written separately.
        let value = std::mem::take(&mut kv.value);
        let lease = std::mem::take(&mut kv.lease);
        kv.encode_raw(out.end());
        if value.len() + omitted > 0 {
            begin_field(out.end(), VALUE_FIELD, value.len() + omitted);
            out.value(event, side, &value, Encoding::Raw);
        }
        if lease != 0 {
            int64::encode(LEASE_FIELD, &lease, out.end());
        }
    }
}

fn write_json(out: &mut Output, event: &Event, is_last: bool) {
    let fields = Fields::new(&event.change, event.omitted_bytes());
    out.end().push(b'{');
    if fields.is_delete {
        out.end().extend(br#""type":"DELETE","#);
    }
    for (side, kv, omitted) in fields.kvs.into_iter().flatten() {
        let name = [r#""kv""#, r#","prev_kv""#][side as usize];
        let key = STANDARD.encode(&kv.key);
        out.end()
            .extend(format!(r#"{name}:{{"key":"{key}""#).as_bytes());
        write_number(out.end(), "create_revision", kv.create_revision);
        write_number(out.end(), "mod_revision", kv.mod_revision);
        write_number(out.end(), "version", kv.version);
        if kv.value.len() + omitted > 0 {
            out.end().extend(br#","value":""#);
            out.value(event, side, &kv.value, Encoding::Base64);
            out.end().push(b'"');
        }
        write_number(out.end(), "lease", kv.lease);
        out.end().push(b'}');
    }
    out.end()
        .extend(if is_last { "}]}}\n" } else { "}," }.as_bytes());
}

/// Appends a 64-bit member to a JSON object, unless it is zero.
fn write_number(out: &mut Vec<u8>, name: &str, number: impl Into<i128>) {
    let number = number.into();
    let comma = if out.ends_with(b"{") { "" } else { "," };
    if number != 0 {
        out.extend(format!(r#"{comma}"{name}":"{number}""#).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::Record;
    use holdfast_common::types::ids::LeaseId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;
    use holdfast_grpc::etcdserverpb::ResponseHeader;
    use holdfast_grpc::mvccpb;

    use super::*;
    use crate::api::etcd::methods::Method;
    use crate::api::etcd::{gateway, wire};

    #[tokio::test]
    async fn output_equals_that_of_the_generated_encoders() {
        let record = |len, lease| Record {
            revision: Revision(300),
            create_revision: Revision(2),
            version: 3,
            expires_ms: 0,
            lease: LeaseId(lease),
            value: vec![0xfe; len].into(),
        };
        let changes = [
            (ChangeKind::Put(record(0, 0)), None),
            (
                ChangeKind::Put(record(20_000, u64::MAX)),
                Some(record(1, 5)),
            ),
            (ChangeKind::Expired, Some(record(4_000, 0))),
        ];
        let mut response = WatchResponse {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                member_id: 0,
                revision: 300,
                raft_term: 1,
            }),
            watch_id: -7,
            fragment: true,
            ..WatchResponse::default()
        };

        let head = response.clone();
        let mut totals = EventTotals::default();
        let [mut protobuf, mut json] = <[Output; 2]>::default();
        for (kind, previous) in changes {
            let change = Change {
                key: Key::new("k").unwrap(),
                revision: Revision(300),
                position: 0,
                kind,
                previous,
            };
            let Fields { is_delete, kvs } = Fields::new(&change, [0; 2]);
            let [kv, prev_kv] = kvs.map(|it| Some(it?.1));
            response.events.push(mvccpb::Event {
                r#type: is_delete.into(),
                kv,
                prev_kv,
            });
            write_protobuf(&mut protobuf, &change.clone().into());
            write_json(&mut json, &change.clone().into(), is_delete);
            totals.add(&FeedChange {
                change,
                omitted_bytes: [0; 2],
            });
        }

        let frame = wire::frame(&response.encode_to_vec());
        let line = gateway::write_response(Method::by_route("watch").unwrap(), frame.clone()).await;
        for (protocol, mut events, expected) in [
            (Protocol::Grpc, protobuf, frame),
            (Protocol::Json, json, line.unwrap()),
        ] {
            let mut out = Vec::new();
            write_head(&mut out, protocol, &head, totals.bytes);
            events.fill(usize::MAX).await.unwrap();
            assert_eq!(Bytes::from([out, events.take()].concat()), expected);
        }
    }
}
