//! State and checks that the HTTP API and the etcd API share.
//!
//! * [`Service`] is the state of one worker thread, with the router's resource budgets.
//! * [`RequestContext`] follows one request from its headers to the start of its response.
//! * [`Requester`] is the request's client. It authorizes operations and reserves resources. A
//!   streamed response keeps a clone, because it outlives the context.

mod attribution;
mod context;
pub(crate) mod cors;
pub(crate) mod id;
mod lease_access;
pub(crate) mod page_size;
mod requester;
pub(crate) mod service;
pub(crate) mod stores;
mod work;

pub(crate) use self::context::{RequestBody, RequestContext};
pub(crate) use self::requester::Requester;
pub(crate) use self::service::Service;
