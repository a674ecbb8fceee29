//! Space usage by key prefix, like Unix `du`. Keys are treated as paths, so the *children* of
//! `app/` may be the prefix `app/users/` and the key `app/config`.

use bytes::Bytes;
use serde_json::Value;

use crate::client::Client;
use crate::error::Error;
use crate::transport::encoding::{self, url_encode};

/// An amount of live data, before replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The number of keys.
    pub keys: u64,
    /// The length of the keys and their values.
    pub bytes: u64,
    /// True unless every key was counted.
    pub estimated: bool,
}

/// The result of [`Client::du`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The largest children by their full names, largest first.
    pub children: Vec<(Bytes, Usage)>,
    /// All other keys under the prefix.
    pub other: Usage,
    /// All keys under the prefix.
    pub total: Usage,
}

impl Client {
    /// Returns up to `limit` (1 to 1,000) children of `prefix`. A child is a longer prefix that
    /// ends at the next `/`, or a key without one. The usage of large children is estimated.
    ///
    /// # Errors
    /// See [`Error`]. The client must have the right to read all keys under `prefix`.
    pub async fn du(&self, prefix: impl AsRef<[u8]>, limit: u64) -> Result<PrefixUsage, Error> {
        self.du_with_separator(prefix, b'/', limit).await
    }

    /// Like [`Self::du`], for children that end at `separator`.
    ///
    /// # Errors
    /// As for [`Self::du`]. A separator other than `/` needs cluster version 0.5.
    pub async fn du_with_separator(
        &self,
        prefix: impl AsRef<[u8]>,
        separator: u8,
        limit: u64,
    ) -> Result<PrefixUsage, Error> {
        let prefix = url_encode(prefix.as_ref());
        let mut path = format!("/v1/du?prefix={prefix}&limit={limit}");
        if separator != b'/' {
            path += &format!("&separator={}", url_encode(&[separator]));
        }
        let response = self.get_json(&path).await?;
        let children = encoding::array(&response, "children")?.iter().map(|child| {
            let name = encoding::get_bytes(child, "name")?.unwrap_or_default();
            Ok((name, parse_usage(child)?))
        });
        Ok(PrefixUsage {
            children: children.collect::<Result<_, Error>>()?,
            other: parse_usage(&response["other"])?,
            total: parse_usage(&response["total"])?,
        })
    }
}

fn parse_usage(object: &Value) -> Result<Usage, Error> {
    Ok(Usage {
        keys: encoding::number(object, "keys")?,
        bytes: encoding::number(object, "bytes")?,
        estimated: object["estimated"] != false,
    })
}
