//! Rust client for Holdfast.
//!
//! ```no_run
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! use holdfast_client::{Client, Condition};
//!
//! let client = Client::new("http://127.0.0.1:7400")?;
//! let response = client.put("greeting", "hello").await?;
//! let record = client.get("greeting").await?.expect("key exists");
//! assert_eq!((&record.value[..], record.revision), (&b"hello"[..], response.revision));
//!
//! // Compare-and-set: fails if another client has changed the key.
//! let result = client
//!     .write("greeting", "hello again")
//!     .only_if(Condition::Revision(record.revision))
//!     .send()
//!     .await;
//! if let Err(error) = result {
//!     assert!(error.is_precondition_failed());
//!     println!("current revision: {:?}", error.current_revision());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Router failover and batches
//! ```no_run
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! use holdfast_client::{Client, ClientOptions, Condition, Operation};
//!
//! // If one router fails, the client switches to the other.
//! let routers = ["http://10.0.0.1:7400", "http://10.0.0.2:7400"];
//! let client = Client::with_routers(routers, ClientOptions::default())?;
//! let lock = Operation::put("lock", "mine").ttl(60).only_if(Condition::Absent);
//! let results = client.batch(&[lock, Operation::get("greeting")]).await?;
//! println!("{results:?}");
//! # Ok(())
//! # }
//! ```
//!
//! # Read-modify-write transactions
//! ```no_run
//! # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
//! use holdfast_client::Error;
//!
//! let moved = client
//!     .transact(async |txn| {
//!         let Some(value) = txn.get("draft/7").await? else {
//!             return Ok(false);
//!         };
//!         txn.put("published/7", value);
//!         txn.delete("draft/7");
//!         Ok::<_, Error>(true)
//!     })
//!     .await?;
//! println!("{moved}");
//! # Ok(())
//! # }
//! ```
//! [`Client::transact`] reruns the closure if it conflicts with another client.
//!
//! # Watching keys
//! ```no_run
//! # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
//! use futures::TryStreamExt;
//! use holdfast_client::Scan;
//!
//! let mut watch = client.watch(Scan::prefix("user/")).await?;
//! while let Some(response) = watch.try_next().await? {
//!     for change in response.changes {
//!         println!("{:?} at revision {}: {:?}", change.key, change.revision, change.kind);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//! [`Client::watch`] describes the guarantees and shows how to keep a cache up to date.
//!
//! # Leases
//! ```no_run
//! # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
//! let lease = client.grant_lease(10).await?;
//! client.write("workers/7", "10.0.0.7").lease(lease.id).send().await?;
//! client.keep_alive(lease.id).await?;
//! client.revoke_lease(lease.id).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # TLS and authentication
//! ```no_run
//! # fn example(token: &str) -> Result<(), Box<dyn std::error::Error>> {
//! use holdfast_client::{Client, ClientOptions, TlsOptions, Token};
//!
//! let options = ClientOptions {
//!     tls: Some(TlsOptions::from_ca_file("pki/ca.pem")?),
//!     token: Some(Token::new(token)?),
//!     ..ClientOptions::default()
//! };
//! let client = Client::with_options("https://kv.example.com:7400", options)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Administration
//! The [`admin`] module has a client for the admin API: stores, ranges, rules, settings and tokens.
//!
//! # Retries
//! If the connection could not be established, or the router reports a transient error and did not
//! apply the request, the client retries with backoff until [`ClientOptions::timeout`]. It also
//! retries a *write* whose response was lost or whose outcome the router reports as unknown (504).
//! This is safe because each write carries an `Idempotency-Key` and is applied at most once.
//!
//! If the outcome is still unknown at the timeout, or a retry is rejected, the error is
//! [`Error::OutcomeUnknown`]. Every other error means that nothing was applied. Redirects are not
//! followed.
#![forbid(unsafe_code)]

pub mod admin;
mod client;
mod delete_range;
mod du;
mod error;
mod export;
mod history;
mod idempotency;
mod ingest;
mod lease;
#[cfg(test)]
mod mock_router;
mod operations;
mod read;
mod routers;
mod scan;
mod security;
mod transact;
mod transport;
mod verifier;
mod watch;
mod write;

pub use self::client::{Client, ClientOptions, Record};
pub use self::du::{PrefixUsage, Usage};
pub use self::error::{Error, Problem};
pub use self::export::{Export, ExportItem};
pub use self::history::{Change, ChangeKind, Continuity, ReadAt, Revisions, Status};
pub use self::ingest::IngestLease;
pub use self::lease::Lease;
pub use self::operations::{Condition, Operation, OperationResult, Txn, TxnResponse};
pub use self::scan::{Count, Scan, ScanItem};
pub use self::security::{TlsOptions, Token};
pub use self::transact::Transaction;
pub use self::watch::{Watch, WatchResponse, WatchStream};
pub use self::write::{PutBuilder, PutResponse};
