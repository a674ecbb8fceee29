//! Access to the files of a backup location, in a directory, an S3 bucket or a snapshot.
//!
//! A *location* holds the backups of one cluster. Each backup has a *manifest*, which lists its
//! *data files*. Manifests have *sequence numbers* from 1, and the name of a data file starts with
//! such a number too (see `format`). A *snapshot* is a whole location in one tar file.

pub(crate) mod archive;
mod lock;
mod s3;

use std::collections::HashSet;
use std::fs::{DirBuilder, File};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error as StoreError, ObjectStore, ObjectStoreExt, PutMode};
use reqwest::Url;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::archive::Archive;
use crate::error::{Error, Result};
use crate::format::{self, DATA, DataFile, MANIFESTS, MAX_FILE_BYTES, Manifest, damaged};

/// Number of data files that a command reads at once.
pub(crate) const CONCURRENT_READS: usize = 4;

const CONCURRENT_DELETES: usize = 16;

/// A backup location. Writes are atomic and durable.
#[derive(Clone)]
pub struct Storage {
    backend: Backend,
    /// The path of a location that is a local directory. The writer locks it.
    directory: Option<PathBuf>,
}

#[derive(Clone)]
enum Backend {
    Store(Arc<dyn ObjectStore>),
    Snapshot(Arc<Archive>),
}

impl Storage {
    /// Opens `s3://BUCKET/PREFIX`, `file:///PATH` or a plain path. If `create` is set, missing
    /// directories are created, with access only for their owner. Otherwise the path can also name
    /// a snapshot, which is read-only. Opening one reads all of it, and fails if it is damaged.
    pub fn open(location: &str, create: bool) -> Result<Self> {
        // A file name with a time, such as `etcd-10:00.db`, also parses as a URL.
        if PathBuf::from(location).is_file() {
            return Self::open_path(location.into(), create);
        }

        // The message omits the URL, which may contain a secret.
        let message = "invalid backup URL: expected file:///PATH or s3://BUCKET/PREFIX";
        let invalid = || Error::InvalidInput(message.into());
        let url = match Url::parse(location) {
            Ok(url) => url,
            Err(_) if location.contains("://") => return Err(invalid()),
            Err(_) => return Self::open_path(location.into(), create),
        };

        // Reject a query, a fragment, credentials (`@`) and a port (`:`).
        if url.query().or(url.fragment()).is_some() || url.authority().contains(['@', ':']) {
            return Err(invalid());
        }

        match (url.scheme(), url.host_str()) {
            ("file", _) => Self::open_path(url.to_file_path().map_err(|()| invalid())?, create),
            ("s3", Some(bucket)) if bucket.bytes().all(is_bucket_character) => {
                let prefix = Path::from_url_path(url.path()).map_err(|_| invalid())?;
                let bucket =
                    s3::open(bucket).map_err(|error| Error::InvalidInput(error.to_string()))?;
                Ok(Self::remote(PrefixStore::new(bucket, prefix)))
            }
            _ => Err(invalid()),
        }
    }

    /// Uses any object store as a location. It must support [`PutMode::Create`].
    pub fn remote(store: impl ObjectStore) -> Self {
        Self {
            backend: Backend::Store(Arc::new(store)),
            directory: None,
        }
    }

    fn open_path(path: PathBuf, create: bool) -> Result<Self> {
        let unusable = |error| Error::InvalidInput(format!("{}: {error}", path.display()));
        let is_new = !path.try_exists().map_err(unusable)?;
        if is_new && !create {
            return Err(Error::NoBackup);
        }
        if path.is_file() && !create {
            let backend = Backend::Snapshot(Arc::new(Archive::open(&path)?));
            return Ok(Self {
                backend,
                directory: None,
            });
        }

        if create {
            // Restrict the subdirectories, because an existing directory, such as a mount point, is
            // often world-readable.
            for name in [DATA, MANIFESTS] {
                DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(path.join(name))
                    .map_err(unusable)?;
            }
        }

        // Sync the parent, or a power loss could drop the new directory with all its files.
        if is_new {
            File::open(path.join(".."))?.sync_all()?;
        }

        let store = LocalFileSystem::new_with_prefix(&path)?.with_fsync(true);
        Ok(Self {
            backend: Backend::Store(Arc::new(store)),
            directory: Some(path),
        })
    }

    fn store(&self) -> Result<&dyn ObjectStore> {
        match &self.backend {
            Backend::Store(store) => Ok(&**store),
            Backend::Snapshot(_) => Err(Error::InvalidInput("a snapshot is read-only".into())),
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        if let Backend::Snapshot(archive) = &self.backend {
            return archive.get(name);
        }
        match self.store()?.get(&name.into()).await {
            Ok(file) if file.meta.size > MAX_FILE_BYTES as u64 => Err(damaged(name, "too large")),
            Ok(file) => Ok(Some(file.bytes().await?)),
            Err(StoreError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads and decodes a file, if it exists.
    pub async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        self.get(name)
            .await?
            .map(|file| format::decode(name, &file))
            .transpose()
    }

    /// Returns the encoded contents of a data file. Fails unless their size and checksum match the
    /// manifest.
    pub async fn read_checked(&self, file: DataFile) -> Result<Bytes> {
        let reason = match self.get(&file.name()).await? {
            Some(contents) if file.matches(&contents) => return Ok(contents),
            Some(contents) if contents.len() < file.bytes as usize => "truncated",
            Some(_) => "corrupt: checksum mismatch",
            None => "missing",
        };
        Err(damaged(&file.name(), reason))
    }

    /// Reads, checks and decodes a data file.
    pub async fn read_data<T: DeserializeOwned>(&self, file: DataFile) -> Result<Vec<T>> {
        format::decode(&file.name(), &self.read_checked(file).await?)
    }

    /// Reads data files, and fails at the first one that is missing or damaged.
    pub async fn check(&self, files: impl Iterator<Item = DataFile>) -> Result {
        let check = |file| async move { self.read_checked(file).await.map(drop) };
        stream::iter(files)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_READS, check)
            .await
    }

    /// Creates or replaces a file.
    pub async fn write(&self, name: &str, value: &impl Serialize) -> Result {
        self.put(name, format::encode(value)?).await
    }

    /// Creates or replaces a file that is already encoded.
    pub async fn put(&self, name: &str, contents: Bytes) -> Result {
        self.store()?.put(&name.into(), contents.into()).await?;
        Ok(())
    }

    /// Writes an encoded data file that is named after `sequence`.
    pub(crate) async fn put_data(&self, sequence: u64, contents: Bytes) -> Result<DataFile> {
        let file = DataFile::new(sequence, &contents);
        self.put(&file.name(), contents).await?;
        Ok(file)
    }

    /// Creates a file. Fails if another writer has created it.
    pub async fn write_new(&self, name: &str, value: &impl Serialize) -> Result {
        let path = name.into();
        let contents = format::encode(value)?;
        match self
            .store()?
            .put_opts(&path, contents.clone().into(), PutMode::Create.into())
            .await
        {
            Ok(_) => Ok(()),
            // An attempt whose response was lost may have created the file.
            Err(StoreError::AlreadyExists { .. }) => match self.get(name).await? {
                Some(existing) if existing == contents => Ok(()),
                _ => Err(lock::other_writer()),
            },
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes a file, which need not exist.
    pub async fn delete(&self, name: &str) -> Result {
        match self.store()?.delete(&name.into()).await {
            Ok(()) | Err(StoreError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the files of a list of names and sizes.
    pub(crate) async fn delete_all(&self, files: &[(String, u64)]) -> Result {
        stream::iter(files)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_DELETES, |(name, _)| self.delete(name))
            .await
    }

    /// Returns the name and size of each data file that is named after one of the `sequences`, but
    /// belongs to none of the `kept` manifests.
    pub(crate) async fn unused_data(
        &self,
        sequences: Range<u64>,
        kept: &[Manifest],
    ) -> Result<Vec<(String, u64)>> {
        let used = kept.iter().flat_map(Manifest::own_files);
        let used: HashSet<String> = used.map(DataFile::name).collect();
        let select = |sequence, name: &str, size| {
            (sequences.contains(&sequence) && !used.contains(name)).then(|| (name.to_owned(), size))
        };
        self.list(DATA, select).await
    }

    /// Lists the manifests or the data files in no particular order. `select` receives the sequence
    /// number, name and size of each.
    pub async fn list<T>(
        &self,
        directory: &str,
        select: impl Fn(u64, &str, u64) -> Option<T>,
    ) -> Result<Vec<T>> {
        let select = |name: &str, size| select(format::sequence_of(name)?, name, size);
        if let Backend::Snapshot(archive) = &self.backend {
            let files = archive
                .list()
                .filter(|(name, _)| name.starts_with(directory));
            return Ok(files
                .filter_map(|(name, size)| select(name, size))
                .collect());
        }
        let files = self.store()?.list(Some(&directory.into()));
        let files =
            files.try_filter_map(|file| future::ok(select(file.location.as_ref(), file.size)));
        Ok(files.try_collect().await?)
    }
}

fn is_bucket_character(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b".-_".contains(&byte)
}
