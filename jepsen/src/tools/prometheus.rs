//! A real Prometheus that evaluates the shipped alerts.
//!
//! It scrapes each node through a relay to that node's loopback interface. No fault of the network
//! hides a node from it, so an alert must come from what the nodes report.

use super::STORE_MESHES;
use crate::{
    bed::net,
    facts::{ActiveAlert, ActiveAlerts, Seconds},
    http::{Ask, Client, Reply, Route},
};
use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::json;
use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    io,
    net::TcpListener,
    process::{Child, Command},
    task::JoinSet,
};

const SHIPPED_RULES: &str = include_str!("../../../deploy/monitoring/alerts.yml");
const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two scrapes, and between two evaluations.
pub const SCRAPE_INTERVAL: Duration = Duration::from_secs(5);

/// Looks in `IKADA_PROMETHEUS_DIR` and in `PATH`.
pub fn find_prometheus() -> Result<PathBuf> {
    let mut folders = Vec::from_iter(env::var_os("IKADA_PROMETHEUS_DIR").map(PathBuf::from));
    folders.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    // The make targets put it here. A packaged program runs nothing from its working directory.
    if cfg!(debug_assertions) {
        folders.extend([".venv/prometheus", ".venv/prometheus/debian/usr/bin"].map(PathBuf::from));
    }

    folders
        .iter()
        .map(|folder| folder.join("prometheus"))
        .find(|program| program.is_file())
        .context("prometheus is missing: install it, or name its folder in IKADA_PROMETHEUS_DIR")
}

/// The process and its relays, which end when this is dropped.
pub struct PrometheusServer {
    api: Arc<Route>,
    _process: Child,
    _relays: JoinSet<()>,
    _data: TempDir,
}

#[derive(Deserialize)]
struct ApiAnswer<T> {
    data: T,
}

#[derive(Deserialize)]
struct RuleGroups {
    groups: Vec<RuleGroup>,
}

#[derive(Deserialize)]
struct RuleGroup {
    rules: Vec<AlertRule>,
}

#[derive(Deserialize)]
struct AlertRule {
    name: String,
    query: String,
    health: String,
    alerts: Vec<RuleAlert>,
}

#[derive(Deserialize)]
struct RuleAlert {
    state: String,
    labels: AlertLabels,
    annotations: AlertAnnotations,
}

#[derive(Deserialize)]
struct AlertLabels {
    severity: String,
    #[serde(default)]
    mesh: String,
}

#[derive(Deserialize)]
struct AlertAnnotations {
    summary: String,
}

#[derive(Deserialize)]
struct QueryResult {
    result: Vec<serde::de::IgnoredAny>,
}

impl PrometheusServer {
    /// Starts it with its configuration and its log in `dir`.
    pub async fn start(
        program: &Path,
        dir: &Path,
        hosts: &[Arc<Route>],
        metrics_port: u16,
    ) -> Result<PrometheusServer> {
        let mut relays = JoinSet::new();
        let mut targets = Vec::new();
        for (host, route) in hosts.iter().enumerate() {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?.to_string();
            targets.push(json!({"targets": [address], "labels": {"instance": net::name(host)}}));
            relays.spawn(relay(listener, route.clone(), metrics_port));
        }

        let interval = format!("{}s", SCRAPE_INTERVAL.as_secs());
        let config = json!({
            "global": {"scrape_interval": interval, "evaluation_interval": interval},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "kuma-control-plane", "static_configs": targets}],
        });
        fs::write(dir.join("prometheus.yml"), config.to_string())?;
        fs::write(dir.join("alerts.yml"), SHIPPED_RULES)?;

        let data = TempDir::with_prefix_in("prometheus-", dir)?;
        let address = TcpListener::bind("127.0.0.1:0").await?.local_addr()?;
        let process = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(program)
            .arg("--config.file")
            .arg(dir.join("prometheus.yml"))
            .arg("--storage.tsdb.path")
            .arg(data.path())
            .args(["--web.listen-address", &address.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(dir.join("prometheus.log"))?)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start Prometheus with setpriv")?;

        Ok(PrometheusServer {
            api: Arc::new(Route::Local(address.port())),
            _process: process,
            _relays: relays,
            _data: data,
        })
    }

    /// Fails unless it scrapes this many nodes, and has evaluated every rule.
    pub async fn require_ready(&self, nodes: usize) -> Result<()> {
        let up = self
            .get::<QueryResult>("query?query=up%3D%3D1")
            .await?
            .result
            .len();
        ensure!(up == nodes, "Prometheus scrapes {up} of {nodes} nodes");
        self.active_alerts().await.map(drop)
    }

    /// Returns the alerts that are pending or firing.
    pub async fn active_alerts(&self) -> Result<ActiveAlerts> {
        let RuleGroups { groups } = self.get("rules?type=alert").await?;
        let mut alerts = Vec::new();
        for mut rule in groups.into_iter().flat_map(|group| group.rules) {
            ensure!(
                rule.health == "ok",
                "Prometheus has not evaluated {}",
                rule.name
            );

            rule.alerts
                .retain(|alert| !STORE_MESHES.contains(&alert.labels.mesh.as_str()));
            let range = longest_range(&rule.query);
            alerts.extend(rule.alerts.into_iter().map(|alert| ActiveAlert {
                name: rule.name.clone(),
                summary: alert.annotations.summary,
                critical: alert.labels.severity == "critical",
                firing: alert.state == "firing",
                range,
            }));
        }
        Ok(ActiveAlerts { alerts })
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T> {
        let ask = Ask::get(format!("/api/v1/{path}"));
        match Client::new(self.api.clone()).ask(&ask, API_TIMEOUT).await {
            Reply::Answer(answer) => {
                ensure!(
                    answer.status.is_success(),
                    "Prometheus answers {}",
                    answer.status
                );
                Ok(serde_json::from_slice::<ApiAnswer<T>>(&answer.body)?.data)
            }
            Reply::NotSent(why) | Reply::Lost(why) => bail!("{why}; see prometheus.log"),
        }
    }
}

async fn relay(listener: TcpListener, route: Arc<Route>, port: u16) {
    let mut connections = JoinSet::new();
    while let Ok((mut scraper, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}

        let route = route.clone();
        connections.spawn(async move {
            let Ok((node, _process)) = route.connect(port).await else {
                return;
            };
            let (mut from_node, mut to_node) = io::split(node);
            let (mut from_scraper, mut to_scraper) = scraper.split();
            tokio::select! {
                _ = io::copy(&mut from_scraper, &mut to_node) => {}
                _ = io::copy(&mut from_node, &mut to_scraper) => {}
            }
        });
    }
}

/// Reads a duration such as `1m30s`.
fn parse_duration(text: &str) -> Seconds {
    const UNITS: [(char, Seconds); 4] = [('s', 1.0), ('m', 60.0), ('h', 3600.0), ('d', 86_400.0)];
    text.split_inclusive(char::is_alphabetic)
        .filter_map(|part| {
            UNITS.iter().find_map(|&(unit, seconds)| {
                Some(part.strip_suffix(unit)?.parse::<f64>().ok()? * seconds)
            })
        })
        .sum()
}

/// Returns how far an expression looks back.
fn longest_range(expression: &str) -> Seconds {
    expression
        .split('[')
        .skip(1)
        .filter_map(|rest| rest.split([']', ':']).next())
        .map(parse_duration)
        .fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_looks_back_by_its_longest_range() {
        assert_eq!(
            longest_range("rate(a[5m]) / max_over_time(b[1h30s:1m])"),
            3630.0
        );
        assert_eq!(longest_range("up{job=~\"[a-z]+\"} == 0"), 0.0);
    }
}
