//! `ikada-dp join` and `leave`. Everything that can be checked is checked before the first file is
//! written, and a join that fails after that is undone.
//!
//! It has flags of its own. It may ask a node, write a proxy's files and units, and run systemd's
//! and the firewall's commands. A running proxy uses none of it but two defaults.

pub mod args;
mod aws;
mod cloud;
mod definition;
mod exchange;
mod exposure;
mod files;
mod install;
mod instance;
mod journal;
mod leave;
mod lock_out;
mod members;
mod ordering;
mod outbounds;
mod overlap;
mod plan;
mod ports;
mod progress;
mod redirection;
mod selection;
mod transparent;
mod variables;

pub use journal::undo_join;
pub use leave::leave;
pub use variables::{default_concurrency, default_envoy_log_level};

use crate::control_plane::{own_addresses, token};
use anyhow::bail;
use args::Join;
use exchange::Credentials;
use ikada_dp_common::input::read_file;
use ikada_enroll::{Invitation, Machine, ProxyInvitation};
use install::{Activation, Installation};
use instance::{Instance, instances};
use plan::{ExistingProxies, JoinPlan};
use redirection::EarlierRules;
use std::time::{Duration, Instant};

const PROOF_TIMEOUT: Duration = Duration::from_secs(3);
const PROGRAM: &str = "/usr/bin/ikada-dp";
const UNIT_DIRECTORY: &str = "/etc/systemd/system";
const UNIT: (&str, &str) = (
    "ikada-dp@.service",
    include_str!("../../../../../deploy/systemd/ikada-dp@.service"),
);

pub async fn join(mut args: Join) -> anyhow::Result<()> {
    // Learn which proxy joins which control plane.
    let given_invitation = parse_token(&args)?;
    let machine = &Machine::open(&args.machine)?;
    journal::settle_interrupted(machine).await?;
    let given_ca = read_given_ca(&args, machine)?;
    let invitation = match given_invitation {
        Some(invitation) => invitation,
        None => cloud::invitation(machine, &args, given_ca.as_deref()).await?,
    };
    let instance = Instance::for_role(machine, &invitation.role)?;

    // Decide how it runs on this machine.
    let existing = ExistingProxies::read(&instance)?;
    existing.complete_flags(&instance, &mut args);
    let args = &args;
    definition::check_flags(&invitation.role, args)?;
    existing.check_redirection(machine, &invitation.role)?;
    let plan = JoinPlan::new(&instance, &invitation, &existing, args).await?;
    let settings = variables::update(existing.own.clone(), &instance, &invitation, &plan, args)?;

    // A machine that has joined must be able to get a new token.
    let exposure = plan.exposure(&instance)?;
    let is_newly_redirected = plan.redirection.as_ref().is_some_and(|it| it.is_new);
    if is_newly_redirected || plan.redirects_more(&existing) {
        exposure.refuse_conflicts(&plan.definition, args)?;
    }
    if is_newly_redirected || plan.is_first_join() {
        exposure.refuse_bypass(&plan.definition, args)?;
    }
    if is_newly_redirected {
        exchange::check_stages(&invitation).await?;
    }

    // The enrollment token can be exchanged until it expires, so a join can be repeated.
    let credentials = get_credentials(&instance, &invitation, &plan, given_ca, args).await?;
    lock_out::check_join(&instance, &invitation, &plan, &credentials, args.force).await?;
    for warning in exposure.warnings(&plan.definition, args) {
        machine.say(&warning);
    }
    warn_of_losses(machine, &existing, &plan);

    // Only this step changes the machine.
    let has_token = args.token.is_some();
    let installation = Installation::new(
        &instance,
        &plan,
        &existing,
        &settings,
        &credentials,
        has_token,
    )
    .await?;
    installation.run().await?;

    warn_of_unproven_address(&instance, is_newly_redirected).await;
    if is_newly_redirected && installation.activation() == Activation::Reload {
        machine.say(&format!(
            "Note: the application sees its clients' addresses from the sidecar's next start on, \
             because a process that runs cannot gain CAP_NET_RAW. To choose that moment, run \
             `systemctl restart {}`.",
            instance.unit()
        ));
    }
    report_ready(&instance, &invitation, &plan, args);
    Ok(())
}

/// A node answers the sidecar's proof of its address a moment after the start. Only a machine that
/// is newly redirected waits for that, because its nodes are known to answer.
async fn warn_of_unproven_address(instance: &Instance<'_>, may_wait: bool) {
    let work_dir = instance.machine.path(&instance.work_dir());
    let end = Instant::now() + PROOF_TIMEOUT;
    while may_wait && own_addresses::unproven(&work_dir).is_none() && Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    for address in own_addresses::unproven(&work_dir).into_iter().flatten() {
        let advice = own_addresses::advice(address);
        instance.machine.say(&format!("Warning: {advice}"));
    }
}

/// Says what the machine has that this join takes away.
fn warn_of_losses(machine: &Machine, existing: &ExistingProxies, plan: &JoinPlan) {
    let ports = definition::inbound_ports(&plan.definition);
    match &existing.definition {
        Some(earlier) => {
            let earlier = definition::inbound_ports(earlier);
            for port in earlier.difference(&ports) {
                machine.say(&format!(
                    "Warning: the token lacks port {port}, so the sidecar no longer protects it."
                ));
            }
        }
        None if !plan.is_first_join() => machine
            .say("Warning: the proxy's definition is replaced, so yours is only in the .orig file"),
        None => {}
    }

    let Some(redirection) = &plan.redirection else {
        return;
    };
    for line in redirection.losses() {
        machine.say(&line);
    }
    if [EarlierRules::Image, EarlierRules::Unlisted].contains(&redirection.earlier) {
        machine.say(
            "Note: from now on only the enrolled ports pass the sidecar. The others are reachable \
             as on a machine without a mesh.",
        );
    }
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
    if let Some(redirection) = &plan.redirection {
        for line in redirection.report() {
            machine.say(&line);
        }
        if redirection.inbound_ports.is_empty() {
            machine.say("Note: the service only calls, so none of its ports is protected.");
        }
    }

    let name = instance.proxy_name(&plan.name);
    let id = token::id(&invitation.token).unwrap_or_default();
    machine.finish(&format!(
        "The proxy {name} at {} is ready. Its token has the id {id}.",
        plan.address
    ));
}
