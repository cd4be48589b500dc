//! Protective resources that do not protect.

use crate::policies::{WHOLLY_IDLE, is_intended};
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity::Warning},
    protection::{GapCause, Protection},
};
use ikada_model::{Kind, Mode};
use ikada_world::World;
use std::collections::HashSet;

/// The findings about gaps, followed by those of `idle` that say something else.
pub(super) fn findings(
    world: &World,
    mode: Mode,
    protection: &Protection,
    mut idle: Vec<Finding>,
) -> Vec<Finding> {
    let mut all = Vec::from_iter(protection.unknown.iter().map(|unknown| {
        Cause::PoliciesUnknown.finding(
            Warning,
            format!("Mesh {:?}", unknown.mesh),
            format!("not all protections were examined: {}", unknown.reason),
            "If the time ran out, run the check again: it continues where it stopped. Otherwise \
             run it in each zone, or test the calls that matter with `ikadactl why`.",
        )
    }));
    let idle_subjects = subjects(&idle);
    for gap in &protection.gaps {
        let Some(key) = gap.resource.key() else {
            continue;
        };
        let finding =
            |cause: Cause| cause.finding(Warning, &key, gap.to_string(), gap.advice.as_str());
        if gap.cause != GapCause::SelectsNoProxy {
            all.push(finding(Cause::ProtectionGap));
        } else if !idle_subjects.contains(&key.to_string())
            && world.list_in(Kind::Dataplane, gap.mesh()).next().is_some()
            && world.get(&key).is_some_and(|it| is_intended(it, mode))
        {
            idle.push(finding(Cause::PolicyNoEffect));
        }
    }
    let reported = subjects(&all);
    idle.retain(|it| !(it.message.starts_with(WHOLLY_IDLE) && reported.contains(&it.subject)));
    all.extend(idle);
    all
}

fn subjects(findings: &[Finding]) -> HashSet<String> {
    findings.iter().map(|it| it.subject.clone()).collect()
}
