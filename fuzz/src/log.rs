//! Fuzzes the on-disk records of the Raft log.
//!
//! The first byte of an input selects the kind of record: an entry, the vote, the last purged log
//! ID, or the first log ID of each term (`LEADERS`). A record that decodes must have the same value
//! after it is encoded and decoded again.

use bytes::Bytes;
use holdfast_raft::log::records;

use crate::input::Input;

pub(crate) const ENTRY: u8 = 0;
pub(crate) const VOTE: u8 = 1;
pub(crate) const PURGED: u8 = 2;
pub(crate) const LEADERS: u8 = 3;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    match input.byte() % 4 {
        ENTRY => entry(input.number(), input.rest()),
        VOTE => {
            if let Ok(vote) = records::decode_vote(input.rest()) {
                assert_eq!(records::decode_vote(&records::encode_vote(&vote)), Ok(vote));
            }
        }
        PURGED => {
            if let Ok(purged) = records::decode_purged(input.rest()) {
                assert_eq!(
                    records::decode_purged(&records::encode_purged(purged)),
                    Ok(purged)
                );
            }
        }
        _ => {
            if let Ok(leaders) = records::decode_term_index(input.rest()) {
                assert_eq!(
                    records::decode_term_index(&records::encode_term_index(&leaders)),
                    Ok(leaders)
                );
            }
        }
    }
}

fn entry(index: u64, row: &[u8]) {
    let row = Bytes::copy_from_slice(row);
    let Ok(entry) = records::decode_entry(index, &row) else {
        return;
    };
    let mut encoded = Vec::new();
    records::encode_entry(&entry, &mut encoded);
    let decoded = records::decode_entry(index, &encoded.into()).expect("encoded value decodes");
    assert_eq!(decoded, entry);
}
