//! A receiver of telemetry that others wrote: Datadog's `ddapm-test-agent` takes OTLP over gRPC and
//! HTTP and Datadog's traces, decodes them, and shows what it has as JSON.

use crate::{Process, Wait, apps, free_port, init, workspace};
use anyhow::{Result, ensure};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// The process and its ports on 127.0.0.1.
pub struct Collector {
    /// OTLP over gRPC.
    pub grpc: u16,
    /// OTLP over HTTP.
    pub http: u16,
    /// Datadog's protocol.
    pub datadog: u16,
    _process: Process,
}

fn search<'v>(value: &'v Value, wanted: &impl Fn(&Value) -> bool) -> Option<&'v Value> {
    let mut children = value.as_array().into_iter().flatten().chain(
        value
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.values()),
    );
    Some(value)
        .filter(|value| wanted(value))
        .or_else(|| children.find_map(|child| search(child, wanted)))
}

impl Collector {
    /// Starts `IKADA_COLLECTOR`, or else the collector that `make test` installed.
    pub fn start(dir: &Path) -> Result<Collector> {
        init();
        let program = std::env::var_os("IKADA_COLLECTOR").map_or_else(
            || workspace().join(".venv/bin/ddapm-test-agent"),
            PathBuf::from,
        );
        ensure!(
            program.is_file(),
            "there is no collector at {}: run `make test-tools`",
            program.display()
        );
        let grpc = free_port()?;
        let http = free_port()?;
        let datadog = free_port()?;
        let mut command = Command::new(program);
        command.args(
            format!(
                "--host 127.0.0.1 --port {datadog} --otlp-grpc-port {grpc} --otlp-http-port \
                 {http} --log-level WARNING"
            )
            .split(' '),
        );
        // With somebody's keys in its environment it would pass things on.
        command.env_clear().env("HOME", dir).current_dir(dir);
        Ok(Collector {
            grpc,
            http,
            datadog,
            _process: Process::start("collector", &mut command, &dir.join("collector.log"))?,
        })
    }

    /// All OTLP `traces`, `logs` or `metrics` that it has received.
    pub async fn received(&self, signal: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &apps::get(self.http, &format!("/test/session/{signal}"))
                .await?
                .body,
        )?)
    }

    /// Waits for a part that is `wanted` in the `traces`, `logs`, `metrics` or `requests` of OTLP,
    /// or in the traces of `datadog`.
    pub async fn finds(&self, signal: &str, wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        let (port, path) = if signal == "datadog" {
            (self.datadog, "/test/traces".to_owned())
        } else {
            (self.http, format!("/test/session/{signal}"))
        };
        let what = format!("the collector has the wanted {signal}");
        let wait = Wait::new(&what, Duration::from_secs(60)).every(Duration::from_millis(200));
        loop {
            let text = apps::get(port, &path)
                .await
                .map_or_else(|e| e.to_string(), |answer| answer.body);
            if let Some(found) = search(&serde_json::from_str(&text).unwrap_or_default(), &wanted) {
                return Ok(found.clone());
            }
            wait.retry(&format!("{text:.3000}")).await?;
        }
    }
}
