//! Gzip compression of listings for clients that accept it. Listings are text and compress well.
//! Single values can be anything and are not compressed.

use std::io::Write;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http::header::ACCEPT_ENCODING;

/// Chunks of at least this many bytes are compressed on a blocking thread.
const OFFLOAD_MIN_BYTES: usize = 32 * 1024;

/// Compressor for one body. It flushes after each chunk, so that clients can decode a stream
/// incrementally.
pub(crate) struct GzipStream(GzEncoder<Vec<u8>>);

impl GzipStream {
    /// Creates a compressor at the fastest level that adapts its codes to the data.
    pub(crate) fn new() -> Self {
        Self(GzEncoder::new(Vec::new(), Compression::new(2)))
    }

    /// Compresses and flushes one chunk. The last chunk finishes the gzip stream.
    fn compress_chunk(mut self, bytes: &[u8], is_last: bool) -> (Option<Self>, Bytes) {
        // Writing to memory cannot fail.
        let _ = self.0.write_all(bytes);
        if is_last {
            return (None, self.0.finish().unwrap_or_default().into());
        }
        let _ = self.0.flush();
        let compressed = std::mem::take(self.0.get_mut());
        (Some(self), compressed.into())
    }
}

/// Compresses a chunk if `gzip` is set. Returns the compressor for the next chunk and the output.
pub(crate) async fn compress(
    gzip: Option<GzipStream>,
    bytes: Bytes,
    is_last: bool,
) -> (Option<GzipStream>, Bytes) {
    let Some(gzip) = gzip else {
        return (None, bytes);
    };
    if bytes.len() < OFFLOAD_MIN_BYTES {
        return gzip.compress_chunk(&bytes, is_last);
    }
    let task = holdfast_common::env::blocking::run(move || gzip.compress_chunk(&bytes, is_last));
    // Compression does not panic. If it did, the client would detect the truncated gzip stream.
    task.await.unwrap_or_default()
}

/// Returns true if `Accept-Encoding` lists gzip explicitly with a non-zero weight.
pub(crate) fn is_accepted(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(ACCEPT_ENCODING).into_iter();
    accepted
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            let is_gzip = parts.next().is_some_and(|name| {
                name.eq_ignore_ascii_case("gzip") || name.eq_ignore_ascii_case("x-gzip")
            });
            is_gzip && !parts.any(is_zero_weight)
        })
}

/// Returns true if `parameter` is `q=0`.
fn is_zero_weight(parameter: &str) -> bool {
    let weight = parameter
        .strip_prefix("q=")
        .or_else(|| parameter.strip_prefix("Q="));
    weight.is_some_and(|weight| weight.parse() == Ok(0.0_f32))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use http::header::HeaderValue;

    use super::*;

    #[test]
    fn gzip_is_used_only_when_accepted() {
        for (header, expected) in [
            ("gzip", true),
            ("br, GZIP;q=0.5", true),
            ("gzip;q=0", false),
            ("gzip; q=0.000", false),
            ("gzip;q=1.0", true),
            ("identity", false),
            ("*", false),
        ] {
            let headers =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(header))]);
            assert_eq!(is_accepted(&headers), expected, "{header}");
        }
        assert!(!is_accepted(&HeaderMap::new()));
    }

    #[tokio::test]
    async fn each_chunk_is_decodable_on_arrival() {
        let chunks = [
            Bytes::from("one\n"),
            Bytes::from(vec![b'2'; 100_000]),
            Bytes::from("last\n"),
        ];
        let mut gzip = Some(GzipStream::new());
        let mut compressed = Vec::new();
        let mut plain = Vec::new();
        for (index, chunk) in chunks.iter().enumerate() {
            let (next, bytes) = compress(gzip, chunk.clone(), index == 2).await;
            gzip = next;
            compressed.extend_from_slice(&bytes);
            plain.extend_from_slice(chunk);
            let mut decompressed = vec![0; plain.len()];
            GzDecoder::new(&compressed[..])
                .read_exact(&mut decompressed)
                .expect("all chunks so far decode");
            assert_eq!(decompressed, plain);
        }
        assert!(gzip.is_none() && compressed.len() < 1_000);
        let mut all = Vec::new();
        GzDecoder::new(&compressed[..])
            .read_to_end(&mut all)
            .expect("complete gzip body");
    }
}
