//! Benchmarks for encoding and decoding the messages on the read and write paths.

use bytes::Bytes;
use divan::counter::ItemsCount;
use divan::{Bencher, black_box};
use holdfast_common::proto::kv::{
    Condition, GetResponse, Mutation, Record, TargetRange, WriteRequest,
};
use holdfast_common::proto::raft::{AppendRequest, Entry, LogId, Payload, Route};
use holdfast_common::proto::{self, DecodeError};
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

/// Payload used for values and for the commands in log entries.
const VALUE: &[u8] = &[b'v'; 128];

fn main() {
    divan::main();
}

fn write_request() -> WriteRequest {
    WriteRequest {
        target: TargetRange {
            range: RangeId(7),
            bounds: 3,
        },
        origin: Default::default(),
        session: SessionId(42),
        sequence: 1_000_000,
        finished_below: 999_900,
        known_revision: None,
        key: Key::new("k000000000000042").expect("a short key"),
        condition: Condition::None,
        mutation: Mutation::Put {
            value: Bytes::from_static(VALUE),
            ttl_ms: 0,
            lease: LeaseId::NONE,
        },
    }
}

fn get_response() -> GetResponse {
    GetResponse {
        record: Some(Record {
            revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            expires_ms: 0,
            value: Bytes::from_static(VALUE),
            lease: LeaseId::NONE,
        }),
        staleness_ms: 0,
    }
}

fn append_request(entries: usize) -> AppendRequest {
    let entry = Entry {
        term: 5,
        payload: Payload::Command(Bytes::from_static(VALUE)),
    };
    AppendRequest {
        released: 0,
        route: Route {
            range: RangeId(7),
            from: ReplicaId(1),
            to: ReplicaId(2),
        },
        term: 5,
        prev: Some(LogId { term: 5, index: 99 }),
        commit: Some(LogId { term: 5, index: 98 }),
        entries: vec![entry; entries],
    }
}

#[divan::bench]
fn encode_write(bencher: Bencher) {
    let message = write_request();
    bencher.bench(|| proto::encode(black_box(&message)));
}

#[divan::bench]
fn decode_write(bencher: Bencher) {
    let encoded = proto::encode(&write_request());
    bencher.bench(|| proto::decode::<WriteRequest>(black_box(&encoded)));
}

#[divan::bench]
fn encode_get_response(bencher: Bencher) {
    let message = get_response();
    bencher.bench(|| proto::encode(black_box(&message)));
}

#[divan::bench]
fn decode_get_response(bencher: Bencher) {
    let encoded = proto::encode(&get_response());
    bencher.bench(|| proto::decode::<GetResponse>(black_box(&encoded)));
}

#[divan::bench(args = [1, 8, 64])]
fn encode_append(bencher: Bencher, entries: usize) {
    let message = append_request(entries);
    bencher
        .counter(ItemsCount::new(entries))
        .bench(|| black_box(&message).encode());
}

#[divan::bench(args = [1, 8, 64])]
fn decode_append(bencher: Bencher, entries: usize) {
    let encoded = append_request(entries).encode();
    bencher
        .counter(ItemsCount::new(entries))
        .bench(|| -> Result<AppendRequest, DecodeError> {
            AppendRequest::decode(black_box(encoded.clone()))
        });
}
