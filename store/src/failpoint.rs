//! Injection of lost responses, for tests. It is compiled out without the `failpoints` feature.

use bytes::Bytes;
use holdfast_common::rpc::Reply;

/// Sends a response to a client, or drops it if the `answer-lost` failpoint fires.
pub(crate) fn send_response(reply: Reply, body: Bytes) {
    #[cfg(feature = "failpoints")]
    if holdfast_common::testing::failpoint::fires("answer-lost") {
        return drop(reply);
    }
    reply.send(body);
}
