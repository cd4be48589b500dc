//! Every alert has a runbook entry. The fault matrix in `tests/system/faults` raises each one with
//! a real fault.

use super::{prometheus::tool, read_yaml, shipped, text};
use ikada_harness::workspace;
use ikada_model::JsonExt;
use serde_json::Value;
use std::{collections::BTreeSet, fs, process::Command};

const RUNBOOK: &str = "docs/operate/runbook.md";

pub fn rules() -> Vec<Value> {
    read_yaml("alerts.yml")["groups"]
        .items()
        .iter()
        .flat_map(|group| group["rules"].items().iter())
        .cloned()
        .collect()
}

#[test]
fn every_alert_has_a_runbook_entry() {
    let rules = rules();
    let names: BTreeSet<&str> = rules.iter().map(|rule| text(&rule["alert"])).collect();
    assert!(
        !names.is_empty() && names.len() == rules.len(),
        "each alert needs a name of its own"
    );
    let runbook = fs::read_to_string(workspace().join(RUNBOOK)).unwrap();
    assert_eq!(
        runbook
            .lines()
            .filter_map(|line| line.strip_prefix("### "))
            .collect::<BTreeSet<_>>(),
        names,
        "the entries of {RUNBOOK}"
    );
    for rule in &rules {
        let link = format!("/{RUNBOOK}#{}", text(&rule["alert"]).to_lowercase());
        assert!(
            text(&rule["annotations"]["runbook_url"]).ends_with(&link),
            "{rule}"
        );
        assert!(
            ["warning", "critical"].contains(&text(&rule["labels"]["severity"])),
            "{rule}"
        );
    }
}

#[test]
#[ignore = "needs prometheus"]
fn promtool_accepts_the_configuration_and_passes_the_tests_of_the_alerts() {
    for arguments in [
        ["check", "config", "prometheus.yml"],
        ["test", "rules", "alerts.test.yml"],
    ] {
        let output = Command::new(tool("promtool"))
            .args(arguments)
            .current_dir(shipped(""))
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
