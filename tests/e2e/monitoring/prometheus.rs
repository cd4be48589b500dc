//! Runs a real Prometheus, and asks it.

use ikada_harness::{Process, Wait, free_port, init, workspace};
use ikada_model::JsonExt;
use serde_json::Value;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

const DEADLINE: Duration = Duration::from_secs(180);

/// Finds `prometheus`, `promtool` or `prometheus-kuma`, which has Kuma's discovery.
pub fn tool(name: &str) -> PathBuf {
    let path = env::var_os("IKADA_PROMETHEUS_DIR")
        .map_or_else(|| workspace().join(".venv/prometheus"), PathBuf::from)
        .join(name);
    assert!(
        path.is_file(),
        "{} is missing: run `make test-system`",
        path.display()
    );
    path
}

/// Asks once a second until nothing is missing. Fails with what was missing last.
pub async fn until_complete(mut missing: impl AsyncFnMut() -> Vec<String>) {
    let wait = Wait::new("nothing is missing", DEADLINE).every(Duration::from_secs(1));
    loop {
        let missing = missing().await;
        if missing.is_empty() {
            return;
        }
        wait.retry(&missing.join("\n")).await.unwrap();
    }
}

pub struct Prometheus {
    _process: Process,
    port: u16,
    http: reqwest::Client,
}

impl Prometheus {
    pub async fn start(program: &str, dir: &Path, config: &str) -> Prometheus {
        init();
        let file = dir.join("prometheus.yml");
        let port = free_port().unwrap();
        fs::write(&file, config).unwrap();
        let mut command = Command::new(tool(program));
        command
            .arg("--config.file")
            .arg(file)
            .arg("--storage.tsdb.path")
            .arg(dir.join("tsdb"));
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        let mut process =
            Process::start("prometheus", &mut command, &dir.join("prometheus.log")).unwrap();
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        until_complete(async || {
            assert!(process.is_running(), "Prometheus has exited");
            let is_ready = http
                .get(format!("http://127.0.0.1:{port}/-/ready"))
                .send()
                .await
                .is_ok_and(|answer| answer.status().is_success());
            if is_ready {
                Vec::new()
            } else {
                vec!["a ready Prometheus".to_owned()]
            }
        })
        .await;
        Prometheus {
            _process: process,
            port,
            http,
        }
    }

    /// Returns the `data` of an answer of the HTTP API. An invalid query fails the test.
    pub async fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Value {
        let request = self
            .http
            .get(format!("http://127.0.0.1:{}/api/v1/{path}", self.port))
            .query(parameters);
        let mut answer: Value = request.send().await.unwrap().json().await.unwrap();
        assert_eq!(
            answer["status"], "success",
            "{path} {parameters:?}: {answer}"
        );
        answer["data"].take()
    }

    /// The series of an instant query. Those without a number are left out, because Grafana draws
    /// nothing for them.
    pub async fn query(&self, query: &str) -> Vec<Value> {
        let data = self.get("query", &[("query", query)]).await;
        data["result"]
            .items()
            .iter()
            .filter(|series| series["value"][1] != "NaN")
            .cloned()
            .collect()
    }
}
