//! Tells a sidecar with the scope `mesh` to move its machine's traffic, and shows how far it is.
//! The sidecar drives those [stages](crate::stages) itself.

use super::instance::Instance;
use crate::stages::{self, Order, Progress, Step};
use ikada_enroll::Wait;
use std::collections::BTreeSet;

/// Repeats the order until the sidecar answers, which it does not for a moment in a reload.
fn ask(instance: &Instance<'_>, order: &Order, wait: &mut Wait<'_>) -> anyhow::Result<Progress> {
    let work_dir = instance.machine.path(&instance.work_dir());
    loop {
        match stages::ask(&work_dir, order) {
            Ok(Some(progress)) => return Ok(progress),
            Ok(None) => wait.pause("the sidecar does not answer")?,
            Err(e) => wait.pause(&format!("the sidecar does not answer: {e:#}"))?,
        }
    }
}

/// Gives the order, and waits for its last step.
fn follow(instance: &Instance<'_>, order: &Order, last: Step) -> anyhow::Result<()> {
    let machine = instance.machine;
    let unit = instance.unit();
    let mut wait = machine.wait(&unit);
    let mut shown = Vec::new();

    let mut progress = ask(instance, order, &mut wait)?;
    loop {
        for warning in progress.warnings {
            if !shown.contains(&warning) {
                machine.say(&format!("Warning: {warning}"));
                shown.push(warning);
            }
        }
        if progress.step == last {
            return Ok(());
        }
        wait.pause(&format!("it is {}", progress.step))?;
        progress = ask(instance, &Order::Status, &mut wait)?;
    }
}

/// What the sidecar is doing, if it answers.
pub fn step(instance: &Instance<'_>) -> Option<Step> {
    let answer = stages::ask(&instance.machine.path(&instance.work_dir()), &Order::Status);
    Some(answer.ok()??.step)
}

/// Whether a sidecar that may have been told to join does so. One that runs is told again, because
/// the first order may still be on its way.
pub fn has_committed(instance: &Instance<'_>) -> bool {
    let machine = instance.machine;
    let answer = stages::ask(&machine.path(&instance.work_dir()), &Order::Join);
    let stored = machine.read(&instance.state_file(stages::FILE));

    matches!(answer, Ok(Some(_))) || stored.is_ok_and(|it| it.as_deref() != Some(stages::WAITING))
}

/// Turns an interrupted `leave` around, after whose drain a sidecar would never become ready.
pub fn cancel_leave(instance: &Instance<'_>) {
    // A sidecar that does not answer gets the order again when it is ready.
    let _ = stages::ask(&instance.machine.path(&instance.work_dir()), &Order::Join);
}

/// Waits until the machine's traffic is in the mesh.
pub fn join(instance: &Instance<'_>) -> anyhow::Result<()> {
    follow(instance, &Order::Join, Step::Joined)
}

/// Waits until these ports are out of the mesh, so that a reload can add or remove them. [`join`]
/// ends that.
pub fn unlist(instance: &Instance<'_>, ports: &BTreeSet<u16>) -> anyhow::Result<()> {
    follow(instance, &Order::Unlist(ports.clone()), Step::Changing)
}

/// Returns when the sidecar has accepted the order to join, which it then carries out by itself.
pub fn begin_join(instance: &Instance<'_>) -> anyhow::Result<()> {
    let unit = instance.unit();
    ask(instance, &Order::Join, &mut instance.machine.wait(&unit)).map(drop)
}

/// Waits until nothing new is redirected, and the sidecar has drained.
pub fn leave(instance: &Instance<'_>) -> anyhow::Result<()> {
    follow(instance, &Order::Leave, Step::Left)
}
