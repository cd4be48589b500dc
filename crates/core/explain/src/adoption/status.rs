//! The progress of each service, and its next step.

use super::{Instance, MeshAdoption, NAMED, UnknownService, first_callers, listed_callers};
use ikada_api_types::adoption::{
    AdoptionAdvice, AdoptionMode, AdoptionStatus, PlainTextCall, PlainTextOutcome, ServiceAdoption,
};
use ikada_model::mesh::TlsMode;
use ikada_traffic::{
    first_names,
    plain_text::{PlainTextView, is_locked_out, still_calls},
    span,
};
use std::collections::{BTreeMap, BTreeSet};

/// The callers that are listed for each service of a mesh, and for one that is asked for.
const MAX_CALLERS: usize = 50;
const MAX_CALLERS_OF_NAMED: usize = 1000;
/// The cases in which a process that has joined looks like one that has not.
pub(super) const UNLESS_JOINED: &str = "Give `adopt strict` --ignore ADDRESS if a second `join` \
                                        has added the process since, or if the call was a \
                                        container's first or a sidecar's late handshake.";

/// What the reports and policies say about one service.
pub(super) struct ServiceProgress {
    pub mode: AdoptionMode,
    pub callers: Vec<PlainTextCall>,
    pub observed_seconds: Option<u64>,
    pub gaps: Vec<String>,
}

impl MeshAdoption<'_> {
    /// Describes all services or the named one, and lists the first `limit`. The caller adds the
    /// clients with mTLS.
    ///
    /// # Errors
    /// The named service has no sidecar.
    pub fn status(
        &self,
        service: Option<&str>,
        limit: usize,
    ) -> Result<AdoptionStatus, UnknownService> {
        let instances = self.services(service);
        if let Some(name) = service.filter(|_| instances.is_empty()) {
            return Err(UnknownService(name.to_owned()));
        }

        let view = self.view_of(self.world);
        let max_callers = service.map_or(MAX_CALLERS, |_| MAX_CALLERS_OF_NAMED);
        let mut services = Vec::with_capacity(instances.len());
        for (name, instances) in instances {
            ikada_policy::deadline::check();
            let progress = self.progress(&view, &instances);
            services.push(self.describe(name, progress, max_callers));
        }
        services.sort_by_key(|it| it.advice);

        let count = |advice| services.iter().filter(|it| it.advice == advice).count();
        let mut status = AdoptionStatus {
            total: services.len(),
            done: count(AdoptionAdvice::Done),
            locking_out: count(AdoptionAdvice::ReadmitCallers),
            services,
            notes: Vec::new(),
        };
        status.services.truncate(limit);
        Ok(status)
    }

    pub(super) fn progress(
        &self,
        view: &PlainTextView<'_>,
        instances: &[Instance<'_>],
    ) -> ServiceProgress {
        let mut modes = Vec::new();
        let mut observed = Vec::new();
        let mut gaps = Vec::new();
        let mut callers = Vec::new();

        for instance in instances.iter().filter(|it| !it.ports.is_empty()) {
            let Instance { proxy, ports } = instance;
            let policies = view.policies(proxy);
            if let Some(policies) = &policies {
                callers.extend(view.evaluate_with(
                    proxy,
                    policies,
                    &listed_callers(view, instance),
                ));
            }
            modes.extend(ports.iter().map(|port| policies.as_ref()?.mode(*port)));
            observed.extend(ports.iter().map(|port| view.observed_seconds(proxy, *port)));

            let name = proxy.display_name();
            if !(self.is_connected)(proxy) {
                gaps.push(format!(
                    "{name} is not connected, so its latest callers are unknown."
                ));
            } else if let Some(gap) = ports.iter().find_map(|port| view.gap(proxy, *port)) {
                gaps.push(gap.sentence(name));
            }
        }

        if gaps.len() > NAMED {
            let more = gaps.drain(NAMED..).count();
            gaps.push(format!("The reports of {more} more proxies have gaps."));
        }
        ServiceProgress {
            mode: weakest(&modes),
            callers,
            observed_seconds: observed.into_iter().min().flatten(),
            gaps,
        }
    }

    /// Whether strict mTLS would lock this caller out.
    pub(super) fn remains(&self, call: &PlainTextCall) -> bool {
        call.outcome == PlainTextOutcome::Accepted && still_calls(call, self.min_observed_seconds)
    }

    /// The callers that are taken to have joined, each with the time since its last call. Nothing
    /// proves that, so they are named before strict mTLS would reject them.
    pub(super) fn silent_callers(&self, progress: &ServiceProgress) -> Vec<(String, String)> {
        let calls = progress.callers.iter();
        let calls = calls.filter(|it| it.outcome == PlainTextOutcome::Accepted && it.accepted > 0);
        let (remaining, silent): (Vec<_>, Vec<_>) = calls.partition(|call| self.remains(call));
        let remaining = BTreeSet::from_iter(remaining.iter().map(|it| (&it.zone, &it.address)));

        let mut latest = BTreeMap::new();
        for call in silent {
            if !remaining.contains(&(&call.zone, &call.address)) {
                let seconds = latest.entry(call.caller()).or_insert(u64::MAX);
                *seconds = call.seconds_ago.min(*seconds);
            }
        }
        let all = latest.into_iter();
        all.map(|(caller, seconds)| (caller, span(seconds)))
            .collect()
    }

    fn describe(
        &self,
        service: String,
        mut progress: ServiceProgress,
        max_callers: usize,
    ) -> ServiceAdoption {
        let (advice, next_step) = self.advise(&service, &progress);

        let plain_text_total = progress.callers.len();
        progress.callers.sort_by_key(|call| {
            let needs_step = is_locked_out(call) || self.remains(call) || call.bypasses;
            (!needs_step, call.accepted == 0, call.seconds_ago)
        });
        progress.callers.truncate(max_callers);

        ServiceAdoption {
            service,
            mode: progress.mode,
            mtls_clients: Vec::new(),
            plain_text: progress.callers,
            plain_text_total,
            observed_seconds: progress.observed_seconds,
            gaps: progress.gaps,
            advice,
            next_step,
        }
    }

    fn advise(&self, service: &str, progress: &ServiceProgress) -> (AdoptionAdvice, String) {
        let named = |is_meant: &dyn Fn(&PlainTextCall) -> bool| {
            let mut calls = progress.callers.iter().filter(|it| is_meant(it)).peekable();
            calls.peek().is_some().then(|| first_callers(calls))
        };

        if let Some(callers) = named(&is_locked_out) {
            let step = format!(
                "It locks out {callers}. Run {}, or {}.",
                self.command("start", service),
                self.command("allow", &format!("{service} ADDRESS"))
            );
            return (AdoptionAdvice::ReadmitCallers, step);
        }
        if progress.mode == AdoptionMode::NoMtls {
            let step = "Turn on mTLS for the mesh, in the permissive mode.";
            return (AdoptionAdvice::EnableMtls, step.to_owned());
        }

        let escapes_denial = |call: &PlainTextCall| {
            call.bypasses && call.outcome == PlainTextOutcome::Rejected && call.permission.is_some()
        };
        let must_reconnect = |call: &PlainTextCall| {
            call.bypasses && !call.workloads.is_empty() && call.permission.is_none()
        };
        let is_outside = |call: &PlainTextCall| self.remains(call) && call.workloads.is_empty();
        let is_beside_workload = |call: &PlainTextCall| {
            self.remains(call) && !call.workloads.is_empty() && call.seconds_ago == 0
        };
        let has_not_joined = |call: &PlainTextCall| {
            self.remains(call) && call.called_after_join && call.seconds_ago > 0
        };
        let will_be_rejected = |call: &PlainTextCall| {
            call.outcome == PlainTextOutcome::Rejected
                && call.permission.is_none()
                && still_calls(call, self.min_observed_seconds)
        };

        let mut steps = Vec::new();
        if let Some(callers) = named(&escapes_denial) {
            steps.push(format!(
                "Close the connection from {callers}, which bypasses the sidecar and its denial."
            ));
        }
        if let Some(callers) = named(&is_outside) {
            let command = self.command("allow", &format!("{service} ADDRESS"));
            steps.push(format!("Join {callers}, or run {command}."));
        }
        if let Some(callers) = named(&must_reconnect) {
            steps.push(format!(
                "Reconnect {callers}, whose connection bypasses the sidecar."
            ));
        }
        if let Some(callers) = named(&|call| is_beside_workload(call) && !call.bypasses) {
            steps.push(format!(
                "A process on {callers} calls in plain text. Reconnect it if it has joined, and \
                 join it if not."
            ));
        }
        if let Some(callers) = named(&has_not_joined) {
            let command = self.command("allow", &format!("{service} ADDRESS"));
            steps.push(format!(
                "A process on {callers} has called in plain text after the last join there. Join \
                 it, or run {command}. {UNLESS_JOINED}"
            ));
        }

        if !steps.is_empty() {
            (AdoptionAdvice::MoveCallers, steps.join(" "))
        } else if progress.mode == AdoptionMode::Permissive {
            self.advise_without_callers(service, progress)
        } else if let Some(callers) = named(&will_be_rejected) {
            let command = self.command("allow", &format!("{service} ADDRESS"));
            let step = format!("If {callers} still needs it, run {command}. It is rejected now.");
            (AdoptionAdvice::Done, step)
        } else {
            (AdoptionAdvice::Done, "Nothing.".to_owned())
        }
    }

    /// Advises a permissive service that nobody calls in plain text now.
    fn advise_without_callers(
        &self,
        service: &str,
        progress: &ServiceProgress,
    ) -> (AdoptionAdvice, String) {
        let command = self.command("strict", service);
        let Some(observed) = progress
            .observed_seconds
            .filter(|_| progress.gaps.is_empty())
        else {
            let gap = progress.gaps.first().map_or("", String::as_str);
            let step = format!("{gap} Repair that before you run {command}.");
            return (AdoptionAdvice::CompleteReports, step);
        };

        let remaining = Vec::from_iter(progress.callers.iter().filter(|call| self.remains(call)));
        let last_calls = remaining.iter().map(|call| call.seconds_ago);
        let quiet = last_calls.fold(observed, u64::min);
        if remaining.is_empty() && quiet >= self.min_observed_seconds {
            return (
                AdoptionAdvice::MakeStrict,
                self.last_step(&command, progress),
            );
        }

        let mut step = format!(
            "Wait {} more for rare callers, and then run {command}.",
            span(self.min_observed_seconds.saturating_sub(quiet).max(1))
        );
        if !remaining.is_empty() {
            step = format!(
                "A process on {} has called in plain text. Join it, unless it has joined since. \
                 {step}",
                first_callers(remaining)
            );
        }
        (AdoptionAdvice::Wait, step)
    }

    fn last_step(&self, command: &str, progress: &ServiceProgress) -> String {
        let silent = self.silent_callers(progress).into_iter();
        let silent = Vec::from_iter(silent.map(|(caller, age)| format!("{caller} {age} ago")));
        if silent.is_empty() {
            return format!("Run {command}.");
        }
        format!(
            "Check that the processes behind these last calls in plain text have joined: {}. Then \
             run {command}.",
            first_names(&silent, NAMED)
        )
    }
}

/// The mode of a service whose ports have these.
fn weakest(modes: &[Option<TlsMode>]) -> AdoptionMode {
    if modes.is_empty() {
        AdoptionMode::OnlyCalls
    } else if modes.contains(&None) {
        AdoptionMode::NoMtls
    } else if modes.contains(&Some(TlsMode::Permissive)) {
        AdoptionMode::Permissive
    } else {
        AdoptionMode::Strict
    }
}
