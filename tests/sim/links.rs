//! Checks that the cluster makes progress while a link is broken.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_tests::Admin;
use holdfast_tests::link_faults::{End, LinkFault, LinkTest, Network};
use holdfast_tests::machine::MachineRole;

use crate::cluster::SimCluster;
use crate::layout::Layout;

/// Injects the link fault that `seed` selects. Returns the longest delay of requests during it.
pub(crate) async fn run(
    layout: Layout,
    admins: &[Admin],
    world: &SimWorld,
    seed: u64,
) -> anyhow::Result<Duration> {
    let mut faults = LinkFault::all();
    faults.retain(|fault| admins.len() > 1 || !fault.ends().contains(&&End::PlacementFollower));
    let test = LinkTest {
        admins,
        routers: &layout.router_urls(),
        // The shortest TTL of the etcd API.
        lease_ttl: Duration::from_secs(2),
    };
    // The list is ordered by kind. A stride of 7 gives consecutive seeds different kinds, and still
    // reaches all faults because it does not divide their number.
    let fault = faults[seed as usize % faults.len() * 7 % faults.len()];

    // A placement leader that accepts no connections must give up its leadership, even if it has
    // had to before. With three voters, four such faults in a row hit one of them twice.
    let is_repeated = fault == LinkFault::NoInbound(End::PlacementLeader) && admins.len() > 1;
    let mut longest = Duration::ZERO;
    for _ in 0..if is_repeated { 4 } else { 1 } {
        test.wait_for_leader_targets(fault).await?;
        longest = longest.max(test.run(fault, &mut SimLinks { world, layout }).await?);
    }
    Ok(longest)
}

struct SimLinks<'a> {
    world: &'a SimWorld,
    layout: Layout,
}

impl Network for SimLinks<'_> {
    fn link(&self, ends: [String; 2]) -> [String; 2] {
        let servers = || self.layout.octets(MachineRole::Store);
        let find = |name: &String| {
            let ip = SimCluster::ip_of(name)?;
            servers().position(|octet| ip == IpAddr::from([127, 0, 0, octet]))
        };
        match ends.each_ref().map(find) {
            [Some(one), Some(other)] if self.layout.has_servers() => {
                // If one server has both roles, break its link to the next server.
                let other = (other + usize::from(one == other)) % servers().count();
                [one, other].map(|index| format!("s{}", index + 1))
            }
            _ => ends,
        }
    }

    fn inject(&mut self, fault: &LinkFault<String>) -> anyhow::Result<()> {
        let [one, other] = fault.ends().map(|name| SimCluster::ip_of(name));
        let (one, other) = one.zip(other).context("unknown process")?;
        let mut network = self.world.network();
        match fault {
            LinkFault::Cut(..) => {
                network.partition(one, other);
                network.partition(other, one);
            }
            LinkFault::OneWay(..) => network.partition(one, other),
            LinkFault::NoInbound(_) => {
                SimCluster::peers_of(one).for_each(|client| network.block_connections(client, one));
            }
        }
        Ok(())
    }

    fn repair(&mut self) -> anyhow::Result<()> {
        self.world.network().heal();
        Ok(())
    }
}
