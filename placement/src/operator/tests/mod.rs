//! Tests of operator planning and execution.

mod traces;
