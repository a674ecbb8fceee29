//! Leader lease: decides if a replica may serve a linearizable read locally (Raft thesis, section
//! 6.4.1). Performs no I/O.
//!
//! A leader holds a lease while no other replica can have been elected. openraft's
//! `last_quorum_acked` is the time at which the leader *sent* the latest round that a quorum
//! acknowledged. Each of those followers rejects votes for `leader_lease` (the maximum election
//! timeout) from the time it *received* that round, which is later. So no quorum can elect another
//! leader before `last_quorum_acked + leader_lease`, provided that monotonic clocks run at the same
//! rate. A margin allows for clock drift.
//!
//! Six cases break this argument, and each is handled:
//!
//! - **Leadership transfer.** Voters ignore the lease in a transfer, and openraft keeps reporting
//!   `last_quorum_acked`. The replica revokes its lease before it starts a transfer.
//! - **A leader outside its configuration.** A leader removed by a membership change keeps leading
//!   briefly, and openraft then transfers leadership without notice. Only voters hold leases.
//! - **A leader with no applied entry of its term.** It may not have applied writes that an earlier
//!   leader acknowledged.
//! - **A suspend.** It stops the monotonic clock, so rounds from before it do not count.
//! - **A voter restart.** A restarted voter has forgotten what it acknowledged. The host keeps it
//!   from voting until any such lease has expired ([`LeaseConfig::vote_embargo`]). The leader
//!   cannot check this.
//! - **Voters with shorter leases.** Lease durations differ between stores during a rolling change
//!   of settings. Each store announces its duration in the connection handshake, and a leader
//!   relies on the shortest ([`LeaseConfig::capped_at`]).

use std::time::Duration;

use crate::context::lease_config::LeaseConfig;

/// A replica's voting role in the latest configuration that it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterStatus {
    /// It is not a voter.
    NonVoter,
    /// It is one of several voters.
    OneOfMany,
    /// It is the only voter, so no other replica can be elected.
    Sole,
}

/// Point-in-time view of a replica's leadership.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderStatus {
    /// Current term.
    pub term: u64,
    /// True if it was elected in that term and has not seen a higher one.
    pub is_leader: bool,
    /// Voting role.
    pub voter_status: VoterStatus,
    /// Term of the last applied entry.
    pub applied_term: Option<u64>,
    /// Time since it sent the latest round that a quorum acknowledged.
    pub quorum_ack_age: Option<Duration>,
    /// Last term whose lease it revoked for a leadership transfer. 0 means none, `u64::MAX` all
    /// terms.
    pub revoked_term: u64,
}

/// State of the lease, which determines how a linearizable read is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseState {
    /// Serve the read from the current or a later local state.
    Valid,
    /// Confirm leadership with ReadIndex first.
    Expired,
    /// Redirect the client.
    NotLeader,
}

/// Returns the lease state for a read that arrived no later than `status` was taken.
pub(crate) fn check(status: &LeaderStatus, config: &LeaseConfig) -> LeaseState {
    if !status.is_leader {
        return LeaseState::NotLeader;
    }
    if status.applied_term != Some(status.term) || status.revoked_term >= status.term {
        return LeaseState::Expired;
    }
    match (status.voter_status, status.quorum_ack_age) {
        (VoterStatus::Sole, _) => LeaseState::Valid,
        (VoterStatus::OneOfMany, Some(age)) if age + config.margin < config.duration => {
            LeaseState::Valid
        }
        (VoterStatus::OneOfMany | VoterStatus::NonVoter, _) => LeaseState::Expired,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: LeaseConfig = LeaseConfig {
        duration: Duration::from_millis(1_000),
        margin: Duration::from_millis(50),
    };

    const LEADER: LeaderStatus = LeaderStatus {
        term: 4,
        is_leader: true,
        voter_status: VoterStatus::OneOfMany,
        applied_term: Some(4),
        quorum_ack_age: Some(Duration::ZERO),
        revoked_term: 0,
    };

    #[test]
    fn lease_runs_from_send_time_minus_margin() {
        let ages = [
            (0, LeaseState::Valid),
            (949, LeaseState::Valid),
            (950, LeaseState::Expired),
            (60_000, LeaseState::Expired),
        ];
        for (age_ms, lease) in ages {
            let quorum_ack_age = Some(Duration::from_millis(age_ms));
            assert_eq!(
                check(
                    &LeaderStatus {
                        quorum_ack_age,
                        ..LEADER
                    },
                    &CONFIG
                ),
                lease,
                "{age_ms} ms"
            );
        }
    }

    #[test]
    fn non_leader_has_no_lease() {
        assert_eq!(
            check(
                &LeaderStatus {
                    is_leader: false,
                    ..LEADER
                },
                &CONFIG
            ),
            LeaseState::NotLeader
        );
    }

    #[test]
    fn no_lease_before_applying_entry_of_own_term() {
        for applied_term in [None, Some(3)] {
            for voter_status in [VoterStatus::OneOfMany, VoterStatus::Sole] {
                assert_eq!(
                    check(
                        &LeaderStatus {
                            applied_term,
                            voter_status,
                            ..LEADER
                        },
                        &CONFIG
                    ),
                    LeaseState::Expired
                );
            }
        }
    }

    #[test]
    fn no_lease_without_quorum_ack() {
        assert_eq!(
            check(
                &LeaderStatus {
                    quorum_ack_age: None,
                    ..LEADER
                },
                &CONFIG
            ),
            LeaseState::Expired
        );
    }

    #[test]
    fn transfer_revokes_lease_of_its_term_only() {
        for (revoked_term, lease) in [
            (4, LeaseState::Expired),
            (u64::MAX, LeaseState::Expired),
            (3, LeaseState::Valid),
        ] {
            assert_eq!(
                check(
                    &LeaderStatus {
                        revoked_term,
                        ..LEADER
                    },
                    &CONFIG
                ),
                lease,
                "{revoked_term}"
            );
        }
    }

    #[test]
    fn removed_leader_has_no_lease() {
        assert_eq!(
            check(
                &LeaderStatus {
                    voter_status: VoterStatus::NonVoter,
                    ..LEADER
                },
                &CONFIG
            ),
            LeaseState::Expired
        );
    }

    #[test]
    fn sole_voter_needs_no_ack() {
        let sole_voter = LeaderStatus {
            voter_status: VoterStatus::Sole,
            quorum_ack_age: None,
            ..LEADER
        };
        assert_eq!(check(&sole_voter, &CONFIG), LeaseState::Valid);
    }

    #[test]
    fn vote_embargo_outlasts_lease() {
        let config = LeaseConfig::for_election_timeout(Duration::from_millis(200));
        assert_eq!(config.margin, Duration::from_millis(20));
        assert!(config.vote_embargo() > config.duration);
    }
}
