//! Nodes answer their proxies or zones late. Those lose their connections, and have to return.

use super::{Fault, FaultEvidence, FaultKind, Hit, Need, Repair, Target};
use crate::{
    bed::{delay_line::DelayLine, net},
    cluster::Cluster,
    rng::Rng,
    topology::Site,
};
use anyhow::Result;
use std::time::Duration;

const DELAY_MILLIS: [u64; 2] = [700, 2000];

pub struct SlowNode;

impl FaultKind for SlowNode {
    fn name(&self) -> &'static str {
        "slow-node"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(DELAY_MILLIS.len())
    }

    fn target(&self, _variant: usize, rng: &mut Rng, _site: &Site) -> Target {
        if rng.chance(50) {
            Target::All
        } else {
            Target::Serving
        }
    }

    fn describe(&self, fault: Fault) -> String {
        format!(
            "answers of {} are {} ms late",
            fault.target, DELAY_MILLIS[fault.variant]
        )
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let port = hit.site.serving_port();
        let delay = Duration::from_millis(DELAY_MILLIS[hit.fault.variant]);
        let answers = [format!("ipproto tcp sport {port}")];

        let mut lines = Vec::new();
        for &host in &hit.hosts {
            lines.push(DelayLine::open(
                &cluster.net,
                &cluster.runtime,
                host,
                &answers,
                delay,
            )?);
            net::reset_connections(host, port)?;
        }
        let handshake = cluster.net.time_to_connect(hit.host(), port, 5 * delay)?;

        Ok(Box::new(move |_| {
            let packets = lines
                .into_iter()
                .map(DelayLine::close)
                .sum::<Result<u64>>()?;
            Ok(FaultEvidence::of(
                handshake >= Some(delay),
                format!("a handshake was late, among {packets} packets"),
            ))
        }))
    }
}
