//! File operations that the databases and the snapshot transfers share.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use xxhash_rust::xxh3::Xxh3;

/// The directories of a keyspace's SSTs and blob files. The name of each file is its ID.
pub(crate) const SST_DIR: &str = "tables";
pub(crate) const BLOB_DIR: &str = "blobs";

/// Hashes a whole file in constant memory. Blocks.
pub fn hash_file(path: &Path) -> io::Result<Xxh3> {
    let mut file = File::open(path)?;
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok(hasher),
            Ok(len) => hasher.update(&buffer[..len]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Removes a file. A file that does not exist is not an error.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
