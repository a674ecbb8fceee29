//! Fuzzes the files of a backup location ([`target`]), and the tar archive in which a snapshot
//! packs such files ([`archive_target`]). Both correct the checksums, so that mutations reach the
//! decoders.

use std::hint::black_box;

use bytes::Bytes;
use futures::executor::block_on;
use holdfast_backup::catalog::{Catalog, Target};
use holdfast_backup::format::{self, DataFile, Entry, Manifest, manifest_name};
use holdfast_backup::inspect::Report;
use holdfast_backup::storage::Storage;
use holdfast_backup::{Observer, Result};
use object_store::memory::InMemory;
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{Input, with_temp_dir};

pub(crate) fn target(data: &[u8]) {
    // Use the input as the compressed body of one file of format version 2, and then as a whole
    // location.
    let _ = format::decode::<u64>("file", &seal(2, data));
    let storage = Storage::remote(InMemory::new());
    for (name, contents) in files(data) {
        block_on(storage.put(&name, contents)).expect("write to memory");
    }
    let _ = block_on(read(storage));
}

/// Builds a location from a format version and the uncompressed bodies of `LATEST`, `OLDEST`, a
/// configuration, a list of leases, a chunk and up to three manifests.
pub(crate) fn files(data: &[u8]) -> Vec<(String, Bytes)> {
    let mut input = Input::new(data);
    let version = input.byte();
    let mut next = || seal(version, &lz4_flex::compress_prepend_size(&input.section()));
    let mut files = vec![("LATEST".to_owned(), next()), ("OLDEST".to_owned(), next())];
    let [config, leases, entries] = [next(), next(), next()].map(|contents| {
        let file = DataFile::new(1, &contents);
        files.push((file.name(), contents));
        file
    });

    // A manifest identifies its files by their hashes, which mutations would never match. So point
    // each manifest that decodes at the files above.
    for name in [1, 2, 3].map(manifest_name) {
        if let Ok(mut manifest) = format::decode::<Manifest>(&name, &next()) {
            manifest.metadata.config = config;
            manifest.metadata.leases.fill(leases);
            if let Some(chunk) = manifest.chunks.first_mut() {
                chunk.file = entries;
            }
            files.push((name, format::encode(&manifest).expect("a small manifest")));
        }
    }
    files
}

/// Returns a backup file with this body and a valid checksum.
fn seal(version: u8, compressed: &[u8]) -> Bytes {
    let mut file = [&b"HFBACKUP"[..], &[version], compressed].concat();
    file.extend(xxh3_64(&file).to_le_bytes());
    file.into()
}

pub(crate) fn archive_target(data: &[u8]) {
    let _ = read_archive(data);
}

/// Reads a tar archive as a snapshot.
pub(crate) fn read_archive(data: &[u8]) -> Result {
    let mut file = data.to_vec();
    // Correct the checksum of each tar header, and append the SHA-256 that ends a snapshot.
    for block in file.chunks_exact_mut(512) {
        let mut header = tar::Header::from_byte_slice(block).clone();
        if header.as_ustar().is_some() {
            header.set_cksum();
            block.copy_from_slice(header.as_bytes());
        }
    }
    file.extend(Sha256::digest(&file));

    with_temp_dir(|directory| {
        let path = directory.join("archive");
        std::fs::write(&path, file).expect("write the archive");
        block_on(read(Storage::open(&path.to_string_lossy(), false)?))
    })
}

/// Reads a location as `verify` and `restore` do.
async fn read(storage: Storage) -> Result {
    let catalog = Catalog::load(storage).await?;
    let report = Report::collect(&catalog, true, &Silent).await?;
    black_box((report.scope.to_string(), report.scope.spans()));
    for interval in report.intervals {
        black_box(interval.end.to_string());
    }

    // Damage must never select another revision. A restore to a revision (15 is arbitrary) either
    // fails, or gets that revision or the end of an earlier backup.
    if let Ok(point) = catalog.resolve_verified(Target::Revision(15)).await {
        assert_eq!(point.revision, 15.min(point.last.end.revision));
    }

    let point = catalog.resolve_verified(Target::Latest).await?;
    for chunk in point.manifests().flat_map(|manifest| &manifest.chunks) {
        point.storage.read_data::<Entry>(chunk.file).await?;
    }
    point.leases().await?;
    point.newest_config(&catalog).await.map(drop)
}

struct Silent;

impl Observer for Silent {
    fn note(&self, _: String) {}

    fn start_transfer(&self, _: &'static str, _: u64) -> Box<dyn FnMut(u64, u64)> {
        Box::new(|_, _| {})
    }

    fn start_presplit(&self, _: u64) -> Box<dyn FnMut(u64)> {
        Box::new(|_| {})
    }
}
