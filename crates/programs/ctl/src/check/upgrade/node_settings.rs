//! The settings with which the new release would start on this machine.

use crate::base::{lenient, server_config::ServerConfig};
use anyhow::Result;
use ikada_checks::upgrade::{AccessSettings, SettingsChange};
use ikada_config::files::effective_settings;
use serde_json::Value;
use std::path::Path;

/// Compares the `running` node's `GET /config` with `file`, or with this machine's node.
pub fn change(running: &Value, file: Option<&Path>) -> Result<SettingsChange> {
    let installed = match file {
        Some(_) => None,
        // A node of a zone may be where its global is checked from.
        None => installed_settings()?.filter(|node| is_same_control_plane(node, running)),
    };
    let next = match installed {
        Some(settings) => settings,
        None => effective_settings(file, own_variables())?,
    };

    Ok(SettingsChange {
        running: AccessSettings::of(running),
        next: AccessSettings::of(&next),
    })
}

fn own_variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

fn is_same_control_plane(node: &Value, running: &Value) -> bool {
    let [node, running] = [node, running].map(lenient::read::<ServerConfig>);
    node.is_global() == running.is_global()
        && (node.is_global() || node.multizone.zone.name == running.multizone.zone.name)
}

/// The settings in the files of the packages and the chart, if this machine has them.
#[cfg(target_os = "linux")]
fn installed_settings() -> Result<Option<Value>> {
    use anyhow::Context;

    let folder = crate::base::config::machine_root().join("etc/ikada");
    let read_error = |file: &Path| format!("cannot read {}", file.display());

    let file = folder.join("cp.yaml");
    if !file.try_exists().with_context(|| read_error(&file))? {
        return Ok(None);
    }

    let mut variables = Vec::from_iter(own_variables());
    let environment = folder.join("cp.env");
    if environment.exists() {
        let text = ikada_fs::read_text(&environment).with_context(|| read_error(&environment))?;
        variables.extend(ikada_enroll::Environment::parse(&text).variables());
    }
    effective_settings(Some(&file), variables).map(Some)
}

#[cfg(not(target_os = "linux"))]
fn installed_settings() -> Result<Option<Value>> {
    Ok(None)
}
