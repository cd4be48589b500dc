//! Carries out a plan: writes a proxy's files, and starts its units.

use super::{
    PROGRAM, UNIT, exchange::Credentials, instance::Instance, ordering, plan::JoinPlan,
    transparent, variables::UnitSettings,
};
use crate::control_plane::token;

const USERS: &str = include_str!("../../../../../deploy/sysusers.d/ikada-dp.conf");

/// Writes the proxy's unit, variables and definition.
pub fn write_configuration(
    instance: &Instance<'_>,
    plan: &JoinPlan,
    settings: &UnitSettings,
) -> anyhow::Result<()> {
    let machine = instance.machine;
    let unit = instance.unit();
    machine.create_users(USERS, "")?;
    machine.install_unit(UNIT.0, UNIT.1, PROGRAM)?;
    machine.configure(
        &unit,
        &instance.file("env"),
        &settings.environment.text(),
        0o644,
    )?;

    if let Some(previous) = &plan.previous_definition
        && *previous != plan.definition_text
    {
        machine.say(
            "Warning: the proxy's definition is replaced, so changes that you made in it are only \
             in the .orig file",
        );
        machine.write(&instance.file("yaml.orig"), previous, 0o600)?;
    }
    machine.configure(&unit, &instance.file("yaml"), &plan.definition_text, 0o644)?;

    match &settings.redis_url {
        Some(url) => machine.configure(&unit, &instance.file("redis"), url, 0o600)?,
        None => machine.remove(&instance.file("redis"))?,
    }
    Ok(())
}

/// Writes the CA and the token. A proxy that logs in with `--auth-type` has no token, and must not
/// keep that of an earlier enrollment.
pub fn write_credentials(
    instance: &Instance<'_>,
    credentials: &Credentials,
    has_token: bool,
) -> anyhow::Result<()> {
    instance.store(credentials)?;
    if !has_token {
        instance.machine.remove(&instance.file("token"))?;
        instance
            .machine
            .remove(&instance.state_file(token::RENEWED_FILE))?;
    }
    Ok(())
}

/// Redirects the traffic, starts the proxy, and waits until it is ready.
pub async fn start(
    instance: &Instance<'_>,
    plan: &JoinPlan,
    settings: &UnitSettings,
    warnings: &[String],
) -> anyhow::Result<()> {
    let machine = instance.machine;
    if let Some(redirection) = &plan.redirection {
        transparent::set_up(machine, redirection)?;
    }

    let mut command = instance.command(&settings.environment)?;
    machine.start(&instance.unit(), Some(&mut command))?;
    ordering::set_up(instance, &plan.application_units)?;

    // An application that has Envoy's port keeps the proxy from becoming ready.
    for warning in warnings {
        machine.say(warning);
    }
    instance.wait_until_ready(plan.readiness_port).await
}
