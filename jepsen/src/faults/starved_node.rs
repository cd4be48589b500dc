//! A node runs only for a part of the time, as under a CPU limit or on an overbooked host.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair};
use crate::{bed, cluster::Cluster, rng::Rng};
use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use std::{
    sync::{
        atomic::Ordering,
        mpsc::{self, TryRecvError},
    },
    thread,
    time::Duration,
};

struct DutyCycle {
    running_millis: u64,
    stopped_millis: u64,
}

const CYCLES: [DutyCycle; 3] = [
    DutyCycle {
        running_millis: 30,
        stopped_millis: 70,
    },
    DutyCycle {
        running_millis: 50,
        stopped_millis: 450,
    },
    DutyCycle {
        running_millis: 5,
        stopped_millis: 2000,
    },
];

pub struct StarvedNode;

impl FaultKind for StarvedNode {
    fn name(&self) -> &'static str {
        "starved-node"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(CYCLES.len())
    }

    fn describe(&self, fault: Fault) -> String {
        let cycle = &CYCLES[fault.variant];
        format!(
            "{} runs for {} ms after every {} ms",
            fault.target, cycle.running_millis, cycle.stopped_millis
        )
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::MaybeUnfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let node = &cluster.nodes[hit.host()];
        let Some(pid) = node.pid() else {
            return Ok(FaultEvidence::Skipped("the node is down".to_owned()).without_repair());
        };
        let is_paused = node.is_paused.clone();
        let cycle = &CYCLES[hit.fault.variant];

        let (end, ended) = mpsc::channel::<()>();
        let throttle = thread::spawn(move || {
            let mut stops = 0;
            while ended.try_recv() == Err(TryRecvError::Empty) && kill(pid, Signal::SIGSTOP).is_ok()
            {
                thread::sleep(Duration::from_millis(cycle.stopped_millis));
                stops += u64::from(bed::process_state(pid) == Some('T'));
                if !is_paused.load(Ordering::SeqCst) {
                    kill(pid, Signal::SIGCONT).ok();
                }
                thread::sleep(Duration::from_millis(cycle.running_millis));
            }
            stops
        });

        Ok(Box::new(move |_| {
            drop(end);
            let stops = throttle.join().unwrap_or(0);
            Ok(FaultEvidence::of(
                stops > 0,
                format!("the process was stopped {stops} times"),
            ))
        }))
    }
}
