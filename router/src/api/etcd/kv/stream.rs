//! `RangeStream`: the response to a Range request as several messages, whose merge is that
//! response. Only the last message has `header`, `more` and `count`.
//!
//! A stream in key order holds one page, and reads the next one when the client has taken it. Any
//! other order needs the whole result in memory, as for Range.

use std::{iter, mem};

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use holdfast_grpc::etcdserverpb::range_request::SortTarget;
use holdfast_grpc::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
};
use tonic::Status;

use super::reader::{Reader, SpanScan};
use super::request::Range;
use super::selection::Selection;
use super::{read_range, snapshot};
use crate::api::etcd::call::Call;
use crate::api::etcd::status;

/// Maximum size in bytes of a part of a response, unless it has only one row.
pub(in crate::api::etcd) const CHUNK_BYTES: usize = 256 * 1024;

/// Upper bound on the encoded size of a row beyond its key and value.
const ROW_ENCODING_BYTES: usize = 64;

/// Validates and authorizes a request, and reads its first page.
pub(in crate::api::etcd) async fn start(
    call: Call,
    request: RangeRequest,
) -> Result<BoxStream<'static, Result<RangeStreamResponse, Status>>, Status> {
    let range = Range::new(request)?;
    call.authorize_range(AccessAction::Read, &range.options.key, range.span.as_ref())?;

    // Read the first page before the stream starts, so that the metrics count its failure as the
    // status of the request, as for Range.
    let (first, rest) = match (&range.span, range.options.sort_target()) {
        (Some(span), SortTarget::Key) => {
            let (revision, header) = snapshot(&call, &range).await?;
            let mut reader = Reader::new(&call);
            let selection = Selection::new(&range.options);
            // If the revision is compacted during a read, the client normally gets `Unavailable`
            // and retries at a newer one. Here it may already have part of the snapshot, so it must
            // get the compaction error.
            reader.is_historical = true;
            let scan = reader
                .start_scan(&selection, span.clone(), revision)
                .await?;
            Pages {
                call: call.clone(),
                reader,
                selection,
                scan,
                header,
            }
            .next()
            .await?
        }
        _ => (read_range(&call, &range).await?, None),
    };

    let rest = stream::try_unfold(rest, |pages| async move {
        match pages {
            Some(pages) => pages.next().await.map(Some),
            None => Ok(None),
        }
    });

    // Count the failure of a later page separately, as a stream error.
    let rest = rest.inspect_err(move |error| {
        let service = &call.service;
        let status = status::for_metrics(error.code());
        let status = service.counted_status(status, DEFAULT_DEADLINE);
        service.metrics.record_stream_error(call.method.op, status);
    });

    let message = |part| {
        Ok(RangeStreamResponse {
            range_response: Some(part),
        })
    };
    let pages = stream::iter([Ok(first)]).chain(rest);
    Ok(pages
        .map_ok(move |page| stream::iter(split(page).map(message)))
        .try_flatten()
        .boxed())
}

/// The unread pages of a range in key order.
struct Pages {
    call: Call,
    reader: Reader,
    selection: Selection,
    scan: SpanScan,
    header: Option<ResponseHeader>,
}

impl Pages {
    /// Returns the next page, and the rest unless it is the last. Releases the memory that was
    /// reserved for the previous page.
    async fn next(mut self) -> Result<(RangeResponse, Option<Self>), Status> {
        let Self {
            call,
            reader,
            selection,
            scan,
            header,
        } = &mut self;
        call.response_memory.shrink_to(0);
        while !scan.is_finished(selection) {
            // `selection` collects the rows that pass the filters. Read until it has some.
            if selection.size().0 > 0 {
                let kvs = selection.take_rows();
                return Ok((
                    RangeResponse {
                        kvs,
                        ..RangeResponse::default()
                    },
                    Some(self),
                ));
            }

            // A page that does not fit in memory is dropped and read again.
            let before = (scan.clone(), selection.clone());
            if let Err(error) = reader.select_page(scan, selection).await {
                (*scan, *selection) = before;
                call.wait_for_memory(error, call.memory_deadline()).await?;
            }
        }

        let header = *header;
        let count = reader.finish_scan(scan, selection).await?;
        Ok((
            RangeResponse {
                header,
                ..self.selection.finish(count)
            },
            None,
        ))
    }
}

/// Divides `response` into at least one part. The last part has all fields other than the rows.
pub(in crate::api::etcd) fn split(
    mut response: RangeResponse,
) -> impl Iterator<Item = RangeResponse> {
    let mut rows = mem::take(&mut response.kvs).into_iter();
    let mut last = Some(response);
    iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rows.as_slice().iter().take_while(|row| {
            bytes += ROW_ENCODING_BYTES + row.key.len() + row.value.len();
            bytes <= CHUNK_BYTES
        });
        let len = fitting.count().max(1);
        let kvs = rows.by_ref().take(len).collect();
        let rest = match rows.len() {
            0 => last.take()?,
            _ => RangeResponse::default(),
        };
        Some(RangeResponse { kvs, ..rest })
    })
}
