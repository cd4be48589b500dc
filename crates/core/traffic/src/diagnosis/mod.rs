//! The one diagnosis of failing calls. It does no I/O.
//!
//! [`diagnose`] first finds the parts that have a fault, each by evidence about that part:
//! `proxies`, `instances`, `connections`, `zones` and `tunnels`. Then `calls` gives each client's
//! failures to the faults on their path. Failures that no fault explains get the cause `unknown`,
//! and so does a proxy that could not be read. At last, `chains` gives the faults of callers to
//! their roots.

mod calls;
mod chains;
mod connections;
mod evidence;
mod fault;
mod health_checks;
mod instances;
mod proxies;
mod rejections;
mod sent;
mod tunnels;
mod zones;

pub use evidence::{CallingProxy, MeshEvidence, ProxyEvidence, ProxyReading, ProxyState};
pub use fault::{DiagnosedFault, describe, explanation};
pub use sent::FailedCall;
pub use zones::ZonePair;

use crate::{Directory, Meter, meter::MeterWindow, top::tally::Tally};
use chains::OwnFailures;
use health_checks::{CheckedCalls, FailedHealthCheck};
use ikada_api_types::{incident::IncidentCause, service_map::ZoneCoverage, top::FailingEndpoint};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The diagnosis looks at so many seconds, so that it follows a repair quickly. If those have too
/// few calls, it takes the whole window of the rates.
const RECENT_SECONDS: f64 = 5.0;
const RECENT_CALLS: f64 = 8.0;
/// An interval that is longer mixes a new fault with the time before it.
const MAX_INTERVAL_SECONDS: f64 = 3.0;
/// Fewer failures, or a smaller share of the calls, are no incident.
const MIN_FAILURES: f64 = 3.0;
const MIN_SHARE: f64 = 0.05;

/// The result for one mesh.
#[derive(Default)]
pub struct MeshDiagnosis {
    /// The worst comes first.
    pub faults: Vec<DiagnosedFault>,
    /// The addresses that are at fault for failed connections.
    pub endpoints: Vec<FailingEndpoint>,
    /// The addresses through which calls or probes between two zones have got answers.
    pub reached: BTreeMap<ZonePair, BTreeSet<String>>,
    /// The nodes whose instances have answered calls.
    pub answering: BTreeSet<usize>,
    /// Something looks wrong, and readings of the next few seconds may decide it.
    pub is_provisional: bool,
}

/// The diagnosis of a mesh, and how many proxies it rests on.
pub struct MeshCalls {
    pub mesh: String,
    pub directory: Arc<Directory>,
    pub zones: Vec<ZoneCoverage>,
    pub diagnosis: MeshDiagnosis,
}

/// The state of one diagnosis.
struct Analysis<'a> {
    evidence: &'a MeshEvidence<'a>,
    callers: Vec<(CallingProxy<'a>, &'a ProxyReading)>,
    /// The proxies of each node.
    instances: BTreeMap<usize, Vec<usize>>,
    /// What has reached each proxy, by its node and its index.
    received: BTreeMap<(usize, usize), RecentCalls>,
    /// The position of each fault in the result, by its id.
    positions: BTreeMap<String, usize>,
    /// The faults of each node's instances, and of the paths to them.
    of_node: BTreeMap<usize, BTreeSet<usize>>,
    /// The faults of each proxy itself.
    of_proxy: BTreeMap<usize, BTreeSet<usize>>,
    /// The failed calls that each proxy has made.
    own_failures: BTreeMap<usize, OwnFailures>,
    failed_health_checks: BTreeMap<CheckedCalls<'a>, FailedHealthCheck>,
    result: MeshDiagnosis,
}

/// Rates, and the time over which they were measured.
struct RecentCalls {
    tally: Tally,
    seconds: f64,
    /// The time between the last two readings.
    last_interval: f64,
    /// Most failures are in that interval. Other proxies may have been read before they began, and
    /// failed TCP connections show only in an interval without any answer.
    are_failures_new: bool,
}

impl RecentCalls {
    fn of(meter: &Meter, count: impl Fn(MeterWindow<'_>) -> Tally) -> RecentCalls {
        let last = meter.latest(0.0);
        let within = |window: MeterWindow<'_>| {
            let tally = count(window);
            let failures = tally.failed() * window.seconds();

            RecentCalls {
                are_failures_new: failures > 0.0
                    && count(last).failed() * last.seconds() > 0.75 * failures,
                tally,
                seconds: window.seconds(),
                last_interval: last.seconds(),
            }
        };

        let recent = within(meter.latest(RECENT_SECONDS));
        let count = recent.count(recent.tally.calls);
        if recent.is_recovered() || count + recent.tally.waiting >= RECENT_CALLS {
            return recent;
        }

        // The earlier calls only add weight to the symptoms that the latest have.
        let mut all = within(meter.window());
        if recent.tally.has_failures() {
            all.tally.keep_symptoms_of(&recent.tally);
            return all;
        }

        // Failures that successes have followed are over, also if the calls have stopped since.
        let mut later = recent;
        while all.tally.has_failures()
            && !later.tally.has_failures()
            && later.seconds + 0.01 < all.seconds
        {
            later = within(meter.latest(later.seconds + 0.01));
            if later.is_recovered() {
                return later;
            }
        }
        all
    }

    fn is_recovered(&self) -> bool {
        self.count(self.tally.calls) >= MIN_FAILURES && !self.tally.has_failures()
    }

    fn count(&self, rate: f64) -> f64 {
        (rate * self.seconds).round()
    }

    /// Such as "12 of 30 calls in 5 s".
    fn describe(&self, rate: f64) -> String {
        let all = self.count(self.tally.calls);
        format!(
            "{} of {all} calls in {:.0} s",
            self.count(rate).min(all),
            self.seconds
        )
    }
}

/// Finds why the calls of a mesh fail.
pub fn diagnose(evidence: &MeshEvidence<'_>) -> MeshDiagnosis {
    let mut analysis = Analysis {
        evidence,
        callers: Vec::new(),
        instances: BTreeMap::new(),
        received: BTreeMap::new(),
        positions: BTreeMap::new(),
        of_node: BTreeMap::new(),
        of_proxy: BTreeMap::new(),
        own_failures: BTreeMap::new(),
        failed_health_checks: BTreeMap::new(),
        result: MeshDiagnosis::default(),
    };

    analysis.find_wrong_clocks();
    analysis.find_stopped_proxies();
    analysis.examine_instances();
    analysis.callers =
        evidence.callers(|index| evidence.focus.is_client(index) || analysis.fails_calls(index));
    analysis.examine_connections();
    analysis.examine_zone_proxies();
    analysis.explain_calls();
    analysis.report_rejections();
    analysis.report_failed_lookups();
    analysis.report_unread_proxies();

    let of_sent_call = evidence.sent.map(|call| analysis.explain_sent_call(call));

    let roots_of = analysis.join_chains();
    let wanted = of_sent_call.map(|mut positions| {
        let roots = Vec::from_iter(positions.iter().filter_map(|it| roots_of.get(it)).flatten());
        positions.extend(roots);
        positions
    });

    let mut result = analysis.result;
    result.faults.retain(|fault| {
        let position = &analysis.positions[&fault.incident.id];
        !roots_of.contains_key(position) && wanted.as_ref().is_none_or(|it| it.contains(position))
    });
    for fault in &mut result.faults {
        fault.complete(evidence.directory);
    }
    result.faults.sort_by_key(|fault| {
        (
            Reverse(fault.incident.severity),
            fault.has_own_failures,
            Reverse(fault.affected.len()),
            fault.incident.cause == IncidentCause::Unknown,
            Reverse(fault.incident.failed.to_bits()),
        )
    });
    result
}

impl Analysis<'_> {
    /// Whether calls fail or wait at a proxy. Its own calls may then say why.
    fn fails_calls(&self, index: usize) -> bool {
        let nodes = &self.evidence.directory.proxies[index].inbound_nodes;
        let mut received = nodes
            .iter()
            .filter_map(|it| self.received.get(&(*it, index)));

        self.of_proxy.contains_key(&index) || received.any(|it| it.tally.has_failures())
    }

    /// Whether failures at this rate are an incident.
    fn is_significant(&mut self, calls: &RecentCalls, rate: f64) -> bool {
        let count = calls.count(rate);

        if count == 0.0 || rate < MIN_SHARE * calls.tally.calls {
            return false;
        }

        let is_significant = count >= MIN_FAILURES;
        self.result.is_provisional |= calls.last_interval > MAX_INTERVAL_SECONDS
            || calls.are_failures_new
            || (!is_significant && calls.seconds < RECENT_SECONDS);
        is_significant || (count > 1.0 && rate >= calls.tally.calls)
    }
}
