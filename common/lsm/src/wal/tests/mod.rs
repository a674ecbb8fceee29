//! Tests of the check that a WAL gets before fjall replays it.

mod corruption;
mod forged;
