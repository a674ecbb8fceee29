//! Checks that the cluster makes progress while a link is broken.

use std::time::Duration;

use anyhow::Context;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_tests::Admin;
use holdfast_tests::link_faults::{End, LinkFault, LinkTest, Network};

use crate::cluster::SimCluster;

/// Injects the link fault that `seed` selects.
pub(crate) async fn run(admins: &[Admin], world: &SimWorld, seed: u64) -> anyhow::Result<Duration> {
    let mut faults = LinkFault::all();
    faults.retain(|fault| admins.len() > 1 || !fault.ends().contains(&&End::PlacementFollower));
    let test = LinkTest {
        admins,
        routers: &SimCluster::router_urls(),
        // The shortest TTL of the etcd API.
        lease_ttl: Duration::from_secs(2),
    };
    let fault = faults[seed as usize % faults.len()];
    test.run(fault, &mut SimLinks(world)).await
}

struct SimLinks<'a>(&'a SimWorld);

impl Network for SimLinks<'_> {
    fn inject(&mut self, fault: &LinkFault<String>) -> anyhow::Result<()> {
        let [one, other] = fault.ends().map(|name| SimCluster::ip_of(name));
        let (one, other) = one.zip(other).context("unknown process")?;
        let mut network = self.0.network();
        match fault {
            LinkFault::Cut(..) => {
                network.partition(one, other);
                network.partition(other, one);
            }
            LinkFault::OneWay(..) => network.partition(one, other),
            LinkFault::NoInbound(_) => {
                SimCluster::server_ips().for_each(|client| network.block_connections(client, one));
            }
        }
        Ok(())
    }

    fn repair(&mut self) -> anyhow::Result<()> {
        self.0.network().heal();
        Ok(())
    }
}
