//! Reads the callers in plain text that sidecars have reported, and says what the policies do with
//! them. Every tool that names such a caller gets it here.

use crate::observed::span;
use ikada_api_types::adoption::{PlainTextCall, PlainTextOutcome};
use ikada_model::{
    Dataplane, DataplaneInsight, Key, Kind, Resource, Timestamp,
    plain_text::{MAX_CALLERS, PlainTextCaller, PlainTextReport, RETENTION},
};
use ikada_policy::plain_text::{PlainTextPolicies, PlainTextVerdict};
use ikada_topology::{source_ips, zone_of};
use ikada_world::World;
use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

/// A caller that has been silent for longer is not calling now.
pub const CURRENT_SECONDS: u64 = 15 * 60;
/// The default for [`still_calls`]. It covers a nightly job.
pub const QUIET_SECONDS: u64 = 25 * 3600;
/// For this long after a Dataplane's creation, its join may be under way.
const JOIN_MARGIN_SECONDS: i64 = 3600;

/// One mesh, in the world of a zone or of a global.
pub struct PlainTextView<'w> {
    world: &'w World,
    mesh: &'w str,
    /// It is `None` on a global.
    own_zone: Option<&'w str>,
    now: Timestamp,
    /// The workloads at the addresses that were asked about, in each zone.
    machines: RefCell<HashMap<ZoneAddress, Option<Arc<MachineWorkloads>>>>,
}

type ZoneAddress = (String, IpAddr);

/// The workloads at one address.
#[derive(Default)]
struct MachineWorkloads {
    services: BTreeSet<String>,
    /// When the newest of their Dataplanes was created. That is later than its join if it has
    /// registered again after a long absence, or has reached a global late. A second `join` of a
    /// workload does not change it.
    last_join: Timestamp,
}

/// Why the callers of a proxy may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportGap {
    /// It runs `kuma-dp`, or its `ikada-dp` cannot see the callers of a port.
    NotReported,
    /// Its list has lost a caller that had reached the application, so many seconds ago.
    Overflow(u64),
}

impl ReportGap {
    /// Says so in a sentence about the named proxy.
    pub fn sentence(self, proxy: &str) -> String {
        match self {
            ReportGap::NotReported => format!(
                "{proxy} does not report its callers. That takes a connected ikada-dp of this \
                 release, and mTLS."
            ),
            ReportGap::Overflow(seconds) => format!(
                "{proxy} had more than {MAX_CALLERS} callers {} ago, so some are missing.",
                span(seconds)
            ),
        }
    }
}

impl<'w> PlainTextView<'w> {
    /// `own_zone` is the zone whose world this is, and `None` on a global.
    pub fn new(world: &'w World, mesh: &'w str, own_zone: Option<&'w str>, now: Timestamp) -> Self {
        PlainTextView {
            world,
            mesh,
            own_zone,
            now,
            machines: RefCell::default(),
        }
    }

    pub fn proxies(&self) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
        self.world.list_in(Kind::Dataplane, self.mesh)
    }

    /// What a proxy has last reported.
    pub fn report(&self, proxy: &Resource) -> Option<&'w PlainTextReport> {
        let key = Key::new(Kind::DataplaneInsight, self.mesh, proxy.name());
        let insight = self.world.get(&key)?.view::<DataplaneInsight>()?;
        insight.plain_text.as_deref()
    }

    /// The policies of a Dataplane, which need not be stored.
    pub fn policies<'p>(&self, proxy: &'p Resource) -> Option<PlainTextPolicies<'p>>
    where
        'w: 'p,
    {
        PlainTextPolicies::new(self.world, proxy, zone_of(proxy, self.own_zone))
    }

    /// The callers of all proxies. It costs little for a proxy without any.
    pub fn all_calls(&self) -> impl Iterator<Item = PlainTextCall> {
        self.proxies().flat_map(|proxy| self.calls(proxy))
    }

    /// The callers of one proxy.
    pub fn calls(&self, proxy: &Resource) -> Vec<PlainTextCall> {
        self.evaluate(proxy, self.callers(proxy))
    }

    /// The callers of one proxy, as it has reported them.
    pub fn callers(&self, proxy: &Resource) -> &'w [PlainTextCaller] {
        self.report(proxy).map_or(&[], |it| &it.callers)
    }

    /// Some callers of one proxy. The others cost little, as those of a port scan should.
    pub fn calls_where(
        &self,
        proxy: &Resource,
        is_wanted: impl Fn(&PlainTextCaller) -> bool,
    ) -> Vec<PlainTextCall> {
        let callers = self.callers(proxy).iter().filter(|it| is_wanted(it));
        self.evaluate(proxy, &Vec::from_iter(callers.cloned()))
    }

    /// The seconds since a caller's last call. They are 0 while it is calling.
    pub fn seconds_ago(&self, caller: &PlainTextCaller) -> u64 {
        if caller.is_active || caller.bypasses {
            return 0;
        }
        self.seconds_since(caller.last_call)
    }

    /// Says what the policies do with these callers of a proxy, which are sorted by port.
    pub fn evaluate(&self, proxy: &Resource, callers: &[PlainTextCaller]) -> Vec<PlainTextCall> {
        if callers.is_empty() {
            return Vec::new();
        }
        let policies = self.policies(proxy);
        policies.map_or_else(Vec::new, |it| self.evaluate_with(proxy, &it, callers))
    }

    /// The same for a caller that has the proxy's [`Self::policies`] already.
    pub fn evaluate_with(
        &self,
        proxy: &Resource,
        policies: &PlainTextPolicies<'_>,
        callers: &[PlainTextCaller],
    ) -> Vec<PlainTextCall> {
        let mut calls = Vec::with_capacity(callers.len());
        for of_port in callers.chunk_by(|a, b| a.port == b.port) {
            let port = of_port[0].port;
            let Some(service) = service_at(proxy, port) else {
                continue;
            };
            let mode = policies.mode(port);
            let rules = policies.address_rules(port);

            for caller in of_port {
                let verdict = mode.map(|mode| rules.decide(mode, caller.address));
                let verdict = verdict.unwrap_or(PlainTextVerdict::Accepted);
                calls.push(self.call(proxy, &service, caller, &verdict));
            }
        }
        calls.retain(|call| call.seconds_ago < RETENTION.as_secs());
        calls
    }

    fn call(
        &self,
        proxy: &Resource,
        service: &str,
        caller: &PlainTextCaller,
        verdict: &PlainTextVerdict,
    ) -> PlainTextCall {
        let zone = zone_of(proxy, self.own_zone);
        let workloads = self.workloads_at(proxy, caller.address);

        PlainTextCall {
            service: service.to_owned(),
            proxy: proxy.name().to_owned(),
            zone: zone.to_owned(),
            port: caller.port,
            address: caller.address.to_string(),
            called_after_join: !workloads.is_empty() && self.has_called_after_join(proxy, caller),
            workloads,
            outcome: match verdict {
                PlainTextVerdict::Accepted => PlainTextOutcome::Accepted,
                PlainTextVerdict::Allowed(_) => PlainTextOutcome::Allowed,
                PlainTextVerdict::Rejected | PlainTextVerdict::Denied(_) => {
                    PlainTextOutcome::Rejected
                }
            },
            permission: verdict.permission().map(|it| it.display_name().to_owned()),
            seconds_ago: self.seconds_ago(caller),
            was_rejected: caller.is_rejected,
            bypasses: caller.bypasses,
            accepted: caller.accepted,
            rejected: caller.rejected,
        }
    }

    /// Whether a caller has begun a call long after both ends had joined. The called end counts,
    /// because even workloads send plain text to a port while it joins.
    fn has_called_after_join(&self, proxy: &Resource, caller: &PlainTextCaller) -> bool {
        let report = self.report(proxy);
        let observed = report.and_then(|it| it.observed_since(caller.port));
        let Some((observed, machine)) = observed.zip(self.machine_at(proxy, caller.address)) else {
            return false;
        };

        let joined = machine.last_join.max(proxy.creation_time).max(observed);
        let is_later = |start: Timestamp| start.seconds() - joined.seconds() > JOIN_MARGIN_SECONDS;
        caller.last_start.is_some_and(is_later)
    }

    /// The other services on the machine that a proxy sees at this address.
    pub fn workloads_at(&self, proxy: &Resource, address: IpAddr) -> Vec<String> {
        let Some(machine) = self.machine_at(proxy, address) else {
            return Vec::new();
        };
        let services = &machine.services;

        // A workload's calls to its own ports pass no sidecar, so the caller is another process.
        if source_ips(proxy).contains(&machine_of(proxy, address)) {
            return services.difference(&services_of(proxy)).cloned().collect();
        }
        services.iter().cloned().collect()
    }

    fn machine_at(&self, proxy: &Resource, address: IpAddr) -> Option<Arc<MachineWorkloads>> {
        let zone = zone_of(proxy, self.own_zone);
        let address = machine_of(proxy, address);

        let mut machines = self.machines.borrow_mut();
        let known = machines.entry((zone.to_owned(), address));
        known
            .or_insert_with(|| self.find_machine(zone, address).map(Arc::new))
            .clone()
    }

    fn find_machine(&self, zone: &str, address: IpAddr) -> Option<MachineWorkloads> {
        let mut found = None;
        for proxy in self.world.dataplanes_at(self.mesh, &address.to_string()) {
            if zone_of(proxy, self.own_zone) == zone && source_ips(proxy).contains(&address) {
                let machine: &mut MachineWorkloads = found.get_or_insert_default();
                machine.services.extend(services_of(proxy));
                machine.last_join = machine.last_join.max(proxy.creation_time);
            }
        }
        found
    }

    /// For how long a proxy has seen the callers of a port.
    pub fn observed_seconds(&self, proxy: &Resource, port: u16) -> Option<u64> {
        let since = self.report(proxy)?.observed_since(port)?;
        Some(self.seconds_since(since))
    }

    /// Why the callers of a port may be incomplete.
    pub fn gap(&self, proxy: &Resource, port: u16) -> Option<ReportGap> {
        let report = self.report(proxy);
        let Some(report) = report.filter(|it| it.observed_since(port).is_some()) else {
            return Some(ReportGap::NotReported);
        };

        let seconds = self.seconds_since(report.lost_accepted?);
        (seconds < RETENTION.as_secs()).then_some(ReportGap::Overflow(seconds))
    }

    fn seconds_since(&self, time: Timestamp) -> u64 {
        u64::try_from(self.now.seconds() - time.seconds()).unwrap_or_default()
    }
}

/// The address of the machine that a proxy sees at this address. At loopback, that is its own.
pub fn machine_of(proxy: &Resource, address: IpAddr) -> IpAddr {
    if !address.is_loopback() {
        return address;
    }
    source_ips(proxy).first().copied().unwrap_or(address)
}

/// The names under which a proxy calls.
pub fn services_of(proxy: &Resource) -> BTreeSet<String> {
    let dataplane = proxy.view::<Dataplane>();
    dataplane.map_or_else(BTreeSet::new, |it| it.identities(&proxy.labels))
}

/// The service of a proxy's inbound on this port. It is `None` if there is no such inbound.
pub fn service_at(proxy: &Resource, port: u16) -> Option<String> {
    let mut inbounds = proxy.view::<Dataplane>()?.networking.ports();
    let inbound = inbounds.find(|it| it.port == u32::from(port))?;

    let service = inbound.service().map(str::to_owned);
    let service = service.or_else(|| services_of(proxy).pop_first());
    Some(service.unwrap_or_else(|| proxy.display_name().to_owned()))
}

/// Whether a caller still needs plain text, as far as anybody knows.
///
/// A machine outside the mesh does until it is forgotten, and so does a process that has called
/// after the last join of its machine. Any other caller on a machine with a workload has probably
/// joined if it has been silent for `quiet_seconds`.
pub fn still_calls(call: &PlainTextCall, quiet_seconds: u64) -> bool {
    let has_reached_application = call.accepted > 0 || call.bypasses;
    let has_not_joined = call.workloads.is_empty() || call.called_after_join;
    has_reached_application && (has_not_joined || call.seconds_ago <= quiet_seconds)
}

/// Whether a caller has ever reached the application. Those of a port scan have not.
pub fn is_known(caller: &PlainTextCaller) -> bool {
    caller.accepted > 0 || caller.bypasses
}

/// Whether a caller that once got through fails now, or will when it reconnects.
///
/// A denial is somebody's decision. A caller on a machine with a workload reconnects with mTLS, and
/// has probably joined if its rejections have stopped.
pub fn is_locked_out(call: &PlainTextCall) -> bool {
    let is_outside = call.workloads.is_empty();
    let recent_seconds = if is_outside {
        QUIET_SECONDS
    } else {
        CURRENT_SECONDS
    };
    let has_failed = call.was_rejected && call.seconds_ago <= recent_seconds;

    call.outcome == PlainTextOutcome::Rejected
        && call.permission.is_none()
        && call.accepted > 0
        && (has_failed || call.bypasses && is_outside)
}

/// Puts the callers that are locked out first, and those that were only ever rejected last.
pub fn sort_by_urgency(calls: &mut [PlainTextCall]) {
    calls.sort_by_key(|call| {
        let is_needed = still_calls(call, QUIET_SECONDS);
        (!is_needed, call.outcome, !call.bypasses, call.seconds_ago)
    });
}

/// When a caller was seen. It completes a sentence that begins with the caller.
pub fn last_seen(call: &PlainTextCall) -> String {
    match call.seconds_ago {
        _ if call.bypasses => "has a connection open that bypasses the sidecar".to_owned(),
        0 => "is calling now".to_owned(),
        seconds => format!("last called {} ago", span(seconds)),
    }
}

/// The command that lets an address call one port in plain text.
pub fn allow_command(mesh: &str, service: &str, address: &str, port: u16) -> String {
    let command = format!("ikadactl adopt allow {service} {address} --port {port}");
    match mesh {
        "default" => command,
        mesh => format!("{command} --mesh {mesh}"),
    }
}
