//! Tests of the schedulers.

mod balance;
mod convergence;
mod full_store;
mod hot;
mod leader_zone;
mod manual;
mod rules;
mod sequencer;
mod utilization;
mod zones;
