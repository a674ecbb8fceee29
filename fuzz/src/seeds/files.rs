//! Seeds (valid initial inputs) for the fuzz targets that read imported files, backups and snapshot
//! archives.

use holdfast_backup::format::{Base, Chunk, DataFile, Kind, Latest, Manifest, Metadata, Position};
use holdfast_backup::scope::Scope;
use holdfast_common::types::key::Span;

use super::Seed;
use crate::input::InputBuilder;
use crate::{backup, import};

const NDJSON: &str = r#"{"holdfast_export":"begin","revision":"7"}
{"key":"a","value":"1"}
{"holdfast_export":"end","rows":1,"crc32":"cc59dd3e"}
{"key_base64":"/w==","value":"\u00fc","lease":"7"}
{"key":"b","value_base64":"AA==","expires_ms":9}
"#;

const TSV: &str = "# holdfast export begin revision=7\na\t1\n\
    # holdfast export end rows=1 crc32=8b879a59\n\\xff\\t\t\\\\\\n\r\n";

/// The imported files. Each has a name, the index of its command line in `import::FLAGS`, and its
/// contents.
const IMPORTS: [(&str, u8, &str); 8] = [
    ("ndjson", 0, NDJSON),
    ("tsv", 0, TSV),
    ("csv", 0, "key,value\na,1\r\"b\",\"\"\n"),
    (
        "json",
        0,
        r#"[{"key":"a","value":"1"}, {"key":"b","value":"]"}]"#,
    ),
    (
        "records",
        1,
        "\u{feff}id,b\r\n\r\n7,\"x,\"\"y\"\"\r\nz\"\r\n",
    ),
    (
        "nested",
        2,
        "[\n{\"a\":{\"b\":-1e9},\n\"v\":[null,{}]}\n]\n",
    ),
    ("no-header", 3, "1;a\n\";\";b\n"),
    ("no-quoting", 4, "key\tvalue\tother\na\t\"x\t\n"),
];

pub(super) fn seeds() -> Vec<Seed> {
    let file = |name, flags, contents: &[u8]| {
        assert!(import::read(flags, contents.to_vec()).is_some(), "{name}");
        Seed::new("import", name, InputBuilder::new(flags).rest(contents))
    };
    let mut seeds = vec![
        Seed::new("backup", "location", location(3)),
        Seed::new("backup", "version-1", location(1)),
        Seed::new(
            "backup",
            "compressed",
            lz4_flex::compress_prepend_size(&[7; 99]),
        ),
        Seed::new("archive", "location", archive()),
        file("gzip", 0, &import::gzip(NDJSON.as_bytes())),
    ];
    seeds.extend(IMPORTS.map(|(name, flags, text)| file(name, flags, text.as_bytes())));
    seeds
}

/// Returns an input for [`backup::files`], which builds the files of a backup location from it. The
/// location has the format `version`, and one backup of each kind.
fn location(version: u8) -> Vec<u8> {
    let at = |revision| Position {
        revision,
        time_ms: revision << 40,
    };
    let scope = Scope::new(
        vec!["a".into()],
        vec!["ab".into()],
        vec![Span::prefix("ac")],
    );
    let latest = Latest {
        id: 1,
        cluster: "c".into(),
        created_ms: 1,
        sequence: 3,
        position: at(30),
        scope: scope.expect("a valid scope"),
    };

    // The sections are `LATEST`, `OLDEST`, the configuration, the leases and one chunk of rows. The
    // manifests follow.
    let mut input = InputBuilder::new(version)
        .section(&encode(&latest))
        .section(&encode(&1u64))
        .section(&encode(&vec![r#"{"settings":{}}"#]))
        .section(&encode(&vec![r#"{"id":"7","ttl":5}"#]))
        // A put with a lease, and a delete.
        .section(b"\x02\x01a\x05\x01\x01v\x04\x02\x00\x01\x07\x01b\x06\x00");

    let file = DataFile::new(1, &[]);
    for (sequence, kind) in (1..).zip([Kind::Full, Kind::Incremental, Kind::Differential]) {
        input = input.section(&encode(&Manifest {
            id: latest.id,
            cluster: latest.cluster.clone(),
            created_ms: latest.created_ms,
            sequence,
            kind,
            base: Base {
                sequence: 1,
                position: at(10),
            },
            start: at(10 * sequence - 10),
            end: at(10 * sequence),
            timeline: vec![at(10 * sequence - 7)],
            chunks: vec![Chunk {
                file,
                rows: 2,
                min_key: "a".into(),
                max_key: "b".into(),
            }],
            metadata: Metadata {
                config: file,
                leases: vec![file],
            },
            scope: latest.scope.clone(),
            origin: None,
            changes: Vec::new(),
        }));
    }
    input.rest(&[])
}

/// Returns the same files as a tar archive.
fn archive() -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, contents) in backup::files(&location(3)) {
        let mut header = tar::Header::new_ustar();
        header.set_size(contents.len() as u64);
        builder
            .append_data(&mut header, name, &contents[..])
            .expect("write to memory");
    }
    let archive = builder.into_inner().expect("write to memory");
    backup::read_archive(&archive).expect("a restorable snapshot");
    archive
}

fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("an encodable value")
}
