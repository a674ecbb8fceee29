//! Fuzzes the file formats of `holdfast kv import`: CSV, TSV, JSON and NDJSON, plain or with gzip.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Read;
use std::sync::LazyLock;

use flate2::Compression;
use flate2::read::GzEncoder;
use holdfast_cli::testing::Importer;
use holdfast_common::types::limits::MAX_KEY_BYTES;

use crate::input::Input;

/// Command lines, selected by the first byte of the input.
const FLAGS: [&str; 8] = [
    "",
    "--key-field id",
    "--key-field a.b --value-field v",
    "--format csv --no-header --key-field 2 --delimiter ;",
    "--format tsv --value-field value --no-quoting",
    "--format tsv",
    "--format json",
    "--format ndjson",
];

/// Checks that every row has a valid key, and that the result does not depend on the sizes of the
/// reads.
pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let flags = input.byte();
    let file = input.rest();
    let plain = read(flags, file.to_vec());

    // A read ends at the end of each gzip member.
    if !file.starts_with(&[0x1f, 0x8b]) {
        let (first, second) = file.split_at(file.len() / 2);
        assert_eq!(read(flags, [gzip(first), gzip(second)].concat()), plain);
    }
}

/// Returns a hash of the rows of a valid file.
pub(crate) fn read(flags: u8, file: Vec<u8>) -> Option<u64> {
    static IMPORTERS: LazyLock<[Importer; FLAGS.len()]> =
        LazyLock::new(|| FLAGS.map(Importer::new));
    let mut rows = DefaultHasher::new();
    let is_valid = IMPORTERS[usize::from(flags) % FLAGS.len()].read(file, |key, value| {
        assert!((1..=MAX_KEY_BYTES).contains(&key.len()));
        (key, value).hash(&mut rows);
    });
    is_valid.then(|| rows.finish())
}

pub(crate) fn gzip(data: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    let mut encoder = GzEncoder::new(data, Compression::fast());
    encoder
        .read_to_end(&mut compressed)
        .expect("compress in memory");
    compressed
}
