//! The control plane's own metrics, traces and profiles, and service discovery, dashboards and
//! alerts with a real Prometheus.

mod alerts;
mod dashboards;
mod diagnostics;
mod discovery;
mod own_metrics;
mod own_traces;
mod prometheus;

use ikada_harness::workspace;
use serde_json::Value;
use std::{fs, path::PathBuf};

fn shipped(file: &str) -> PathBuf {
    workspace().join("deploy/monitoring").join(file)
}

fn read_yaml(file: &str) -> Value {
    ikada_model::yaml::parse(&fs::read_to_string(shipped(file)).unwrap()).unwrap()
}

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}
