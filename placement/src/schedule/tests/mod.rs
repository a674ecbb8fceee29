//! Tests of the schedulers.

mod balance;
mod convergence;
mod hot;
mod rules;
mod sequencer;
mod utilization;
mod zones;
