//! `ikada-dp leave`: moves a machine's traffic back, stops its proxy, and removes what `join` has
//! set up. Each step can be repeated.

use super::{
    UNIT,
    args::Leave,
    instance::{Instance, instances},
    journal, lock_out, ordering, progress,
    transparent::{self, RuleRemoval},
    variables::REDIRECT,
};
use crate::{run::drain::Drain, stages};
use anyhow::{Context, ensure};
use ikada_dp_firewall::config::Scope;
use ikada_enroll::Machine;
use std::time::{Duration, Instant};

/// How long a sidecar may take to start and answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Gives a file that may be the operator's a second name.
pub fn keep_copy(machine: &Machine, file: &str) -> anyhow::Result<()> {
    let mut saved = format!("{file}.saved");
    while machine.path(&saved).exists() {
        saved.push('~');
    }
    std::fs::hard_link(machine.path(file), machine.path(&saved))
        .with_context(|| format!("cannot keep a copy of {file}"))?;
    machine.changed(&format!(
        "Kept {file} as {saved}, because it may be your own"
    ));
    Ok(())
}

/// Renames a file that may be the operator's, so that it has no effect on the next `join`.
pub fn set_aside(machine: &Machine, file: &str) -> anyhow::Result<()> {
    if machine.path(file).exists() {
        keep_copy(machine, file)?;
        machine.remove(file)?;
    }
    Ok(())
}

/// A sidecar with the scope `all` has no steps. In the first half of its drain, its callers move to
/// other instances, or to plain text. In the second half nothing new is redirected, and open
/// connections end.
async fn drain_and_release(instance: &Instance<'_>) -> anyhow::Result<()> {
    let machine = instance.machine;
    instance.mark_as_leaving()?;
    let drain = Drain::begin(&machine.path(&instance.work_dir())).await;
    let Ok(Some(drain)) = drain else {
        return transparent::release_all(machine);
    };

    machine.changed("Waiting for the callers to move to other instances");
    tokio::time::sleep(drain.time / 2).await;
    transparent::release_all(machine)?;

    machine.say("Waiting for open connections to end");
    drain.finish().await
}

/// Only a sidecar that runs can tell its clients to stop using mTLS, so a stopped one is started.
async fn leave_in_stages(instance: &Instance<'_>) -> anyhow::Result<()> {
    let machine = instance.machine;
    let stored = machine.read(&instance.state_file(stages::FILE))?;
    if stored.as_deref() == Some(stages::LEFT) {
        return Ok(());
    }

    instance.launch()?;
    let end = Instant::now() + ANSWER_TIMEOUT;
    while progress::step(instance).is_none() {
        ensure!(
            Instant::now() < end,
            "the sidecar does not answer, so calls from the mesh to its ports fail until you \
             delete its Dataplane with `ikadactl delete dataplane NAME`"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    machine.changed("Moving the traffic back");
    progress::leave(instance)
}

/// Returns when the rules send no new connection to the sidecar, and it has drained.
async fn move_traffic_back(instance: &Instance<'_>) -> anyhow::Result<()> {
    let machine = instance.machine;
    let has_joined_in_stages = machine
        .path(&transparent::capability_file(instance))
        .exists();

    if has_joined_in_stages || progress::step(instance).is_some() {
        leave_in_stages(instance).await
    } else if transparent::configured_scope(machine) == Some(Scope::Mesh) {
        // An interrupted `leave` has released the rules of the scope `all`.
        Ok(())
    } else {
        drain_and_release(instance).await
    }
}

pub async fn leave(args: &Leave) -> anyhow::Result<()> {
    let machine = &Machine::open(&args.machine)?;
    journal::settle_interrupted(machine).await?;

    let mut all = instances(machine)?;
    let names = all.keys().cloned().collect::<Vec<_>>();
    ensure!(
        args.service.is_some() || names.len() < 2,
        "this machine has several proxies: name one of {}",
        names.join(", ")
    );
    let Some((name, environment)) = args
        .service
        .as_ref()
        .or(names.first())
        .and_then(|name| all.remove_entry(name))
    else {
        let present = if names.is_empty() {
            "none".to_owned()
        } else {
            names.join(", ")
        };
        machine.finish(&format!(
            "There is no such proxy to remove; this machine has {present}."
        ));
        return Ok(());
    };
    let instance = Instance {
        machine,
        name: &name,
    };

    let mut rules = None;
    if environment.get(REDIRECT).is_some() {
        let has_other_sidecar = all.values().any(|it| it.get(REDIRECT).is_some());
        rules = Some(RuleRemoval::plan(&instance, has_other_sidecar)?);
        lock_out::check_leave(&instance, &environment, args.force).await?;
    }
    if let Some(rules) = &rules
        && let Err(e) = move_traffic_back(&instance).await
    {
        machine.say(&format!("Warning: its rules are removed at once: {e:#}"));
        rules.remove_rules(machine)?;
    }

    if !instance.mark_as_leaving()? {
        machine.say(
            "The proxy does not run, so the control plane does not learn that it has left. If a \
             rotation of its keys waits for it, give that --skip NAME.",
        );
    }

    machine.disable(&instance.unit())?;
    if let Some(rules) = &rules {
        rules.finish(&instance)?;
    }
    ordering::remove(&instance, all.is_empty())?;
    instance.remove_state()?;
    if all.is_empty() {
        machine.uninstall_unit(UNIT.0)?;
    }

    if instance.has_joined(&environment) {
        // The variables go last, so that an interrupted command can be run again.
        for extension in ["token", "redis", "ca.pem", "yaml.orig", "yaml", "env"] {
            machine.remove(&instance.file(extension))?;
        }
    } else {
        for extension in ["yaml", "env"] {
            set_aside(machine, &instance.file(extension))?;
        }
    }
    if let Some(heir) = rules.as_ref().and_then(RuleRemoval::heir) {
        machine.say(&format!(
            "Note: its processes now call the mesh as {heir}, which has the whole machine."
        ));
    }
    machine.finish(&format!("The proxy of {name} has left the mesh."));
    Ok(())
}
