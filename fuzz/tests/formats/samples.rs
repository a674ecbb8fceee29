//! Checks that the hand-written encodings, and the hashes that are stored or compared, do not
//! change between releases.
//!
//! A *sample* is the bytes of one fixed value. This build must reproduce every sample in
//! `tests/fixtures/VERSION/samples.txt`, for each cluster version that it supports. The rows that
//! applying a log entry writes are covered by `replay.rs` instead.
//!
//! Samples can be added, but a released one must keep its name and its bytes. A new version of an
//! encoding therefore gets a new sample.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use holdfast_backup::format as backup;
use holdfast_common::proto::kv::{Condition, Mutation};
use holdfast_common::proto::{self, rollback};
use holdfast_common::rpc::frame::{Decoder, Frame, FrameHeader, FrameKind};
use holdfast_common::rpc::{ErrorCode, MAX_BODY_BYTES, PeerInfo};
use holdfast_common::security::acl;
use holdfast_common::security::login::LOGIN_PREFIX;
use holdfast_common::types::ids::{ClusterId, LeaseId, RangeId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::{
    ClusterVersion, SupportedVersions, VersionCell, VersionState,
};
use holdfast_fuzz::seeds;
use holdfast_router::testing::{cursor, encode_cursor};
use holdfast_store::fsm::command::Write;
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::fsm::snapshot::{self, SnapshotHeader};
use holdfast_store::server::testing;
use holdfast_store::storage::engine::WriteBatch;
use holdfast_store::storage::history::{self, UndoKind};
use holdfast_store::storage::keys;
use holdfast_store::storage::record::{Header, StoredRecord};
use xxhash_rust::xxh3::xxh3_64;

use crate::{fail, read_lines, supported};

const FILE: &str = "samples.txt";

#[derive(Default)]
struct Samples(BTreeMap<String, Vec<u8>>);

impl Samples {
    fn add(&mut self, name: &str, bytes: impl AsRef<[u8]>) {
        let previous = self.0.insert(name.to_owned(), bytes.as_ref().to_vec());
        assert!(previous.is_none(), "two samples are called {name}");
    }
}

#[test]
fn samples_are_frozen() {
    let mut samples = Samples::default();

    // Reuse the fuzz targets' initial inputs (seeds) that hold Raft log records, commands, engine
    // keys and rows. The fuzz targets check that these decode.
    for seed in seeds::all() {
        if ["log", "store"].contains(&seed.target) || seed.name == "seed-append" {
            samples.add(&format!("{}/{}", seed.target, seed.name), seed.input);
        }
    }
    transport(&mut samples);
    storage(&mut samples);
    tokens_and_hashes(&mut samples);

    let today = Vec::from_iter(samples.0.iter().map(|(name, bytes)| {
        let hex = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        format!("{name} {hex}")
    }));
    for version in supported() {
        let frozen = read_lines(version, FILE, &today);
        if let Some(line) = frozen.iter().find(|line| !today.contains(line)) {
            fail(
                version,
                FILE,
                &format!("this build does not encode\n{line}"),
            );
        }
    }
}

fn transport(samples: &mut Samples) {
    for kind in (0..=u8::MAX).filter_map(FrameKind::from_repr) {
        let frame = Frame {
            header: FrameHeader {
                method: 0x0102,
                deadline_ms: 5_000,
                ..FrameHeader::new(kind, 7, ClusterId(8))
            },
            body: Bytes::from_static(b"body"),
        };
        let mut encoded = BytesMut::new();
        frame.encode_into(&mut encoded);
        samples.add(&format!("frame/{kind:?}"), &encoded);
        let decoded = Decoder::new(MAX_BODY_BYTES).decode(&mut encoded);
        assert_eq!(decoded, Ok(Some(frame)));
    }

    for code in (0..256).filter_map(ErrorCode::from_repr) {
        let encoded = code.encode("why");
        assert_eq!(ErrorCode::decode(&encoded), (code, "why".into()));
        samples.add(&format!("error/{code:?}"), encoded);
    }

    let (oldest, newest) = (ClusterVersion(0, 3), ClusterVersion(0, 4));
    for role in (0..=u8::MAX).filter_map(Role::from_repr) {
        let versions = VersionCell::new(SupportedVersions { oldest, newest });
        if role != Role::Router {
            let (active, required) = (oldest, newest);
            versions.raise(VersionState { active, required });
        }
        let mut peer = PeerInfo::new(role, 3, "name").with_versions(versions);
        peer.lease_ms = 900;
        let encoded = peer.encode();
        assert_eq!(PeerInfo::decode(&encoded, ClusterId::NONE, None), Ok(peer));
        samples.add(&format!("handshake/{role:?}"), encoded);
    }

    let formats = [
        proto::WIRE,
        proto::LOG,
        proto::ROW,
        proto::TOKEN,
        proto::HASH,
    ];
    samples.add("version-bytes", formats.map(|format| format.0));
}

fn storage(samples: &mut Samples) {
    let key = Key::new("b\0c").expect("a valid key");
    samples.add("key/record", keys::record(key.as_bytes()));
    samples.add("key/value", keys::value_row(key.as_bytes(), Revision(9)));
    samples.add("key/lease", keys::lease(LeaseId(7)));
    samples.add(
        "key/local",
        [keys::GC_REVISION, &[keys::INGESTION]].concat(),
    );

    let header = Header {
        revision: Revision(9),
        create_revision: Revision(5),
        version: 2,
        expires_ms: 60_000,
        lease: LeaseId(7),
    };
    // A small value is stored inside its record, and a large one in a separate row.
    for (name, len) in [("inline", 5), ("separate", 1_024)] {
        let record = StoredRecord::new(header, &vec![b'v'; len], header.revision);
        let decoded = StoredRecord::decode(record.disk_form()).expect("a valid record");
        assert_eq!((decoded.header, decoded.value_len()), (header, len));
        samples.add(&format!("record/{name}"), record.disk_form());

        let mut rows = WriteBatch::default();
        history::record_change(
            &mut rows,
            &key,
            Revision(10),
            1,
            UndoKind::Delete,
            Some(&record),
        );
        let undo = &rows.rows()[0];
        samples.add(&format!("history/{name}/key"), &undo.key[..]);
        samples.add(
            &format!("history/{name}/row"),
            undo.value.clone().unwrap_or_default(),
        );
    }

    // A seed starts with a byte that selects its decoder.
    let row = Bytes::copy_from_slice(&samples.0["store/seed-range-row"][1..]);
    let snapshot_header = SnapshotHeader {
        range: RangeId(5),
        gc_revision: Revision(4),
        row: RangeRow::decode(row).expect("a valid row"),
    };
    let record = StoredRecord::new(header, b"value", header.revision).into_bytes();
    let rows = [Ok((keys::record(b"b"), record))];
    let parts = snapshot::encode(&snapshot_header, rows.into_iter());
    let contents = Vec::from_iter(parts.map(|part| part.expect("a part"))).concat();
    let file = tempfile::NamedTempFile::new().expect("create a file");
    std::fs::write(&file, &contents).expect("write the file");
    let (decoded, totals) = snapshot::verify(file.path()).expect("a valid snapshot");
    assert_eq!((decoded, totals.rows), (snapshot_header, 1));
    samples.add("range-snapshot", contents);

    // A store's `IDENTITY` file must pass its checksum, and be rewritten to the same bytes.
    let checksum = xxh3_64(br#"11 "s1" 123 Some(8) Some(1) 0.3 0.3"#);
    let identity = format!(
        r#"{{"format":11,"version":{{"active":[0,3],"required":[0,3]}},"name":"s1",
        "directory":123,"cluster":8,"store":1,"inode":77,"checksum":{checksum}}}"#
    );
    let rewritten = testing::identity(identity.as_bytes());
    samples.add("identity", rewritten.expect("a valid IDENTITY file"));

    // The body is too short for LZ4 to compress, so it does not depend on the library's version.
    let file = backup::encode(&7_u64).expect("a small file");
    assert_eq!(backup::decode::<u64>("file", &file).ok(), Some(7));
    samples.add("backup-file", file);
}

fn tokens_and_hashes(samples: &mut Samples) {
    let text = encode_cursor(Span::prefix("a"), true);
    let decoded = cursor(text.as_bytes());
    assert_eq!(decoded, Some((Span::prefix("a"), true, text.clone())));
    samples.add("scan-cursor", text);
    samples.add("login-prefix", LOGIN_PREFIX);

    let write = Write {
        condition: Condition::Exists,
        mutation: Mutation::Delete,
        ..Write::expire(Key::new("b").expect("a valid key"))
    };
    samples.add("hash/fingerprint", write.fingerprint().to_be_bytes());
    let labels = [("zone".to_owned(), "a".to_owned())].into();
    let registration = rollback::registration_hash("host:1", "host:2", &labels);
    samples.add("hash/registration", registration.to_be_bytes());
    samples.add("hash/token", acl::hash_token("hf_token"));
}
