//! Rules for dividing a bounded resource among principals. Performs no I/O.
//!
//! If a resource such as memory went to the first client that asks, one client could take all of
//! it, and even an admin could not get in to stop that client. Fixed parts would waste the resource
//! while most clients are idle. So a principal's share depends on how much the others use.
//!
//! A *principal* is the user to which a request is charged, and a *tenant* is one without the role
//! `root`. A resource that rejects requests when it is full uses [`available`], and one that evicts
//! entries uses [`eviction_victim`]. `docs/guide/multi-tenancy.md` lists the resources.

use std::collections::BTreeMap;

use crate::types::principal::PrincipalId;

/// Returns how much more of a resource of size `limit` a principal may take, if `used` is in use
/// and the principal holds `held` of that.
///
/// * Tenants share the first three quarters of the resource. Each may hold two thirds of the part
///   that other principals are not using. One tenant thus gets at most half, and busy tenants
///   converge to equal shares (Choudhury and Hahne, "Dynamic Queue Length Thresholds for
///   Shared-Memory Packet Switches", 1998).
/// * The next eighth is for tenants that hold at most 1/256, so that no number of busy tenants
///   blocks one that needs little.
/// * The last eighth is for admins.
///
/// Anonymous clients exist only while authentication is off, and are not restricted. Replicas call
/// this function during apply, so all stores must use the same rule.
pub fn available(principal: PrincipalId, limit: usize, used: usize, held: usize) -> usize {
    if !principal.is_tenant() {
        return limit.saturating_sub(used);
    }

    // For example, with a limit of 1,200, a tenant gets 600 alone, and 400 if others hold 300.
    let left_by_others = (limit - limit / 4).saturating_sub(used.saturating_sub(held));
    let share = (left_by_others - left_by_others.div_ceil(3)).max(limit.div_ceil(256));

    // No share extends into the part for admins.
    let free = (limit - admin_reserve(limit)).saturating_sub(used);
    share.saturating_sub(held).min(free)
}

/// Returns the part of a resource that tenants cannot use. It is 0 if `limit` is 1.
fn admin_reserve(limit: usize) -> usize {
    limit.div_ceil(8).min(limit.saturating_sub(1))
}

/// Selects the entry to evict from a full table: the smallest (oldest) entry of the principal that
/// has the most. Admins lose no entry while they hold at most an eighth of the table.
pub fn eviction_victim<E: Copy + Ord>(
    entries: impl IntoIterator<Item = (PrincipalId, E)>,
) -> Option<E> {
    let is_admin = |principal: &PrincipalId| matches!(principal, PrincipalId::Admin(_));

    // Find each principal's number of entries, and its oldest one.
    let mut owners = BTreeMap::new();
    let mut total = 0;
    let mut of_admins = 0;
    for (principal, entry) in entries {
        let (count, oldest) = owners.entry(principal).or_insert((0_usize, entry));
        *count += 1;
        *oldest = entry.min(*oldest);
        total += 1;
        of_admins += usize::from(is_admin(&principal));
    }

    // Among the principals with the most entries, the one with the oldest entry loses it.
    owners.retain(|principal, _| !is_admin(principal) || of_admins > admin_reserve(total));
    let largest = owners
        .into_values()
        .max_by_key(|&(count, oldest)| (count, std::cmp::Reverse(oldest)));
    largest.map(|(_, oldest)| oldest)
}

#[cfg(test)]
mod tests {
    use super::PrincipalId::{Admin, Anonymous, Tenant};
    use super::*;

    /// Returns the amounts that tenants get if each in turn takes all that it can.
    fn greedy_shares(limit: usize) -> Vec<usize> {
        let mut shares = Vec::new();
        while let share @ 1.. = available(Tenant(1), limit, shares.iter().sum(), 0) {
            shares.push(share);
            assert_eq!(available(Tenant(1), limit, shares.iter().sum(), share), 0);
        }
        shares
    }

    #[test]
    fn tenants_leave_room_for_other_tenants_and_admins() {
        assert!(greedy_shares(0).is_empty());
        assert_eq!(greedy_shares(1), [1]);
        assert_eq!(greedy_shares(4), [2, 1]);
        assert_eq!(greedy_shares(1_024)[..3], [512, 170, 57]);
        assert!(greedy_shares(1_024).len() > 32);
        for limit in (2..300).chain([usize::MAX]) {
            let used = greedy_shares(limit).iter().sum();
            assert_eq!(available(Admin(1), limit, used, 0), limit.div_ceil(8));
            assert_eq!(available(Anonymous, limit, 0, 0), limit);
        }
    }

    #[test]
    fn largest_holder_loses_its_oldest_entry() {
        let victim = |owners: &[PrincipalId]| eviction_victim(owners.iter().copied().zip(0..));
        assert_eq!(victim(&[]), None);
        assert_eq!(victim(&[Tenant(1), Tenant(2), Tenant(2)]), Some(1));
        assert_eq!(victim(&[Admin(1), Tenant(2), Tenant(3)]), Some(1));
        assert_eq!(victim(&[Tenant(2), Admin(1), Admin(1)]), Some(1));
        assert_eq!(victim(&[Admin(1)]), Some(0));
    }

    #[test]
    fn scoped_name_identifies_its_owner() {
        for owner in [Anonymous, Tenant(1), Admin(1), Admin(u64::MAX)] {
            assert_eq!(PrincipalId::from_scoped(&owner.scope(b"a1")), owner);
        }
    }
}
