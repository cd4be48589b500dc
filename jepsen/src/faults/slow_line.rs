//! What a node or a whole cluster sends to the other nodes is late, and has little bandwidth.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair, Target};
use crate::{
    bed::{delay_line::DelayLine, net},
    cluster::Cluster,
    rng::Rng,
    topology::Site,
};
use anyhow::Result;
use std::time::Duration;

struct LineSpeed {
    delay_millis: u64,
    kilobits: u32,
}

const SPEEDS: [LineSpeed; 3] = [
    LineSpeed {
        delay_millis: 40,
        kilobits: 2000,
    },
    LineSpeed {
        delay_millis: 150,
        kilobits: 512,
    },
    LineSpeed {
        delay_millis: 600,
        kilobits: 128,
    },
];

pub struct SlowLine;

impl FaultKind for SlowLine {
    fn name(&self) -> &'static str {
        "slow-line"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh, Need::Nodes(2)]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(SPEEDS.len())
    }

    fn target(&self, _variant: usize, rng: &mut Rng, site: &Site) -> Target {
        let has_other_clusters = !site.name.is_empty();
        if has_other_clusters && rng.chance(40) {
            Target::All
        } else {
            Target::single(rng, site)
        }
    }

    fn describe(&self, fault: Fault) -> String {
        let speed = &SPEEDS[fault.variant];
        format!(
            "line of {} has {} ms and {} kbit/s",
            fault.target, speed.delay_millis, speed.kilobits
        )
    }

    fn harm(&self, hit: &Hit) -> Harm {
        match hit.fault.target {
            Target::All => Harm::None,
            _ => Harm::MaybeUnfit,
        }
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let speed = &SPEEDS[hit.fault.variant];
        let delay = Duration::from_millis(speed.delay_millis);
        let others: Vec<String> = (0..cluster.nodes.len())
            .filter(|&host| !hit.includes(host))
            .map(|host| format!("to {}", net::address(host)))
            .collect();

        let mut lines = Vec::new();
        for &host in &hit.hosts {
            let line = DelayLine::open(&cluster.net, &cluster.runtime, host, &others, delay)?;
            line.limit_rate(speed.kilobits)?;
            lines.push(line);
        }

        Ok(Box::new(move |_| {
            let packets = lines
                .into_iter()
                .map(DelayLine::close)
                .sum::<Result<u64>>()?;
            Ok(FaultEvidence::of(
                packets > 0,
                format!("{packets} packets were late"),
            ))
        }))
    }
}
