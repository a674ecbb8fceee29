//! Tests.

mod corruption;
mod forged;
