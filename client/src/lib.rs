//! A client of Holdfast.
//!
//! ```no_run
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! use holdfast_client::{Client, Condition};
//!
//! let client = Client::new("http://127.0.0.1:7400")?;
//! let written = client.put("greeting", "hello").await?;
//! let record = client.get("greeting").await?.expect("it was written");
//! assert_eq!((&record.value[..], record.revision), (&b"hello"[..], written.revision));
//!
//! // Compare-and-set: only if nobody was faster.
//! let outcome = client
//!     .write("greeting", "hello again")
//!     .only_if(Condition::Revision(record.revision))
//!     .send()
//!     .await;
//! if let Err(error) = outcome {
//!     assert!(error.is_precondition());
//!     println!("by now it has revision {:?}", error.present_revision());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Several routers
//! ```no_run
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! use holdfast_client::{Client, Condition, Operation, Options};
//!
//! let routers = ["http://10.0.0.1:7400", "http://10.0.0.2:7400"];
//! let client = Client::with_routers(routers, Options::default())?;
//! // One of them may end now.
//! let lock = Operation::put("lock", "mine").ttl(60).only_if(Condition::Absent);
//! let outcomes = client.batch(&[lock, Operation::get("greeting")]).await?;
//! println!("{outcomes:?}");
//! # Ok(())
//! # }
//! ```
//!
//! # Reading, deciding and writing as one
//! ```no_run
//! # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
//! use holdfast_client::Error;
//!
//! let has_moved = client
//!     .transact(async |txn| {
//!         let Some(value) = txn.get("draft/7").await? else {
//!             return Ok(false);
//!         };
//!         txn.put("published/7", value);
//!         txn.delete("draft/7");
//!         Ok::<_, Error>(true)
//!     })
//!     .await?;
//! println!("{has_moved}");
//! # Ok(())
//! # }
//! ```
//! [`Client::transact`] does all of it again where another client was faster.
//!
//! # Being told of changes
//! ```no_run
//! # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
//! use futures::TryStreamExt;
//! use holdfast_client::{News, Scan};
//!
//! let mut changes = client.watch(Scan::prefix("user/")).await?;
//! while let Some(change) = changes.try_next().await? {
//!     match change.news {
//!         News::Put { value, .. } => println!("{:?} has {} bytes now", change.key, value.len()),
//!         News::Deleted | News::Expired => println!("{:?} is gone", change.key),
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//! [`Client::watch`] says what may be relied on, and how a cache is kept up to date.
//!
//! # A cluster that asks who you are
//! ```no_run
//! # fn example(token: &str) -> Result<(), Box<dyn std::error::Error>> {
//! use holdfast_client::{Client, Options, Tls, Token};
//!
//! let options = Options {
//!     tls: Some(Tls::trusting(std::fs::read("pki/ca.pem")?)),
//!     token: Some(Token::new(token)?),
//!     ..Options::default()
//! };
//! let client = Client::with("https://kv.example.com:7400", options)?;
//! # Ok(())
//! # }
//! ```
//!
//! # What is repeated
//! A request that was not applied, as the router says or because nothing was connected, is sent again after a pause, until the
//! client's time for it is over ([`Options::timeout`]). A *write* whose answer was lost, or which the router calls unknown (504),
//! is repeated too: each carries an `Idempotency-Key`, under which it is applied once. What stays unknown when the time is
//! over, or because a repetition is refused, is [`Error::OutcomeUnknown`]; every other error means that nothing was applied.
//! Redirections are not followed.
#![forbid(unsafe_code)]

mod body_stream;
mod client;
mod delete_range;
mod encoding;
mod error;
mod export;
mod idempotency;
mod lines;
#[cfg(test)]
mod mock_router;
mod operations;
mod retry;
mod routers;
mod scan;
mod security;
mod send;
mod sse;
mod transact;
mod watch;
mod write;

pub use self::client::{Client, Options, Record};
pub use self::error::{Error, Problem};
pub use self::export::Exported;
pub use self::operations::{Condition, Operation, Outcome, Transacted, Txn};
pub use self::scan::{Item, Scan};
pub use self::security::{Tls, Token};
pub use self::transact::Attempt;
pub use self::watch::{Change, Changes, News};
pub use self::write::{Write, Written};
