//! `ikada-dp leave`: stops a proxy, and removes what `join` has set up for it.

use super::{
    UNIT,
    args::Leave,
    instance::{Instance, instances},
    ordering, transparent,
    variables::REDIRECT,
};
use crate::control_plane::check_in::LEAVING_FILE;
use anyhow::{Context, ensure};
use ikada_enroll::Machine;

/// Renames a file that may be the operator's, so that it has no effect on the next `join`.
pub fn set_aside(machine: &Machine, file: &str) -> anyhow::Result<()> {
    if !machine.path(file).exists() {
        return Ok(());
    }

    let mut saved = format!("{file}.saved");
    while machine.path(&saved).exists() {
        saved.push('~');
    }
    std::fs::rename(machine.path(file), machine.path(&saved))
        .with_context(|| format!("cannot rename {file}"))?;
    machine.changed(&format!(
        "Kept {file} as {saved}, because it may be your own"
    ));
    Ok(())
}

pub fn leave(args: &Leave) -> anyhow::Result<()> {
    let machine = &Machine::open(&args.machine)?;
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

    let work_dir = format!("/run/ikada-dp-{name}");
    if machine.is_running(&instance.unit())? && machine.path(&work_dir).is_dir() {
        machine.write(&format!("{work_dir}/{LEAVING_FILE}"), "", 0o644)?;
    } else {
        machine.say(
            "The proxy does not run, so the control plane does not learn that it has left. If a \
             rotation of its keys waits for it, give that --skip NAME.",
        );
    }

    machine.disable(&instance.unit())?;
    ordering::remove(&instance, all.is_empty())?;
    if environment.get(REDIRECT).is_some() {
        transparent::remove(machine)?;
    }
    instance.remove_state()?;
    machine.remove(&work_dir)?;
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
    machine.finish(&format!("The proxy of {name} has left the mesh."));
    Ok(())
}
