//! etcd's Watch service (`docs/internals/watches.md`). The transport revalidates the credential,
//! applies the quotas and ends the streams at shutdown.

mod multiplexer;

use futures::stream::{self, BoxStream, StreamExt};
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_grpc::etcdserverpb::{WatchRequest, WatchResponse, watch_server};
use holdfast_grpc::mvccpb::event::EventType;
use holdfast_grpc::mvccpb::{Event, KeyValue};
use tonic::{Request, Response, Status, Streaming};

use self::multiplexer::Multiplexer;
use super::call::Call;
use super::{Services, kv};

#[tonic::async_trait]
impl watch_server::Watch for Services {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let call = Call::of(&request)?;
        let multiplexer = Box::new(Multiplexer::new(call, request.into_inner().boxed()));
        let responses = stream::try_unfold(multiplexer, |mut multiplexer| async move {
            Ok(Some((multiplexer.next().await?, multiplexer)))
        });
        Ok(Response::new(responses.boxed()))
    }
}

fn to_event(change: Change) -> Event {
    let Change { key, previous, .. } = change;
    let prev_kv = previous.map(|record| kv::key_value(key.clone(), record));
    let (kind, kv) = match change.kind {
        ChangeKind::Put(record) => (EventType::Put, kv::key_value(key, record)),
        ChangeKind::Deleted | ChangeKind::Expired => {
            let tombstone = KeyValue {
                key: key.into_bytes(),
                mod_revision: change.revision.0.cast_signed(),
                ..KeyValue::default()
            };
            (EventType::Delete, tombstone)
        }
    };
    Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv,
    }
}
