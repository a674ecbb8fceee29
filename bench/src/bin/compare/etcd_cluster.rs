//! A local three-member etcd cluster with default settings, which fsync every write.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::bail;
use holdfast_bench::EtcdTarget;
use holdfast_bench::Target;

use crate::cpu::Processes;
use crate::ports;
use crate::rounds::{System, TestCluster};
use crate::supervisor::Supervisor;

const MEMBERS: usize = 3;
/// Timeout for the first leader election.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running cluster.
pub(crate) struct EtcdCluster {
    processes: Processes,
    leader_url: String,
}

struct EtcdMember {
    name: String,
    client_url: String,
    peer_url: String,
}

impl EtcdCluster {
    /// Starts the members and waits until they agree on a leader.
    pub(crate) async fn start(supervisor: &Supervisor, program: &Path) -> anyhow::Result<Self> {
        let ports = ports::find_free(2 * MEMBERS)?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let members: Vec<_> = (1..=MEMBERS)
            .zip(ports.chunks_exact(2))
            .map(|(number, ports)| EtcdMember {
                name: format!("etcd-{number}"),
                client_url: url(ports[0]),
                peer_url: url(ports[1]),
            })
            .collect();
        let initial_cluster: Vec<_> = members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url))
            .collect();
        let initial_cluster = initial_cluster.join(",");

        let mut processes = Processes::default();
        for member in &members {
            let pid = supervisor.spawn(
                &member.name,
                &mut member.command(program, supervisor.scratch(), &initial_cluster),
            )?;
            processes.0.insert(member.name.clone(), pid);
        }
        Ok(Self {
            processes,
            leader_url: wait_for_leader(&members, supervisor).await?,
        })
    }

    /// Returns the leader's client URL.
    pub(crate) fn leader(&self) -> &str {
        &self.leader_url
    }

    /// Returns the cluster as one side of the comparison. Load goes to the leader, which saves etcd
    /// the hop from a follower.
    pub(crate) fn into_test_cluster(
        self,
        clients_per_connection: usize,
    ) -> anyhow::Result<TestCluster> {
        let endpoint =
            EtcdTarget::new(&self.leader_url)?.with_clients_per_connection(clients_per_connection);
        Ok(TestCluster {
            system: System::Etcd,
            target: Target::Etcd(endpoint),
            servers: self.processes,
        })
    }
}

impl EtcdMember {
    fn command(&self, program: &Path, scratch: &Path, initial_cluster: &str) -> Command {
        let mut command = Command::new(program);
        command
            .args(["--name", &self.name])
            .arg("--data-dir")
            .arg(scratch.join(&self.name))
            .args([
                "--listen-client-urls",
                &self.client_url,
                "--advertise-client-urls",
                &self.client_url,
            ])
            .args([
                "--listen-peer-urls",
                &self.peer_url,
                "--initial-advertise-peer-urls",
                &self.peer_url,
            ])
            .args([
                "--initial-cluster",
                initial_cluster,
                "--initial-cluster-state",
                "new",
            ])
            .args([
                "--initial-cluster-token",
                "holdfast-compare",
                "--log-level",
                "error",
            ])
            // The largest quota that etcd supports, so that no run triggers its NOSPACE alarm.
            .args(["--quota-backend-bytes", "8589934592"]);
        command
    }
}

/// Waits until all members agree on a leader and returns its client URL.
async fn wait_for_leader(
    members: &[EtcdMember],
    supervisor: &Supervisor,
) -> anyhow::Result<String> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        supervisor.check()?;
        if let Some(leader) = agreed_leader(members).await? {
            return Ok(leader);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("etcd has no leader after {} s", START_TIMEOUT.as_secs());
}

async fn agreed_leader(members: &[EtcdMember]) -> anyhow::Result<Option<String>> {
    let (mut leader_id, mut leader_url) = (None, None);
    for member in members {
        let Ok(status) = EtcdTarget::new(&member.client_url)?.status().await else {
            return Ok(None);
        };
        if status.leader == 0 || *leader_id.get_or_insert(status.leader) != status.leader {
            return Ok(None);
        }
        if status.leader == status.member {
            leader_url = Some(member.client_url.clone());
        }
    }
    Ok(leader_url)
}
