//! Tests of the schedulers.

mod balance;
mod convergence;
mod full_store;
mod hot;
mod rules;
mod sequencer;
mod utilization;
mod zones;
