//! Plans the faults that are safe on an operator's machines.

use super::RemoteArgs;
use crate::{
    faults::{PEERS_STAY, Target},
    nemesis::{self, Step, StepRequest},
    rng::Rng,
    topology::Topology,
};
use anyhow::Result;
use std::time::Duration;

/// The plan has one lasting fault for each so many seconds of `--time`.
pub const SECONDS_PER_LASTING_FAULT: u64 = 150;

/// Plans lasting faults for the verdicts, and fills the rest of the time with brief ones.
pub fn plan(args: &RemoteArgs, rng: &Rng, topology: &Topology, voters: u64) -> Result<Vec<Step>> {
    // A broken link to a member without a vote may cost a cluster nothing.
    let lasting: &[&str] = if voters >= 3 && voters == topology.hosts() as u64 {
        &["broken-link", "closed-port", "pause"]
    } else {
        &["pause"]
    };
    let count = usize::try_from(args.time / SECONDS_PER_LASTING_FAULT)?;
    let mut requests: Vec<StepRequest> = Vec::new();
    if count > 0 {
        requests.push("none:15".parse()?);
    }
    for name in lasting.iter().take(count) {
        requests.push(format!("{name}:{}", nemesis::LASTING.as_secs()).parse()?);
    }

    let mut steps = nemesis::listed(rng.fork(3), topology, &requests, Duration::ZERO, false)?;
    for (site, fault) in steps.iter_mut().flat_map(|step| &mut step.faults) {
        // A lasting fault hits one node, and never the proxies' connections.
        fault.target = Target::single(&mut rng.fork(4), site);
        if fault.name() == "closed-port" {
            fault.variant = PEERS_STAY;
        }
    }

    // These faults would harm what else runs on the machines, or destroy a node's data.
    let mut impossible = vec!["full-disk", "clock", "replace"];
    impossible.extend(args.power_off.is_none().then_some("power-loss"));
    let used = steps.iter().map(|step| step.hold + step.quiet).sum();
    let left = Duration::from_secs(args.time).saturating_sub(used);
    steps.extend(nemesis::plan(rng.fork(2), topology, left, &impossible));
    Ok(steps)
}
