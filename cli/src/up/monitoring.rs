//! `holdfast up --monitoring`: runs the Prometheus and the Grafana that are installed.
//!
//! Their configuration, the rules and the dashboards come from this binary, and are written to
//! `monitoring/` in the data directory at each start. Prometheus finds the members through
//! `/v1/targets`, so it also scrapes a store that is added later. The cluster does not depend on
//! either program: one that is missing or exits is only reported.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use holdfast_common::env::clock;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::plan::{GRAFANA_PORT_OFFSET, PKI_DIR, PROMETHEUS_PORT_OFFSET};
use super::{log, member};
use crate::cert;
use crate::exit::{CliError, CliResult};

/// Time for a program to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

macro_rules! embed {
    ($($path:literal),* $(,)?) => {
        [$(($path, include_str!(concat!("../../../grafana/", $path)))),*]
    };
}

/// The path and the content of each file that the programs read.
const FILES: [(&str, &str); 9] = embed![
    "prometheus/rules.yml",
    "prometheus/alerts.yml",
    "provisioning/dashboards/holdfast.yml",
    "provisioning/datasources/holdfast.yml",
    "dashboards/overview.json",
    "dashboards/placement.json",
    "dashboards/raft.json",
    "dashboards/router.json",
    "dashboards/store.json",
];

/// The monitoring programs that were started.
#[derive(Default)]
pub(super) struct Monitoring {
    /// The name, the URL and the supervising task of each.
    running: Vec<(&'static str, String, JoinHandle<()>)>,
    stop: CancellationToken,
}

impl Monitoring {
    /// Starts the programs for the cluster in `dir`, whose placement members have `admin_urls`.
    /// Must be called on the main thread, whose exit stops them.
    ///
    /// # Errors
    /// Fails if a file cannot be written, or this binary cannot be run.
    pub(super) fn start(
        &mut self,
        dir: &Path,
        base_port: u16,
        admin_urls: &[String],
    ) -> io::Result<()> {
        let Some(prometheus) = find_program("prometheus") else {
            log(
                "continuing without monitoring: there is no `prometheus` in PATH. Install the \
                 package of that name, or get it from https://prometheus.io/download/",
            );
            return Ok(());
        };

        // Write the files.
        let root = dir.join("monitoring");
        let token = std::env::var("HOLDFAST_TOKEN")
            .ok()
            .filter(|it| !it.is_empty());
        let config = format!("{:#}\n", prometheus_config(dir, admin_urls, token));
        for (path, content) in FILES
            .into_iter()
            .chain([("prometheus/prometheus.yml", &*config)])
        {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap_or(&root))?;
            fs::write(path, content)?;
        }

        // Start Prometheus.
        let address = format!("127.0.0.1:{}", base_port + PROMETHEUS_PORT_OFFSET);
        let prometheus_url = format!("http://{address}");
        let mut command = child_command(&prometheus)?;
        command
            .arg("--config.file")
            .arg(root.join("prometheus/prometheus.yml"));
        command
            .arg("--storage.tsdb.path")
            .arg(root.join("prometheus/data"));
        command.args(["--web.listen-address", &address]);
        self.spawn("prometheus", prometheus_url.clone(), command, dir)?;

        // Start Grafana.
        let Some(grafana) = find_program("grafana") else {
            log(
                "continuing without dashboards: there is no `grafana` in PATH. Get it from \
                 https://grafana.com/grafana/download, and add its bin directory to PATH",
            );
            return Ok(());
        };
        let port = base_port + GRAFANA_PORT_OFFSET;
        let mut command = child_command(&grafana)?;
        command
            .args(["server", "--homepath"])
            .arg(grafana_home(&grafana));
        command.envs(grafana_settings(&root, port, &prometheus_url));
        let url = format!("http://127.0.0.1:{port}/d/holdfast-overview");
        self.spawn("grafana", url, command, dir)
    }

    /// Starts a program with its output in `logs/NAME.log`.
    fn spawn(
        &mut self,
        name: &'static str,
        url: String,
        mut command: Command,
        dir: &Path,
    ) -> io::Result<()> {
        fs::create_dir_all(dir.join("logs"))?;
        let output = File::create(dir.join(format!("logs/{name}.log")))?;
        let child = command.stdout(output.try_clone()?).stderr(output).spawn()?;
        let task = tokio::spawn(supervise(name, child, dir.to_owned(), self.stop.clone()));
        self.running.push((name, url, task));
        Ok(())
    }

    /// Returns the name and the URL of each program that is still running.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (&str, &str)> {
        let running = self
            .running
            .iter()
            .filter(|(_, _, task)| !task.is_finished());
        running.map(|(name, url, _)| (*name, url.as_str()))
    }

    /// Stops the programs and waits for them to exit.
    pub(super) async fn stop(&mut self) {
        self.stop.cancel();
        for (_, _, task) in self.running.drain(..) {
            let _ = task.await;
        }
    }
}

/// Reports the exit of a program, or ends it once `stop` is cancelled.
async fn supervise(name: &str, mut child: Child, dir: PathBuf, stop: CancellationToken) {
    if stop.run_until_cancelled(child.wait()).await.is_some() {
        let tail = member::log_tail(&dir, name);
        log(format_args!(
            "{name} exited, and the cluster continues without it:\n{tail}"
        ));
    } else if let Some(pid) = child.id() {
        member::signal(pid, Signal::TERM);
        if clock::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            let _ = child.kill().await;
        }
    }
}

/// Returns a command that runs `program` through [`exec_child`].
fn child_command(program: &Path) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["exec-child", "--"]).arg(program);
    // As for the members, Ctrl-C must reach only the launcher.
    command.stdin(Stdio::null()).process_group(0);
    Ok(command)
}

/// Replaces this process with `program`, which then gets SIGTERM if its parent dies. Otherwise a
/// launcher that is killed would leave it running, with the ports of the next start.
///
/// # Errors
/// Returns only if the program cannot be run.
pub(crate) fn exec_child(program: &Path, args: &[OsString]) -> CliResult {
    set_parent_process_death_signal(Some(Signal::TERM)).map_err(io::Error::from)?;
    let error = std::process::Command::new(program).args(args).exec();
    Err(CliError::file(program, error))
}

fn find_program(name: &str) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        let metadata = fs::metadata(path);
        metadata.is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    let directories = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&directories).map(|dir| dir.join(name));
    candidates.find(is_executable)
}

/// Returns the configuration of Prometheus, as JSON, which is valid YAML. The credential lets it
/// list the targets and see the names of users.
fn prometheus_config(dir: &Path, admin_urls: &[String], token: Option<String>) -> Value {
    let mut client = json!({});
    if admin_urls.iter().any(|url| url.starts_with("https:")) {
        let pki = dir.join(PKI_DIR);
        let (cert, key) = cert::paths(&pki, "admin");
        let [ca, cert, key] =
            [cert::paths(&pki, "ca").0, cert, key].map(|it| it.display().to_string());
        client["tls_config"] = json!({"ca_file": ca, "cert_file": cert, "key_file": key});
    } else if let Some(token) = token {
        client["authorization"] = json!({"credentials": token});
    }

    let discovery = admin_urls.iter().map(|url| {
        let mut source = client.clone();
        source["url"] = format!("{url}/v1/targets").into();
        source["refresh_interval"] = "5s".into();
        source
    });
    let mut job = client.clone();
    job["job_name"] = "holdfast".into();
    job["http_sd_configs"] = discovery.collect();
    json!({
        "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
        "rule_files": ["rules.yml", "alerts.yml"],
        "scrape_configs": [job],
    })
}

/// Returns the directory with Grafana's `conf/defaults.ini`. An archive has it next to `bin`, and
/// packages have it in `share/grafana`.
fn grafana_home(program: &Path) -> PathBuf {
    let program = program
        .canonicalize()
        .unwrap_or_else(|_| program.to_owned());
    let prefix = program.ancestors().nth(2).unwrap_or(Path::new("/"));
    let home = [prefix.to_owned(), prefix.join("share/grafana")]
        .into_iter()
        .find(|home| home.join("conf/defaults.ini").exists());
    home.unwrap_or_else(|| "/usr/share/grafana".into())
}

/// Returns Grafana's environment. `GF_SECTION_KEY` overrides that entry of its configuration file.
fn grafana_settings(root: &Path, port: u16, prometheus_url: &str) -> Vec<(&'static str, OsString)> {
    let path = |name: &str| root.join(name).into_os_string();
    vec![
        ("GF_SERVER_HTTP_ADDR", "127.0.0.1".into()),
        ("GF_SERVER_HTTP_PORT", port.to_string().into()),
        ("GF_PATHS_DATA", path("grafana/data")),
        ("GF_PATHS_LOGS", path("grafana/logs")),
        ("GF_PATHS_PLUGINS", path("grafana/plugins")),
        ("GF_PATHS_PROVISIONING", path("provisioning")),
        // Visitors can view without a login, and the default admin password opens nothing.
        ("GF_AUTH_ANONYMOUS_ENABLED", "true".into()),
        ("GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION", "true".into()),
        ("GF_ANALYTICS_REPORTING_ENABLED", "false".into()),
        ("GF_ANALYTICS_CHECK_FOR_UPDATES", "false".into()),
        // The provisioning files read these two.
        ("PROMETHEUS_URL", prometheus_url.into()),
        ("DASHBOARDS_DIR", path("dashboards")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_dashboard_is_embedded() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../grafana/dashboards");
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            assert!(
                FILES.iter().any(|(name, _)| path.ends_with(name)),
                "{path:?}"
            );
        }
    }

    #[test]
    fn grafana_home_is_found_in_an_archive_and_in_a_package() {
        for home in ["", "share/grafana"] {
            let dir = tempfile::tempdir().unwrap();
            let home = dir.path().join(home);
            fs::create_dir_all(home.join("conf")).unwrap();
            fs::write(home.join("conf/defaults.ini"), "").unwrap();
            assert_eq!(grafana_home(&dir.path().join("bin/grafana")), home);
        }
    }
}
