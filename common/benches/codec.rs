//! What it costs to encode and decode the messages that every write and every read travel in.

use bytes::Bytes;
use divan::counter::ItemsCount;
use divan::{Bencher, black_box};
use holdfast_common::proto::kv::{Condition, GetAnswer, Mutation, Record, Target, WriteRequest};
use holdfast_common::proto::raft::{Append, Entry, LogId, Payload, Route};
use holdfast_common::proto::{self, DecodeError};
use holdfast_common::types::ids::{RangeId, ReplicaId, SessionId};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

/// Bytes of a value, and of an entry's command.
const VALUE: &[u8] = &[b'v'; 128];

fn main() {
    divan::main();
}

fn write() -> WriteRequest {
    WriteRequest {
        target: Target {
            range: RangeId(7),
            bounds: 3,
        },
        session: SessionId(42),
        sequence: 1_000_000,
        finished_below: 999_900,
        key: Key::new("k000000000000042").expect("a short key"),
        condition: Condition::None,
        mutation: Mutation::Put {
            value: Bytes::from_static(VALUE),
            ttl_ms: 0,
        },
    }
}

fn answer() -> GetAnswer {
    GetAnswer {
        record: Some(Record {
            revision: Revision::at_millis(1),
            expires_ms: 0,
            value: Bytes::from_static(VALUE),
        }),
        staleness_ms: 0,
    }
}

fn append(entries: usize) -> Append {
    let entry = Entry {
        term: 5,
        payload: Payload::Command(Bytes::from_static(VALUE)),
    };
    Append {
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
    let message = write();
    bencher.bench(|| proto::encode(black_box(&message)));
}

#[divan::bench]
fn decode_write(bencher: Bencher) {
    let encoded = proto::encode(&write());
    bencher.bench(|| proto::decode::<WriteRequest>(black_box(&encoded)));
}

#[divan::bench]
fn encode_answer(bencher: Bencher) {
    let message = answer();
    bencher.bench(|| proto::encode(black_box(&message)));
}

#[divan::bench]
fn decode_answer(bencher: Bencher) {
    let encoded = proto::encode(&answer());
    bencher.bench(|| proto::decode::<GetAnswer>(black_box(&encoded)));
}

#[divan::bench(args = [1, 8, 64])]
fn encode_append(bencher: Bencher, entries: usize) {
    let message = append(entries);
    bencher
        .counter(ItemsCount::new(entries))
        .bench(|| black_box(&message).encode());
}

#[divan::bench(args = [1, 8, 64])]
fn decode_append(bencher: Bencher, entries: usize) {
    let encoded = append(entries).encode();
    bencher
        .counter(ItemsCount::new(entries))
        .bench(|| -> Result<Append, DecodeError> { Append::decode(black_box(encoded.clone())) });
}
