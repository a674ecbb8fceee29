//! A typed client for the admin API of the placement driver.
//!
//! ```no_run
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! use holdfast_client::ClientOptions;
//! use holdfast_client::admin::AdminClient;
//! use holdfast_client::admin::operator::OperatorState;
//!
//! let admin = AdminClient::new("http://127.0.0.1:7410", &ClientOptions::default())?;
//! let split = admin.wait(admin.split_at(b"m").await?).await?;
//! assert_eq!(split.state, OperatorState::Done);
//!
//! for range in admin.ranges(false).await? {
//!     println!("range {} is led by store {:?}", range.id, range.leader_store);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The submodules have the request and response types, which the placement driver also uses.
//!
//! # Errors
//! Admin requests have no idempotency keys, so the client sends each one once, unless it was made
//! by [`AdminClient::with_retries`] or [`AdminClient::polling`]. A change may have taken effect
//! after [`OutcomeUnknown`], after [`InvalidResponse`], and after [`Rejected`] with a 5xx status.
//!
//! [`OutcomeUnknown`]: crate::Error::OutcomeUnknown
//! [`InvalidResponse`]: crate::Error::InvalidResponse
//! [`Rejected`]: crate::Error::Rejected

mod client;
mod endpoints;
mod presplit;
mod wait;

pub use holdfast_api::*;

pub use self::client::{AdminClient, NOT_ADMIN_API};
pub use self::presplit::PresplitOptions;
