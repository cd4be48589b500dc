//! Service discovery, and the dashboards and alerts of `deploy/monitoring`, with a real Prometheus.

mod alerts;
mod dashboards;
mod discovery;
mod prometheus;

use ikada_tests::process::workspace;
use serde_json::Value;
use std::{fs, path::PathBuf};

fn shipped(file: &str) -> PathBuf {
    workspace().join("deploy/monitoring").join(file)
}

fn read_yaml(file: &str) -> Value {
    ikada_model::yaml::parse(&fs::read_to_string(shipped(file)).unwrap()).unwrap()
}

/// The items of a list that may be missing.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}
