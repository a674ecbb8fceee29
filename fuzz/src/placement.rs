//! Fuzzes the placement driver's state machine: log commands, snapshots and store heartbeats.
//!
//! An *image* is a snapshot file of the placement state.

use std::fs;

use holdfast_common::proto;
use holdfast_common::proto::placement::StoreHeartbeat;
use holdfast_placement::cluster::reports::StoreReports;
use holdfast_placement::fsm::command::{Command, StateChanges};
use holdfast_placement::fsm::snapshot::StateSnapshot;
use holdfast_placement::fsm::state::ClusterState;
use holdfast_raft::types::SnapshotMeta;
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{Input, with_temp_dir};

// The first byte of the input selects one of these modes. `RAW_IMAGE` reads the rest as a file.
// That almost never has a valid checksum, so `IMAGE` adds a valid header to reach the decoder.
pub(crate) const COMMANDS: u8 = 0;
pub(crate) const RAW_IMAGE: u8 = 1;
pub(crate) const IMAGE: u8 = 2;
pub(crate) const HEARTBEATS: u8 = 3;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    match input.byte() % 4 {
        COMMANDS => commands(ClusterState::default(), input),
        RAW_IMAGE => drop(image(input.rest())),
        IMAGE => checksummed_image(input),
        _ => heartbeats(input),
    }
}

/// Applies every command that decodes. No log content may crash a member.
fn commands(mut state: ClusterState, mut input: Input<'_>) {
    while !input.is_empty() {
        let Ok(command) = proto::LOG.decode::<Command>(&input.section()) else {
            continue;
        };
        let encoded = proto::LOG.encode(&command);
        assert_eq!(proto::LOG.decode::<Command>(&encoded), Ok(command.clone()));
        state.apply(&command, &mut StateChanges::default());
    }
    let image = StateSnapshot::new(&SnapshotMeta::default(), state);
    assert_eq!(self::image(&image.encode()), Some(image));
}

/// Reads `file` as a snapshot. Returns `None` if it is rejected.
fn image(file: &[u8]) -> Option<StateSnapshot> {
    with_temp_dir(|dir| {
        let path = dir.join("image");
        fs::write(&path, file).expect("temp file I/O");
        StateSnapshot::read(&path).ok()
    })
}

/// Builds a snapshot with a valid checksum and applies the rest of the input as its log.
fn checksummed_image(mut input: Input<'_>) {
    let format = input.byte();
    let body = input.section();
    let mut file = b"HFPLACE".to_vec();
    file.push(format);
    file.extend((body.len() as u64).to_le_bytes());
    file.extend(xxh3_64(&body).to_le_bytes());
    file.extend(&body);
    if let Some(image) = image(&file) {
        drop(image.meta());
        commands(image.state, input);
    }
}

/// Feeds store heartbeats to the placement leader's report tracking.
fn heartbeats(mut input: Input<'_>) {
    let mut reports = StoreReports::default();
    let mut now = 0;
    while !input.is_empty() {
        now += u64::from(input.byte());
        if let Ok(heartbeat) = proto::decode::<StoreHeartbeat>(&input.section()) {
            reports.apply_heartbeat(&heartbeat, now);
            for report in &heartbeat.replicas {
                reports.load(report.descriptor.id);
            }
        }
    }
}
