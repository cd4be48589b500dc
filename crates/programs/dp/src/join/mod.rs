//! `ikada-dp join` and `leave`. Everything that can be checked is checked before the first file is
//! written.
//!
//! It has flags of its own. It may ask a node, write a proxy's files and units, and run systemd's
//! and the firewall's commands. A running proxy uses none of it but two defaults.

pub mod args;
mod aws;
mod cloud;
mod definition;
mod exchange;
mod exposure;
mod install;
mod instance;
mod leave;
mod ordering;
mod outbounds;
mod plan;
mod transparent;
mod variables;

pub use leave::leave;
pub use variables::{default_concurrency, default_envoy_log_level};

use crate::{control_plane::token, plan::clone};
use anyhow::{Context, bail};
use args::Join;
use exchange::Credentials;
use ikada_dp_common::input::read_file;
use ikada_enroll::{Invitation, Machine, ProxyInvitation, check_in::original_name};
use instance::{Instance, instances};
use plan::{ExistingProxies, JoinPlan};

const PROGRAM: &str = "/usr/bin/ikada-dp";
const UNIT: (&str, &str) = (
    "ikada-dp@.service",
    include_str!("../../../../../deploy/systemd/ikada-dp@.service"),
);

pub async fn join(args: &Join) -> anyhow::Result<()> {
    // Learn which proxy joins which control plane.
    let given_invitation = parse_token(args)?;
    let machine = &Machine::open(&args.machine)?;
    let given_ca = read_given_ca(args, machine)?;
    let invitation = match given_invitation {
        Some(invitation) => invitation,
        None => cloud::invitation(args, given_ca.as_deref()).await?,
    };
    let instance = Instance::for_role(machine, &invitation.role)?;

    // Decide how it runs on this machine.
    definition::check_flags(&invitation.role, args)?;
    let existing = ExistingProxies::read(&instance)?;
    existing.check_redirection(machine, &invitation.role, args)?;
    let plan = JoinPlan::new(&instance, &invitation, &existing, args).await?;
    let exposure = plan.exposure(&instance)?;
    // A machine that has joined must be able to get a new token or port.
    if plan.is_first_join() {
        exposure.refuse_bypass(&plan.definition, args)?;
    }
    let settings = variables::update(existing.own, &instance, &invitation, &plan, args)?;

    // The exchange may use up the enrollment token, so it follows all checks.
    let credentials = get_credentials(&instance, &invitation, &plan, given_ca, args).await?;
    let warnings = exposure.warnings(&plan.definition, args);

    // Only these steps change the machine.
    install::write_configuration(&instance, &plan, &settings)?;
    install::write_credentials(&instance, &credentials, args.token.is_some())?;
    install::start(&instance, &plan, &settings, &warnings)
        .await
        .with_context(|| {
            format!(
                "the proxy is set up but not ready (join again, or undo it with `ikada-dp leave \
                 {}`)",
                instance.name
            )
        })?;

    report_ready(&instance, &invitation, &plan, args);
    Ok(())
}

/// Returns `None` for a join with `--auth-type`, which has no token.
fn parse_token(args: &Join) -> anyhow::Result<Option<ProxyInvitation>> {
    let Some(token) = &args.token else {
        return Ok(None);
    };
    match Invitation::from_argument(token)? {
        Invitation::Proxy(invitation) => Ok(Some(invitation)),
        other => bail!(other.wrong_command()),
    }
}

/// Reads `--ca-cert-file`, as the rotations that this machine has followed have changed it. A
/// script may give the same file at every boot.
fn read_given_ca(args: &Join, machine: &Machine) -> anyhow::Result<Option<String>> {
    let Some(file) = &args.ca_cert_file else {
        return Ok(None);
    };

    let mut ca_pem = read_file(file, "CA certificate")?;
    for name in instances(machine)?.keys() {
        ca_pem = Instance { machine, name }.follow_rotations(ca_pem);
    }
    Ok(Some(ca_pem))
}

/// Exchanges the enrollment token for the proxy's own. With `--auth-type` it needs only the CA.
async fn get_credentials(
    instance: &Instance<'_>,
    invitation: &ProxyInvitation,
    plan: &JoinPlan,
    given_ca: Option<String>,
    args: &Join,
) -> anyhow::Result<Credentials> {
    match given_ca {
        Some(ca_pem) if args.token.is_none() => Ok(Credentials {
            ca_pem,
            token: None,
        }),
        _ => {
            let stored = instance.stored();
            let warn = |warning: &str| instance.machine.say(warning);
            exchange::exchange(invitation, &plan.name, given_ca.as_deref(), &stored, warn).await
        }
    }
}

fn report_ready(
    instance: &Instance<'_>,
    invitation: &ProxyInvitation,
    plan: &JoinPlan,
    args: &Join,
) {
    let machine = instance.machine;
    for warning in args.outbound.iter().filter_map(outbounds::warning) {
        machine.say(&warning);
    }

    // The proxy of a cloned machine has given itself another name.
    let record = machine
        .read(&instance.state_file(clone::RECORD_FILE))
        .ok()
        .flatten();
    let name = record
        .and_then(|text| clone::recorded_name(&text))
        .filter(|recorded| original_name(recorded) == plan.name)
        .unwrap_or_else(|| plan.name.clone());

    let id = token::id(&invitation.token).unwrap_or_default();
    machine.finish(&format!(
        "The proxy {name} at {} is ready. Its token has the id {id}.",
        plan.address
    ));
}
