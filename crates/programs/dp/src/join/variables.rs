//! The variables that `join` writes into a proxy's environment file, and that `run` reads.

use super::{args::Join, cloud, definition, instance::Instance, plan::JoinPlan, redirection};
use crate::{control_plane::addresses, services::rate_limit::read_redis_url};
use ikada_enroll::{Environment, ProxyInvitation, ProxyRole};
use ikada_log::LogLevel;
use std::collections::BTreeMap;

/// Each worker has its own connection pools, so one for each CPU would waste memory and connections
/// on a large machine.
const DEFAULT_SIDECAR_WORKERS: u32 = 2;

pub const BINARY: &str = "KUMA_DATAPLANE_RUNTIME_BINARY_PATH";
const CONCURRENCY: &str = "KUMA_DATAPLANE_RUNTIME_CONCURRENCY";
/// Holds the default of [`CONCURRENCY`]. A value for that variable in the environment file would
/// override the operator's `Environment=` in a drop-in of the unit.
const DEFAULT_CONCURRENCY: &str = "IKADA_DP_DEFAULT_CONCURRENCY";
/// Holds Envoy's log level for a proxy whose own is `info`. It is a default for the same reason.
const DEFAULT_ENVOY_LOG_LEVEL: &str = "IKADA_DP_DEFAULT_ENVOY_LOG_LEVEL";
pub const NODES: &str = "KUMA_CONTROL_PLANE_URL";
pub const CA_FILE: &str = "KUMA_CONTROL_PLANE_CA_CERT_FILE";
pub const FOLLOW_NODES: &str = "IKADA_CONTROL_PLANE_FOLLOW_NODES";
pub const READINESS_PORT: &str = "KUMA_READINESS_PORT";
const LOAD_SERVICES: &str = "IKADA_DP_LOAD_SERVICES";
const ENVOY_LIBRARY: &str = "IKADA_DP_ENVOY_LIBRARY";
pub const RATE_LIMIT_SERVICE: &str = "IKADA_DP_RATE_LIMIT_SERVICE";
pub const REDIS_URL_FILE: &str = "IKADA_DP_REDIS_URL_FILE";
pub const REDIRECT: &str = "IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG";

/// The settings of a proxy's unit.
pub struct UnitSettings {
    pub environment: Environment,
    /// It may have a password, so it goes into a file that only its owner can read.
    pub redis_url: Option<String>,
}

/// Updates the variables of an earlier join. Those that the operator has added stay.
pub fn update(
    mut environment: Environment,
    instance: &Instance<'_>,
    invitation: &ProxyInvitation,
    plan: &JoinPlan,
    args: &Join,
) -> anyhow::Result<UnitSettings> {
    let machine = instance.machine;
    let role = &invitation.role;
    let real = |path: &str| machine.path(path).to_string_lossy().into_owned();

    environment.set(NODES, &invitation.addresses.join(","))?;
    environment.set(CA_FILE, &real(&instance.file("ca.pem")))?;
    environment.set(FOLLOW_NODES, &invitation.follows_nodes.to_string())?;
    environment.set("KUMA_DATAPLANE_PROXY_TYPE", definition::kind(role).as_str())?;
    environment.set(BINARY, &plan.envoy.to_string_lossy())?;
    environment.set(READINESS_PORT, &plan.readiness_port.to_string())?;

    let redis_url = args
        .redis_url_file
        .as_deref()
        .map(read_redis_url)
        .transpose()?
        .map(|(url, _)| url);
    let redis_file = redis_url.as_ref().map(|_| real(&instance.file("redis")));
    for (name, value) in [
        (
            RATE_LIMIT_SERVICE,
            args.rate_limit_service.then_some("true"),
        ),
        (REDIS_URL_FILE, redis_file.as_deref()),
    ] {
        match value {
            Some(value) => environment.set(name, value)?,
            None => environment.remove(name),
        }
    }

    tune(&mut environment, role, plan.is_first_join(), args)?;
    if args.transparent_proxy {
        environment.set(REDIRECT, &real(redirection::CONFIG))?;
    }
    cloud::configure(&args.auth, machine, &mut environment)?;
    if definition::is_closed(&plan.definition) {
        set_http_proxy(&mut environment, instance)?;
    }

    Ok(UnitSettings {
        environment,
        redis_url,
    })
}

/// Gives a closed ingress the HTTP proxy of this command, if that has one, in place of an earlier
/// one. Connections to the nodes ignore these variables.
fn set_http_proxy(environment: &mut Environment, instance: &Instance<'_>) -> anyhow::Result<()> {
    let mut given = Environment::default();
    let variable = |name: &str| std::env::var(name).ok();
    given.keep_http_proxy(instance.machine, "ingress", &instance.file("env"), variable);

    if given.has_http_proxy() {
        for (name, value) in given.variables() {
            environment.set(&name, &value)?;
        }
    }
    Ok(())
}

/// Whether a proxy that runs with the `old` variables must restart, because a reload keeps them.
/// One that follows the nodes needs no new list of them while it knows one.
pub fn need_restart(old: &Environment, new: &Environment) -> bool {
    let old_nodes = addresses(old.get(NODES).unwrap_or_default());
    let new_nodes = addresses(new.get(NODES).unwrap_or_default());
    let finds_nodes = new.get(FOLLOW_NODES) == Some("true")
        && old_nodes.iter().any(|node| new_nodes.contains(node));

    let [old, new] = [old, new].map(|environment| {
        let mut variables: BTreeMap<_, _> = environment.variables().collect();
        if finds_nodes {
            variables.remove(NODES);
        }
        variables
    });
    old != new
}

/// Sets Envoy's workers, log level and way of loading services. A proxy that has joined before
/// keeps those that no flag changes.
fn tune(
    environment: &mut Environment,
    role: &ProxyRole,
    is_first_join: bool,
    args: &Join,
) -> anyhow::Result<()> {
    let is_sidecar = matches!(role, ProxyRole::Sidecar { .. });
    if let Some(workers) = args.concurrency {
        environment.set(CONCURRENCY, &workers.to_string())?;
    } else if is_sidecar && is_first_join && environment.get(CONCURRENCY).is_none() {
        environment.set(DEFAULT_CONCURRENCY, &DEFAULT_SIDECAR_WORKERS.to_string())?;
    }
    if is_first_join && environment.get(LOAD_SERVICES).is_none() {
        environment.set(LOAD_SERVICES, "on-first-use")?;
    }
    if let Some(is_enabled) = args.envoy_library {
        environment.set(ENVOY_LIBRARY, &is_enabled.to_string())?;
    }
    // At the level `info`, Envoy's start alone has more than 100 lines.
    if is_first_join {
        environment.set(DEFAULT_ENVOY_LOG_LEVEL, "warning")?;
    }
    Ok(())
}

/// The default of `run --concurrency`, which `join` has chosen. Without a join it is 0.
pub fn default_concurrency() -> u32 {
    std::env::var(DEFAULT_CONCURRENCY)
        .ok()
        .and_then(|workers| workers.parse().ok())
        .unwrap_or(0)
}

/// The default of `run --envoy-log-level`. Without a join it is the proxy's own level.
pub fn default_envoy_log_level(own: LogLevel) -> String {
    match std::env::var(DEFAULT_ENVOY_LOG_LEVEL) {
        Ok(level) if own == LogLevel::Info => level,
        _ => own.name().to_owned(),
    }
}
