//! Admin commands, which use the placement driver's HTTP API.

mod check;
mod compact;
pub(crate) mod config;
pub(crate) mod debug;
mod decommission;
mod heat;
#[cfg(test)]
mod mock;
mod names;
pub(crate) mod operator;
pub(crate) mod placement;
mod presplit;
mod print;
pub(crate) mod range;
mod recover;
pub(crate) mod role;
pub(crate) mod router;
pub(crate) mod rule;
pub(crate) mod server;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod token;
pub(crate) mod upgrade;
pub(crate) mod user;
mod verify;
mod wait;
