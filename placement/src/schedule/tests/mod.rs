//! Tests.

mod balance;
mod convergence;
mod hot;
