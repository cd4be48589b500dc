//! The check that a new program makes before a reload. It changes nothing that the running proxy
//! uses.

use super::{RunSettings, handover};
use crate::{
    envoy::{self, EnvoyBinary, bootstrap::XdsMode},
    host::workdir::WorkDir,
    plan::{Plan, outage},
};
use anyhow::{bail, ensure};
use ikada_dp_common::input::read_file;
use std::path::Path;

/// The plan that the check has made.
const CHECKED_PLAN: &str = "checked-plan.json";
/// Without this file, 0.6.0 does not pass on Envoy's reports of open streams in its upgrade.
const READS_REPORTS: &str = "checked-reports";

pub async fn check_reload(
    settings: &RunSettings,
    binary: &Path,
    dir: &WorkDir,
    state: &handover::State,
) -> anyhow::Result<()> {
    let installed = EnvoyBinary::new(binary, &settings.plan.library);
    let serving = state.serving();

    // An Envoy that loads a large mesh beside the running one could exhaust the memory.
    if let Some(serving) = &serving
        && serving.xds_mode() == XdsMode::FirstUse
        && let Some(error) = installed.library_error(dir.path()).await
    {
        bail!("the new Envoy would load all services: restart the proxy to accept that: {error}");
    }

    let running = &state.hot_restart_version;
    let new = envoy::hot_restart_version(binary).await?;
    ensure!(
        *running == new,
        "the running Envoy has the hot restart version {running:?}, and the new one {new:?}: \
         restart the proxy instead"
    );

    let plan = outage::reload_plan(&settings.plan, &installed, dir, serving.as_ref()).await?;
    plan.validate(binary, dir).await?;

    if plan.xds_mode() == XdsMode::FirstUse {
        dir.write_secret(handover::READS_CATALOGUE, &[])?;
    }
    if plan.has_library {
        dir.write_secret(handover::HOLDS_CONNECTIONS, &[])?;
    }
    dir.write_secret(READS_REPORTS, &[])?;
    dir.write_secret(CHECKED_PLAN, &serde_json::to_vec(&plan)?)
        .map(drop)
}

pub fn checked_plan(dir: &WorkDir) -> anyhow::Result<Plan> {
    Ok(serde_json::from_str(&read_file(
        &dir.path().join(CHECKED_PLAN),
        "plan of the reload",
    )?)?)
}
