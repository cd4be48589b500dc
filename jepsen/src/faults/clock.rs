//! A node's wall clock steps forward or back, and returns.

use super::{Evidence, Fault, FaultKind, Harm, Hit, Need, Repair};
use crate::{bed, cluster::Cluster, cluster::READY, http::Ask, rng::Rng};
use anyhow::{Context, Result};
use ikada_harness::Wait;
use std::{process::Command, time::UNIX_EPOCH};

const HOUR: i64 = 3600;
const YEAR: i64 = 366 * 24 * HOUR;
/// A node must be unfit if its clock is this many seconds away from those of its peers.
const UNFIT_OFFSET: i64 = 600;

pub static OFFSET: WrongClock = WrongClock {
    name: "clock",
    needs: &[Need::FakeClock],
    offsets: &[-HOUR, -60, -2, 2, 60, HOUR],
};
/// These steps exceed the lifetimes of certificates, and only peers can show that they are wrong.
pub static JUMP: WrongClock = WrongClock {
    name: "clock-jump",
    needs: &[Need::Mesh, Need::FakeClock, Need::Nodes(3)],
    offsets: &[-YEAR, -48 * HOUR, -2 * HOUR, 2 * HOUR, 48 * HOUR, YEAR],
};

pub struct WrongClock {
    name: &'static str,
    needs: &'static [Need],
    /// The seconds of each variant.
    offsets: &'static [i64],
}

impl FaultKind for WrongClock {
    fn name(&self) -> &'static str {
        self.name
    }

    fn needs(&self) -> &'static [Need] {
        self.needs
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(self.offsets.len())
    }

    fn describe(&self, fault: Fault) -> String {
        format!(
            "clock of {} wrong by {:+} s",
            fault.target, self.offsets[fault.variant]
        )
    }

    fn harm(&self, hit: &Hit) -> Harm {
        let is_far = self.offsets[hit.fault.variant].abs() >= UNFIT_OFFSET;
        if is_far && hit.site.hosts.len() >= 3 {
            Harm::Unfit
        } else {
            Harm::MaybeUnfit
        }
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let host = hit.host();
        let offset = self.offsets[hit.fault.variant];
        cluster.nodes[host].set_clock(offset)?;

        Ok(Box::new(move |cluster| {
            let node = &cluster.nodes[host];
            let wait = Wait::new("the node shows the wrong time", READY);
            let mut is_shown = false;
            while !is_shown && node.wanted && !node.is_stopped() && wait.retry_blocking("").is_ok()
            {
                is_shown = shows_offset(cluster, host, offset).unwrap_or(false);
            }

            node.set_clock(0)?;
            Ok(Evidence::of(is_shown, "the API's Date header was as wrong"))
        }))
    }
}

fn shows_offset(cluster: &Cluster, host: usize, offset: i64) -> Result<bool> {
    let before = UNIX_EPOCH.elapsed()?.as_secs();
    let answer = cluster.ask(host, &Ask::get("/"))?;
    let after = UNIX_EPOCH.elapsed()?.as_secs();

    let date = answer.headers.get("date").context("no Date header")?;
    let shown: i64 =
        bed::output(Command::new("date").args(["+%s", "-d", date.to_str()?]))?.parse()?;
    Ok((before..=after).contains(&u64::try_from(shown - offset)?))
}
