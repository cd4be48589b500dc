//! Starts an Envoy from the last good configuration while the control plane is down or hangs.
//!
//! The `writer` keeps that configuration in a `file` of the state directory. It is used only if the
//! `inputs` show the same identity, and only after the control plane has failed to answer. If the
//! proxy's own cluster rejects it, the file is removed. An empty or foreign one is an outage.

mod file;
mod inputs;
mod writer;

pub use file::LastGood;
pub use inputs::Inputs;
pub use writer::start_saving;

use crate::{
    control_plane::{call, login, token::Token},
    envoy::{EnvoyBinary, bootstrap::XdsMode},
    host::workdir::WorkDir,
    plan::{
        Plan, PlanSettings, Proxy,
        bootstrap::{self, NoBootstrap},
        first_use,
    },
    xds::PartContext,
};
use file::StateFile;
use ikada_dp_common::{host, net::within};
use ikada_relay::{FallbackSource, RelayEvent, RemovalReason};
use inputs::Difference;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A proxy that has a saved configuration waits this long for its login and its bootstrap.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);

/// When the Envoy of a plan gets the configuration of the Envoy before it.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reuse {
    /// The control plane has not answered, so the plan is the earlier one too.
    AtOnce,
    InOutage,
    #[serde(other)]
    Never,
}

pub struct OutageConfig<'a> {
    pub settings: &'a PlanSettings,
    pub plan: &'a Plan,
    pub token: Option<Token>,
}

/// Lets the relay save its configuration, and offers it the `fallback` when the plan says so.
#[tracing::instrument(name = "outage", level = "debug", skip_all)]
pub fn start(
    config: OutageConfig<'_>,
    fallback: Option<FallbackSource>,
    context: &mut PartContext<'_>,
) {
    let PartContext { driver, tasks, .. } = context;
    let writer = writer::start_writer(config.settings, config.plan, config.token, driver.clone());
    if let Some(writer) = writer {
        tasks.spawn(async move {
            let _writer = writer;
            std::future::pending::<()>().await;
        });
    }

    match (config.plan.reuse, fallback) {
        (Reuse::AtOnce, Some(fallback)) => driver.handle(RelayEvent::FallbackDue(fallback)),
        (Reuse::InOutage, Some(fallback)) => {
            tasks.spawn(driver.clone().fall_back_in_outage(fallback));
        }
        _ => {}
    }
}

fn is_rejection(error: &anyhow::Error) -> bool {
    error.is::<bootstrap::Rejected>()
        || error.is::<call::Rejected>()
        || error.is::<login::Refused>()
        || error
            .downcast_ref()
            .is_some_and(|none: &NoBootstrap| none.is_proxy_unknown)
}

/// Reads the state directory. A file that cannot be used only costs a warning.
pub fn read(settings: &PlanSettings) -> Option<LastGood> {
    let mut file = StateFile::of(settings)?;
    if !settings.save_configuration {
        file.remove("--save-configuration is off");
        return None;
    }
    file.read().unwrap_or_else(|e| {
        tracing::warn!(%file, "the saved configuration is not used: {e}");
        None
    })
}

/// Makes the plan of the first Envoy, and returns what that can fall back to.
pub async fn first_plan(
    settings: &PlanSettings,
    proxy: &Proxy,
    binary: &EnvoyBinary<'_>,
    dir: &WorkDir,
    last: Option<LastGood>,
) -> anyhow::Result<(Plan, Option<FallbackSource>)> {
    let wait_for_control_plane = || async {
        let plan = Plan::make(settings, proxy.clone(), binary, dir, None).await?;
        anyhow::Ok((plan, None))
    };
    let Some((last, mut file)) = last.zip(StateFile::of(settings)) else {
        settings.control_plane.incarnations.release();
        return wait_for_control_plane().await;
    };
    let inputs = Inputs::read(settings, proxy, binary, dir).await?;
    if let Some(difference) = inputs.difference(&last.plan) {
        match difference {
            // A clone must not keep the keys of its original.
            Difference::Machine => {
                file.remove(&difference.to_string());
            }
            _ => tracing::info!(
                %file,
                "the saved configuration is not used: {difference}"
            ),
        }
        settings.control_plane.incarnations.release();
        return wait_for_control_plane().await;
    }

    // On a busy machine, the trial could use up the time that the control plane has to answer.
    if first_use::is_asked_for(&settings.bootstrap, proxy) || last.plan.closes_connections {
        binary.library_error(dir.path()).await;
    }

    if let Some(ip) = last.own_address.filter(|ip| !host::has_address(*ip)) {
        tracing::info!(
            %file,
            "the saved configuration is not used while the machine lacks {ip}"
        );
        // A machine that boots may still get it.
        let address_appears = async {
            while !host::has_address(ip) {
                tokio::time::sleep(ADDRESS_INTERVAL).await;
            }
        };
        tokio::select! {
            made = wait_for_control_plane() => return made,
            () = address_appears => {}
        }
    }

    let Some(mut plan) = ask_once(settings, proxy, binary, dir, &last, &inputs).await else {
        file.remove(&RemovalReason::ProxyRejected.to_string());
        return wait_for_control_plane().await;
    };
    if plan.reuse == Reuse::AtOnce
        && let Err(e) = adapt_to_envoy(&mut plan, binary, dir).await
    {
        tracing::warn!(
            %file,
            "the saved configuration cannot be used after all: {e:#}"
        );
        return wait_for_control_plane().await;
    }
    Ok((plan, Some(FallbackSource::File(last.configuration))))
}

/// Prepares a saved plan for the installed Envoy. Fails if that rejects its bootstrap.
async fn adapt_to_envoy(
    plan: &mut Plan,
    binary: &EnvoyBinary<'_>,
    dir: &WorkDir,
) -> anyhow::Result<()> {
    if plan.is_outdated {
        plan.validate(binary.path, dir).await?;
        tracing::warn!(
            "the saved configuration is for another Envoy or other flags, which take full effect \
             at the first reload or restart after the outage"
        );
    }

    if plan.closes_connections {
        plan.closes_connections = binary.library_error(dir.path()).await.is_none();
    }
    if plan.xds_mode() == XdsMode::FirstUse
        && let Some(error) = binary.library_error(dir.path()).await
    {
        tracing::warn!("connections to new services pass Envoy twice until a restart: {error}");
        plan.has_library = false;
        // A reload to this Envoy would be rejected.
        plan.is_outdated = false;
    }
    if plan.has_library
        && let Some(error) = binary.library_error(dir.path()).await
    {
        tracing::warn!("calls to new addresses of instances stay plain text: {error}");
        plan.has_library = false;
    }
    Ok(())
}

/// Returns a new plan, the `last` one during an outage, or `None` after a rejection.
async fn ask_once(
    settings: &PlanSettings,
    proxy: &Proxy,
    binary: &EnvoyBinary<'_>,
    dir: &WorkDir,
    last: &LastGood,
    inputs: &Inputs,
) -> Option<Plan> {
    let without_retries = settings.retrying_for(Duration::ZERO);
    let make = Plan::make(&without_retries, proxy.clone(), binary, dir, None);
    let error = match within(BOOTSTRAP_TIMEOUT, make).await {
        Ok(plan) => return Some(plan.succeeding(&last.plan)),
        Err(error) if is_rejection(&error) => return None,
        Err(error) => error,
    };
    let reason = match error.downcast::<NoBootstrap>() {
        Ok(none) => none.reason,
        Err(other) => format!("{other:#}"),
    };
    tracing::warn!(
        age_seconds = last.age.as_secs(),
        "the control plane is not available, so the proxy starts from its saved configuration: \
         {reason}"
    );
    Some(last.plan.reused(inputs))
}

/// Makes the plan of a hot restart. During an outage that is the one that is `serving`.
pub async fn reload_plan(
    settings: &PlanSettings,
    binary: &EnvoyBinary<'_>,
    dir: &WorkDir,
    serving: Option<&Plan>,
) -> anyhow::Result<Plan> {
    let made = Plan::make_next(settings, binary, dir, serving).await;
    let Some(serving) = serving else { return made };
    let error = match made {
        Ok(plan) => return Ok(plan.succeeding(serving)),
        Err(error) => error,
    };
    let may_be_outage = error.is::<NoBootstrap>() || settings.auth.auth_type.is_some();
    if !may_be_outage || is_rejection(&error) || !serving.xds_mode().has_relay() {
        return Err(error);
    }
    let read = async {
        let proxy = Proxy::read_again(settings, Some(serving)).await?;
        Inputs::read(settings, &proxy, binary, dir).await
    };
    let Ok(inputs) = read.await else {
        return Err(error);
    };
    match inputs.difference(serving) {
        None => Ok(serving.reused(&inputs)),
        Some(difference) if error.is::<NoBootstrap>() => Err(error.context(format!(
            "the present configuration cannot be kept, because {difference}"
        ))),
        _ => Err(error),
    }
}
