//! A local three-member etcd cluster with default settings, which fsync every write.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use holdfast_bench::Target;
use holdfast_grpc::etcdserverpb::{StatusRequest, StatusResponse};

use crate::supervisor::Supervisor;
use crate::usage::Servers;

const MEMBERS: [&str; 3] = ["etcd-1", "etcd-2", "etcd-3"];

/// Starts the members, without waiting for a leader.
pub(crate) fn start(supervisor: &Supervisor, program: &Path) -> anyhow::Result<Servers> {
    let ports = find_free(2 * MEMBERS.len())?;
    let urls = Vec::from_iter(ports.iter().map(|port| format!("http://127.0.0.1:{port}")));
    let (clients, peers) = urls.split_at(MEMBERS.len());
    let members = MEMBERS.into_iter().zip(peers);
    let initial_cluster =
        Vec::from_iter(members.clone().map(|(name, url)| format!("{name}={url}")));

    let mut pids = Vec::new();
    for ((name, peer), client) in members.zip(clients) {
        let mut command = Command::new(program);
        command
            .args(["--name", name])
            .arg("--data-dir")
            .arg(supervisor.scratch().join(name))
            .args(["--listen-client-urls", client])
            .args(["--advertise-client-urls", client])
            .args(["--listen-peer-urls", peer])
            .args(["--initial-advertise-peer-urls", peer])
            .args(["--initial-cluster", &initial_cluster.join(",")])
            .args(["--initial-cluster-state", "new"])
            .args(["--initial-cluster-token", "holdfast-compare"])
            .args(["--log-level", "error"])
            // The largest quota that etcd supports, so that no run triggers its NOSPACE alarm.
            .args(["--quota-backend-bytes", "8589934592"]);
        pids.push(supervisor.spawn(name, &mut command)?);
    }

    Ok(Servers {
        pids,
        replica_urls: clients.to_vec(),
        entries_metric: "etcd_server_proposals_committed_total",
    })
}

/// Returns the URL of the member that all members report as their leader.
pub(crate) async fn agreed_leader(urls: &[String]) -> anyhow::Result<String> {
    let mut leader_id = None;
    let mut leader_url = None;
    for url in urls {
        let mut sessions = Target::etcd(url)?.connect(0..1).await?;
        let path = "/etcdserverpb.Maintenance/Status";
        let status: StatusResponse = sessions[0].unary(path, &StatusRequest {}).await?;
        let agrees = *leader_id.get_or_insert(status.leader) == status.leader;
        ensure!(agrees, "etcd members report different leaders");
        if status.leader == status.header.unwrap_or_default().member_id {
            leader_url = Some(url.clone());
        }
    }
    leader_url.context("etcd has no leader")
}

/// Returns `count` free ports chosen by the OS.
fn find_free(count: usize) -> io::Result<Vec<u16>> {
    // Keep all listeners bound until the end, so that no port is returned twice.
    let listeners = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<Vec<_>, _>>()?;
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct() {
        let mut ports = find_free(20).expect("find free ports");
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 20);
    }
}
