//! Decides whether a server with an empty data directory founds a cluster or joins one. Performs no
//! I/O.
//!
//! Each server probes all servers in `--initial-cluster`, including itself. If another one has a
//! cluster, it joins. Otherwise the first in the list founds one, once all have responded.
//!
//! A server with `--adopt` creates a new placement driver for an existing cluster, whose placement
//! data is permanently lost. This is an *adoption* (`docs/operations/unsafe-recovery.md`).

use std::collections::BTreeSet;

use holdfast_common::proto::placement::MemberStatus;

/// The next action of a server that has `--initial-cluster`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Another listed server belongs to a cluster.
    Join,
    /// This server is first in its list, but another may be first in a differently ordered list. So
    /// it must report `bootstrapping` in its responses to probes, and then probe the others again.
    /// Of two such servers, at least one then sees the other.
    Announce,
    /// Create a new cluster.
    Found,
    /// The server with this name is also first in its own list.
    Conflict(String),
    /// Two listed addresses reached the server with this name. The server that one of them should
    /// reach has not responded, and may hold a cluster's data.
    Duplicate(String),
    /// This server is not first in its list, or a listed server has not responded. Probe again.
    Wait,
}

/// Decides from the response of each listed server, if any. `own` is this server's status.
///
/// A majority is not enough to found a cluster: any one server may hold an existing cluster's data.
pub(super) fn decide(own: &MemberStatus, listed: &[Option<MemberStatus>]) -> Decision {
    // A server recognizes its own response by the random ID of its data directory.
    let is_own = |status: &MemberStatus| status.directory_id == own.directory_id;
    let mut others = listed.iter().flatten().filter(|status| !is_own(status));
    let mut seen = BTreeSet::new();
    let mut responses = listed.iter().flatten();
    if others.clone().any(|status| status.cluster.is_some()) {
        Decision::Join
    } else if !listed.iter().take(1).flatten().any(is_own) || listed.contains(&None) {
        Decision::Wait
    } else if let Some(repeated) = responses.find(|status| !seen.insert(status.directory_id)) {
        Decision::Duplicate(repeated.name.clone())
    } else if !own.bootstrapping {
        Decision::Announce
    } else if let Some(other) = others.find(|status| status.bootstrapping) {
        Decision::Conflict(other.name.clone())
    } else {
        Decision::Found
    }
}

/// Returns the reason why an adoption would give the cluster a second placement driver, if any.
pub(super) fn check_adoption(
    own: &MemberStatus,
    listed: &[Option<MemberStatus>],
) -> Result<(), String> {
    for other in listed.iter().flatten() {
        let name = &other.name;
        if other.member.is_some() {
            return Err(format!(
                "{name} still has placement data; start without --adopt, or run `holdfast server \
                 recover` there if the placement driver has lost its quorum"
            ));
        }
        if other.bootstrapping && other.directory_id != own.directory_id {
            return Err(format!(
                "{name} is also adopting; pass --adopt to only one server"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ClusterId;

    use super::*;

    fn empty(directory_id: u64, bootstrapping: bool) -> MemberStatus {
        MemberStatus {
            name: "same".into(),
            directory_id,
            bootstrapping,
            ..MemberStatus::default()
        }
    }

    #[test]
    fn only_the_first_server_founds_and_only_if_all_are_empty() {
        let existing = MemberStatus {
            cluster: Some(ClusterId(7)),
            ..empty(3, false)
        };
        for (own, third, expected) in [
            (empty(1, false), Some(empty(3, false)), Decision::Announce),
            (empty(1, true), Some(empty(3, false)), Decision::Found),
            (empty(1, true), None, Decision::Wait),
            (empty(1, true), Some(existing), Decision::Join),
            (
                empty(1, true),
                Some(empty(3, true)),
                Decision::Conflict("same".into()),
            ),
            (
                empty(1, true),
                Some(empty(2, false)),
                Decision::Duplicate("same".into()),
            ),
            (empty(2, false), Some(empty(3, false)), Decision::Wait),
            (empty(4, false), Some(empty(3, false)), Decision::Wait),
        ] {
            let listed = [Some(empty(1, true)), Some(empty(2, false)), third];
            assert_eq!(decide(&own, &listed), expected, "{own:?} {listed:?}");
        }
    }

    #[test]
    fn only_one_server_adopts() {
        for is_adopting in [false, true] {
            let listed = [Some(empty(1, true)), Some(empty(2, is_adopting)), None];
            assert_eq!(
                check_adoption(&empty(1, true), &listed).is_err(),
                is_adopting
            );
        }
    }
}
