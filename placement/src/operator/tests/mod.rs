//! Tests.

mod traces;
