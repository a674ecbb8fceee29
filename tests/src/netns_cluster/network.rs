//! Network namespaces, a bridge and packet drop rules, set up with `ip` and `nft`.
//!
//! Everything is created inside an outer namespace for the whole run ([`enter_namespaces`]), which
//! disappears with its last process. A run therefore leaves nothing on the host, however it ends,
//! and concurrent runs do not interfere.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use crate::launcher::BASE_PORT;

/// Environment variable that is set inside the outer namespace.
const INSIDE_ENV_VAR: &str = "HOLDFAST_FAULTS_INSIDE";

/// The program that forwards packets after a delay. Not every kernel has netem.
const DELAY_RELAY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/compat/zones.py");

/// The required tools and the Debian packages that provide them.
const TOOLS: [(&str, &str); 5] = [
    ("unshare", "util-linux"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("strace", "strace"),
    ("faketime", "faketime"),
];

/// Re-executes this program in new network, mount and PID namespaces, unless it is already inside
/// them. All child processes end when the program does.
///
/// # Errors
/// Fails if a tool is missing or the user is not root.
pub fn enter_namespaces() -> anyhow::Result<()> {
    if std::env::var_os(INSIDE_ENV_VAR).is_some() {
        // Named network namespaces are mounts under `/run/netns`.
        run("mkdir", &["-p", "/run/netns"])?;
        return run("mount", &["-t", "tmpfs", "tmpfs", "/run/netns"]);
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "the fault tests create network namespaces and need root; run them as root, as CI does"
    );
    for (tool, package) in TOOLS {
        let status = Command::new("which")
            .arg(tool)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()?;
        ensure!(
            status.success(),
            "`{tool}` is missing: apt-get install {package}"
        );
    }
    let error = Command::new("unshare")
        .args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE_ENV_VAR, "1")
        .exec();
    Err(error).context("unshare failed to create the namespaces")
}

/// Returns the IP address of a member.
pub(super) fn address(member: usize) -> String {
    format!("10.77.0.{}", member + 10)
}

/// Returns the name of a member's network namespace.
pub(super) fn namespace(member: usize) -> String {
    format!("m{member}")
}

/// The bridge and the namespaces of all members.
pub(super) struct BridgeNetwork {
    members: usize,
    /// Number of active partitions that cover each (source, destination) link.
    partitions: BTreeMap<(usize, usize), usize>,
    loss_percent: u8,
    /// A member to which no other member can connect.
    no_inbound: Option<usize>,
    delay_relay: Option<Child>,
}

impl BridgeNetwork {
    /// Creates a fully connected network for `members` members.
    pub(super) fn build(members: usize) -> anyhow::Result<Self> {
        ip("link set lo up")?;
        ip("link add hub type bridge")?;
        ip("addr add 10.77.0.1/24 dev hub")?;
        ip("link set hub up")?;
        for member in 0..members {
            let name = namespace(member);
            let address = address(member);
            ip(&format!("netns add {name}"))?;
            ip(&format!(
                "link add hub{member} type veth peer name eth0 netns {name}"
            ))?;
            ip(&format!("link set hub{member} master hub up"))?;
            ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
        }
        Ok(Self {
            members,
            partitions: BTreeMap::new(),
            loss_percent: 0,
            no_inbound: None,
            delay_relay: None,
        })
    }

    /// Delays the packets between any two members. The clients still use the bridge.
    pub(super) fn delay(&mut self, one_way: Duration) -> anyhow::Result<()> {
        let mut relay = Command::new("python3");
        relay.args(["-B", DELAY_RELAY, &one_way.as_secs_f64().to_string()]);
        for member in 0..self.members {
            let (name, source) = (namespace(member), address(member));
            ip(&format!("-n {name} tuntap add zone mode tun"))?;
            ip(&format!("-n {name} link set zone up mtu 9000 txqlen 10000"))?;
            for peer in (0..self.members)
                .filter(|peer| *peer != member)
                .map(address)
            {
                ip(&format!("-n {name} route add {peer} dev zone src {source}"))?;
            }
            relay.arg(format!("{source}=/run/netns/{name}"));
        }

        let relay = relay.stdout(Stdio::piped()).spawn().context("python3")?;
        let output = self.delay_relay.insert(relay).stdout.as_mut();
        let mut lines = BufReader::new(output.context("the relay has no stdout")?).lines();
        ensure!(
            lines.any(|line| line.is_ok_and(|line| line == "ready")),
            "{DELAY_RELAY} did not start"
        );
        Ok(())
    }

    pub(super) fn partition(&mut self, links: &BTreeSet<(usize, usize)>) -> anyhow::Result<()> {
        for link in links {
            *self.partitions.entry(*link).or_default() += 1;
        }
        self.apply_rules()
    }

    pub(super) fn heal(&mut self, links: &BTreeSet<(usize, usize)>) -> anyhow::Result<()> {
        for link in links {
            if let Some(count) = self.partitions.get_mut(link) {
                *count -= 1;
            }
        }
        self.partitions.retain(|_, count| *count > 0);
        self.apply_rules()
    }

    pub(super) fn block_inbound(&mut self, member: usize) -> anyhow::Result<()> {
        self.no_inbound = Some(member);
        self.apply_rules()
    }

    pub(super) fn heal_all(&mut self) -> anyhow::Result<()> {
        self.no_inbound = None;
        self.partitions.clear();
        self.apply_rules()
    }

    pub(super) fn set_packet_loss(&mut self, percent: u8) -> anyhow::Result<()> {
        self.loss_percent = percent;
        self.apply_rules()
    }

    /// Installs each member's nftables rules in one transaction. Packets are dropped at the
    /// destination.
    fn apply_rules(&self) -> anyhow::Result<()> {
        for member in 0..self.members {
            let mut rules = String::from("table ip faults\ndelete table ip faults\n");
            rules.push_str(
                "table ip faults { chain arriving { type filter hook input priority 0;\n",
            );
            // Traffic between the roles of one server does not cross the network.
            rules.push_str("iifname lo accept\n");
            for (from, _) in self.partitions.keys().filter(|(_, to)| *to == member) {
                writeln!(rules, "ip saddr {} drop", address(*from))?;
            }
            if self.no_inbound == Some(member) {
                let ports = format!("{BASE_PORT}-{}", BASE_PORT + 99);
                rules.push_str(&format!("ip saddr != 10.77.0.1 tcp dport {ports} drop\n"));
            }
            if self.loss_percent > 0 {
                let percent = self.loss_percent;
                // Traffic from the test clients is exempt.
                writeln!(
                    rules,
                    "ip saddr != 10.77.0.1 numgen random mod 100 < {percent} drop"
                )?;
            }
            rules.push_str("}\n}\n");
            nft(&namespace(member), &rules)?;
        }
        Ok(())
    }
}

impl Drop for BridgeNetwork {
    fn drop(&mut self) {
        if let Some(relay) = &mut self.delay_relay {
            let _ = relay.kill();
            let _ = relay.wait();
        }
        for member in 0..self.members {
            let _ = ip(&format!("link del hub{member}"));
            let _ = ip(&format!("netns del {}", namespace(member)));
        }
        let _ = ip("link del hub");
    }
}

fn nft(namespace: &str, rules: &str) -> anyhow::Result<()> {
    let mut nft = Command::new("ip")
        .args(["netns", "exec", namespace, "nft", "-f", "-"])
        .stdin(Stdio::piped())
        .spawn()?;
    nft.stdin
        .take()
        .context("nft has no stdin")?
        .write_all(rules.as_bytes())?;
    ensure!(
        nft.wait()?.success(),
        "nft in {namespace} rejected the rules:\n{rules}"
    );
    Ok(())
}

fn ip(arguments: &str) -> anyhow::Result<()> {
    run("ip", &arguments.split(' ').collect::<Vec<_>>()).context(
        "failed to configure network namespaces; this needs root with CAP_NET_ADMIN and \
                  CAP_SYS_ADMIN",
    )
}

/// Runs a system command and fails if it exits unsuccessfully.
pub(super) fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .context(program.to_owned())?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{program} {}: {}", arguments.join(" "), stderr.trim());
    }
    Ok(())
}
