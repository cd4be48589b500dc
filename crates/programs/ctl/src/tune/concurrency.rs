//! Compares each Envoy's worker threads with its CPUs and its load.

use super::{
    bounded_table,
    survey::{Proxy, Reading, Workload},
};
use serde::Serialize;
use std::{cmp::Reverse, fmt::Write};

/// The calls per second that one worker should get on average. This is a rule of thumb that leaves
/// room for peaks.
const CALLS_PER_WORKER: u64 = 1000;
/// With two workers, one slow connection does not hold up all others.
const FEWEST_WORKERS: u64 = 2;
/// The average of a shorter time says little about the load.
const MIN_UPTIME_SECONDS: u64 = 600;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The Envoys that were asked. The largest difference from the proposal comes first.
    proxies: Vec<Entry>,
    not_asked: usize,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    mesh: String,
    dataplane: String,
    workers: u64,
    cpus: Option<u64>,
    /// The average since Envoy started. It is absent if that was too recent.
    calls_per_second: Option<u64>,
    #[serde(flatten)]
    advice: Option<Advice>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Advice {
    proposed_workers: u64,
    reason: &'static str,
}

fn advice(
    workers: u64,
    cpus: Option<u64>,
    calls_per_second: Option<u64>,
    is_gateway: bool,
) -> Option<Advice> {
    let most = cpus.unwrap_or(u64::MAX);
    let needed = calls_per_second.map(|rate| rate.div_ceil(CALLS_PER_WORKER).max(1));
    let (proposed_workers, reason) = match needed {
        // A gateway usually has its machine to itself, and takes the peaks of outside traffic.
        Some(needed) if !is_gateway && workers > needed.saturating_mul(2) => (
            needed.max(FEWEST_WORKERS).min(most),
            "Most workers are idle, and each keeps its own connections.",
        ),
        _ if workers > most => (most, "There are more workers than CPUs."),
        Some(needed) if workers < needed && workers == most => {
            (workers, "The load needs more CPUs or more instances.")
        }
        Some(needed) if workers < needed => {
            (needed.min(most), "The load is high for these workers.")
        }
        _ => return None,
    };
    Some(Advice {
        proposed_workers,
        reason,
    })
}

impl Entry {
    fn new(mesh: &str, proxy: &Proxy, reading: Reading) -> Entry {
        let calls_per_second = (reading.uptime_seconds >= MIN_UPTIME_SECONDS)
            .then(|| reading.calls / reading.uptime_seconds);
        let advice = advice(
            reading.workers,
            proxy.cpus,
            calls_per_second,
            proxy.is_gateway,
        );
        Entry {
            mesh: mesh.to_owned(),
            dataplane: proxy.name.clone(),
            workers: reading.workers,
            cpus: proxy.cpus,
            calls_per_second,
            advice,
        }
    }
}

impl Report {
    pub fn new(workloads: &[Workload]) -> Report {
        let all = || {
            workloads.iter().flat_map(|workload| {
                workload
                    .proxies
                    .iter()
                    .map(move |proxy| (&workload.mesh, proxy))
            })
        };
        let mut proxies: Vec<Entry> = all()
            .filter_map(|(mesh, proxy)| {
                Some(Entry::new(mesh, proxy, *proxy.reading.as_ref().ok()?))
            })
            .collect();
        proxies.sort_by_key(|entry| {
            Reverse(
                entry
                    .advice
                    .as_ref()
                    .map(|advice| advice.proposed_workers.abs_diff(entry.workers)),
            )
        });
        Report {
            not_asked: all().count() - proxies.len(),
            proxies,
        }
    }

    pub fn text(&self, limit: usize) -> String {
        let known =
            |number: Option<u64>| number.map_or("unknown".to_owned(), |number| number.to_string());
        let row = |entry: &Entry| {
            let Advice {
                proposed_workers,
                reason,
            } = entry.advice.as_ref()?;
            let numbers = [
                entry.cpus,
                entry.calls_per_second,
                Some(entry.workers),
                Some(*proposed_workers),
            ]
            .map(known);
            Some(
                [entry.mesh.clone(), entry.dataplane.clone()]
                    .into_iter()
                    .chain(numbers)
                    .chain([(*reason).to_owned()])
                    .collect::<Vec<_>>(),
            )
        };
        let rows: Vec<Vec<String>> = self.proxies.iter().filter_map(row).collect();
        let mut out = match rows.len() {
            0 => format!(
                "Envoys checked: {}. None needs another number of workers.\n",
                self.proxies.len()
            ),
            _ => {
                let table = bounded_table(
                    &[
                        "MESH",
                        "DATAPLANE",
                        "CPUS",
                        "CALLS/S",
                        "WORKERS",
                        "PROPOSED",
                        "REASON",
                    ],
                    rows,
                    limit,
                );
                table
                    + "\nSet the number with --concurrency of ikada-dp or kuma-dp. The load is the \
                       average since Envoy started, not its peak.\n"
            }
        };
        let count =
            |lacks: fn(&Entry) -> bool| self.proxies.iter().filter(|entry| lacks(entry)).count();
        let gaps = [
            (self.not_asked, "Proxies that could not be asked"),
            (
                count(|entry| entry.calls_per_second.is_none()),
                "Envoys that started too recently to judge their load",
            ),
            (
                count(|entry| entry.cpus.is_none()),
                "Envoys judged by their load alone, because kuma-dp and older ikada-dp do not \
                 report CPUs",
            ),
        ];
        for (number, what) in gaps.into_iter().filter(|(number, _)| *number > 0) {
            writeln!(out, "{what}: {number}.").ok();
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_follow_the_load_within_the_cpus() {
        let proposed = |workers, cpus, rate, is_gateway| {
            advice(workers, cpus, rate, is_gateway).map(|advice| advice.proposed_workers)
        };
        assert_eq!(proposed(64, Some(64), Some(10), false), Some(2));
        assert_eq!(proposed(64, None, Some(5500), false), Some(6));
        assert_eq!(proposed(64, Some(64), Some(10), true), None);
        assert_eq!(proposed(64, Some(64), None, false), None);
        assert_eq!(proposed(8, Some(4), None, true), Some(4));
        assert_eq!(proposed(2, Some(4), Some(9000), false), Some(4));
        assert_eq!(proposed(4, Some(4), Some(9000), false), Some(4));
        assert_eq!(
            [1, 2].map(|workers| proposed(workers, Some(8), Some(0), false)),
            [None, None]
        );
    }
}
