//! Compares the global's answers to `why` with the traffic of the zones' Envoys.

use super::{
    super::{
        judge::{Difference, fits, require},
        meshes::Dice,
        traffic::{Seen, Traffic},
    },
    layout::Call,
};
use ikada_api_types::explain::{CallPath, PermissionDecision, Verdict};
use ikada_explain::{CallExplainer, Question, Request, WhyError};
use serde_json::json;
use std::collections::BTreeSet;

/// An ingress picks an instance for each connection, which a client keeps for 50 requests. Only a
/// share of a call's requests may take that connection.
const MAX_ROUNDS: usize = 2000;
/// A client leaves an endpoint after three failures, and may have several clusters.
const FAILOVER_SENDS: usize = 200;
/// Only these are beyond `why` in these meshes.
const CAUSES_OF_DOUBT: [&str; 5] = [
    "several zones",
    "patch",
    "HTTP/2",
    "kds-sync",
    "not connected to the global",
];

/// One of the ways in which a call can end, and the proxy that decides so.
type Way<'a> = (&'a PermissionDecision, &'a str);

/// A call, the answer about it, and what has become of its requests.
pub struct Trial {
    pub call: Call,
    /// It is `None` if the global knows no such service.
    pub answer: Option<CallPath>,
    pub ends: BTreeSet<Seen>,
}

pub fn arrives(seen: &Seen) -> bool {
    matches!(seen, Seen::Arrived { .. })
}

/// The end of a request whose connection has failed.
fn is_lost(status: Option<u16>) -> bool {
    matches!(status, None | Some(503))
}

impl Trial {
    pub fn ask(inquiry: &CallExplainer<'_>, call: &Call) -> Result<Trial, Difference> {
        let probe = &call.probe;
        let request = Request {
            method: probe.method.to_owned(),
            path: probe.path.clone(),
            headers: probe.headers.clone(),
        };
        let why = inquiry.why(&Question {
            mesh: "default".to_owned(),
            client: probe.client.to_owned(),
            zone: call.zone.to_owned(),
            service: probe.service.to_owned(),
            listener: Some(probe.port.into()),
            request,
            ..Question::default()
        });
        let is_answered = match &why {
            Ok(why) => why.calls.len() == 1,
            Err(error) => matches!(error, WhyError::NoService { .. }),
        };
        require!(is_answered, "why has no single answer", "{call:?}: {why:?}");
        Ok(Trial {
            call: call.clone(),
            answer: why.ok().and_then(|mut why| why.calls.pop()),
            ends: BTreeSet::new(),
        })
    }

    pub fn verdict(&self) -> Verdict {
        let answer = self.answer.as_ref();
        answer.map_or(Verdict::Unreachable, |answer| answer.verdict)
    }

    /// The decisions about requests that the client's listener takes.
    pub fn decisions(&self) -> impl Iterator<Item = &PermissionDecision> {
        let answer = self.answer.iter().filter(|it| it.listener.is_some());
        answer.flat_map(|answer| &answer.permissions)
    }

    fn ways(&self, standby: bool) -> impl Iterator<Item = Way<'_>> {
        let decisions = self.decisions().filter(move |it| it.standby == standby);
        decisions.flat_map(|it| it.proxies.iter().map(move |proxy| (it, proxy.as_str())))
    }

    /// The reason for which `why` cannot know all ends of the call.
    pub fn doubt(&self) -> Option<&str> {
        let is_unknown = |decision: &&PermissionDecision| decision.verdict == Verdict::Unknown;
        let of_way = self.decisions().find(is_unknown).map(|it| &*it.reason);
        let of_call = self
            .answer
            .as_ref()
            .filter(|it| it.verdict == Verdict::Unknown);
        of_way.or(of_call.map(|answer| &*answer.reason))
    }

    fn fits(&self, way: Way<'_>, seen: &Seen) -> bool {
        let route = self.answer.as_ref().and_then(|it| it.route.as_ref());
        fits(&self.call.probe, route, way, seen)
    }

    fn is_predicted(&self, seen: &Seen) -> bool {
        if self.decisions().next().is_none() {
            return matches!(seen, Seen::Stopped { status: None, .. });
        }
        // A client that cannot connect to its preferred endpoints goes on to the others.
        let fails_over = self.ways(false).any(|(decision, _)| {
            decision.verdict != Verdict::Allowed && is_lost(decision.end.status)
        });
        let standby = self.ways(true).filter(|_| fails_over);
        self.ways(false)
            .chain(standby)
            .any(|way| self.fits(way, seen))
    }

    /// A predicted way that no request has taken yet. A retry or an ejection can hide a failed
    /// connection behind another way.
    fn missing(&self) -> Option<Way<'_>> {
        let may_hide = |decision: &PermissionDecision| {
            decision.verdict != Verdict::Allowed && is_lost(decision.end.status)
        };
        let mut ways = self.ways(false).filter(|(decision, _)| !may_hide(decision));
        ways.find(|way| !self.ends.iter().any(|seen| self.fits(*way, seen)))
    }

    /// Enough requests to make a client leave endpoints that it cannot reach.
    fn least_rounds(&self) -> usize {
        let is_stopped = !self.ends.iter().any(arrives);
        if is_stopped && self.ways(true).next().is_some() {
            8
        } else {
            2
        }
    }

    pub fn describe(&self) -> String {
        let answer = self.answer.as_ref().map(|answer| {
            json!([
                answer.verdict,
                answer.reason,
                answer.backends,
                answer.permissions
            ])
        });
        format!(
            "{:?}\nseen: {:?}\nwhy: {}",
            self.call,
            self.ends,
            json!(answer)
        )
    }

    fn check(&self) -> Result<(), Difference> {
        if let Some(doubt) = self.doubt() {
            let has_cause = CAUSES_OF_DOUBT.iter().any(|cause| doubt.contains(cause));
            require!(
                has_cause && self.verdict() != Verdict::Allowed,
                "why is unknown without a cause",
                "{}",
                self.describe()
            );
            return Ok(());
        }
        let missing = self.missing();
        require!(
            missing.is_none(),
            "why predicts an end that no request has",
            "{missing:?}\n{}",
            self.describe()
        );
        let may_fail = self.decisions().any(|it| it.verdict != Verdict::Allowed);
        let is_right = match self.verdict() {
            Verdict::Allowed => self.ends.iter().all(arrives),
            Verdict::Depends => self.ends.iter().any(arrives) && may_fail,
            _ => !self.ends.iter().any(arrives),
        };
        require!(is_right, "why has the wrong verdict", "{}", self.describe());
        Ok(())
    }

    /// Whether this proxy is the only preferred endpoint, and there are others.
    pub fn fails_over_from(&self, proxy: &str) -> bool {
        self.doubt().is_none()
            && self.ways(false).all(|(_, known)| known == proxy)
            && self.ways(true).next().is_some()
    }

    /// Checks the standby ways while the preferred endpoints are lost. Returns whether a request
    /// has arrived.
    pub fn check_failover(&self, traffic: &Traffic) -> Result<bool, Difference> {
        let is_allowed = self
            .ways(true)
            .any(|(it, _)| it.verdict == Verdict::Allowed);
        for _ in 0..if is_allowed { FAILOVER_SENDS } else { 8 } {
            let seen = traffic.send(&self.call.probe);
            let is_predicted = matches!(seen, Seen::Stopped { status, .. } if is_lost(status))
                || self.ways(true).any(|way| self.fits(way, &seen));
            require!(
                is_predicted,
                "why does not predict a failover",
                "{seen:?}\n{}",
                self.describe()
            );
            if arrives(&seen) {
                return Ok(true);
            }
        }
        require!(
            !is_allowed,
            "why predicts a failover that does not happen",
            "{}",
            self.describe()
        );
        Ok(false)
    }
}

/// Sends requests until each predicted end has occurred. The calls take turns, because they use up
/// the same connections.
pub fn run(trials: &mut [Trial], traffic: &Traffic) -> Result<(), Difference> {
    let mut dice = Dice::new(0);
    for round in 0..MAX_ROUNDS {
        let mut is_done = true;
        for trial in trials.iter_mut().filter(|trial| trial.doubt().is_none()) {
            if round >= trial.least_rounds() && trial.missing().is_none() {
                continue;
            }
            is_done = false;
            // In a fixed order, a round robin would give each call the same endpoint every time.
            if round >= trial.least_rounds() && dice.percent(30) {
                continue;
            }
            let seen = traffic.send(&trial.call.probe);
            require!(
                trial.is_predicted(&seen),
                "why does not predict a request's end",
                "{seen:?}\n{}",
                trial.describe()
            );
            trial.ends.insert(seen);
        }
        if is_done {
            break;
        }
    }
    trials.iter().try_for_each(Trial::check)
}
