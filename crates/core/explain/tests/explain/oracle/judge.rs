//! Compares what Envoys do with what `why`, `diff` and `convert` say.

use super::{
    control::{Configurations, Control, Conversion},
    envoys::Envoys,
    machines::SidecarMachines,
    meshes::{CLIENT, Case, EGRESS, GATEWAY, Mode, PROXIES, Ports, Probe},
    traffic::{Seen, Traffic},
};
use ikada_api_types::explain::{CallPath, CallRoute, Impact, PermissionDecision, Verdict};
use ikada_envoy::{Generated, Memo, type_urls};
use ikada_explain::{Question, Request};
use ikada_model::{Kind, Resource};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A request is repeated until each predicted end has occurred. The rarest has a share of 1 in 24,
/// so chance misses it once in 10^9 calls.
const MAX_SENDS: usize = 500;
const PERMISSIONS: [&str; 2] = ["MeshTrafficPermission", "TrafficPermission"];
/// The names of the counts of services that the client has loaded while a connection waited.
pub const MARKED_USES: &str = "first uses of marked resources";
pub const CATALOGUE_USES: &str = "first uses of the catalogue";

/// A prediction that is false.
pub struct Difference {
    /// The check that fails.
    pub check: &'static str,
    pub text: String,
}

macro_rules! require {
    ($holds:expr, $check:literal, $($text:tt)*) => {
        if !$holds {
            return Err(Difference { check: $check, text: format!("{}: {}", $check, format!($($text)*)) });
        }
    };
}

pub(super) use require;

/// What has become of the requests of one probe.
#[derive(Debug, PartialEq)]
struct Observed {
    ends: BTreeSet<Seen>,
    /// The attempts for a request that fails, if all requests arrive.
    attempts: Option<u64>,
    /// The client is a sidecar with an HTTP listener. Only such a client tells the server its tags.
    sends_tags: bool,
}

impl Observed {
    fn applications(&self) -> BTreeSet<&str> {
        self.ends
            .iter()
            .filter_map(|end| {
                if let Seen::Arrived { application, .. } = end {
                    Some(application.as_str())
                } else {
                    None
                }
            })
            .collect()
    }

    /// The ends, without the difference between a 403, a 503 and a closed connection. Retries hide
    /// some of those by chance.
    fn essence(&self, with_timeouts: bool) -> BTreeSet<Seen> {
        let ends = self.ends.iter().cloned().filter_map(|end| match end {
            Seen::Stopped {
                status: None | Some(403 | 500 | 503),
                ..
            } => None,
            Seen::Arrived {
                application,
                path,
                host,
                ..
            } if !with_timeouts => Some(Seen::Arrived {
                application,
                path,
                host,
                timeout: None,
            }),
            other => Some(other),
        });
        ends.collect()
    }
}

/// One state of a mesh, and its traffic. A probe whose result `why` cannot know has no complete
/// observation.
struct Phase {
    configurations: Configurations,
    observed: Vec<Option<Observed>>,
}

pub struct Oracle {
    pub ports: Ports,
    pub counts: BTreeMap<String, u64>,
    control: Control,
    envoys: Envoys,
    traffic: Traffic,
    /// The cache of generation, which follows a case from one state to the next as that of a node
    /// does.
    memo: Memo,
}

fn seconds(duration: Option<&String>) -> Option<u64> {
    duration?
        .strip_suffix('s')?
        .parse()
        .ok()
        .filter(|seconds| *seconds > 0)
}

/// Whether a request has ended as a decision of this proxy predicts.
pub fn fits(
    probe: &Probe,
    route: Option<&CallRoute>,
    (decision, proxy): (&PermissionDecision, &str),
    seen: &Seen,
) -> bool {
    let end = &decision.end;
    match seen {
        Seen::Stopped { status, location } => {
            decision.verdict != Verdict::Allowed
                && (status, location) == (&end.status, &end.location)
        }
        Seen::Arrived {
            application,
            path,
            host,
            timeout,
        } => {
            // Each proxy that has a timeout replaces the header, and announces the shorter of its
            // two.
            let of_client = route
                .into_iter()
                .flat_map(|route| [&route.timeout, &route.per_try_timeout])
                .filter_map(|one| seconds(one.as_ref()))
                .min();
            // The clients of all zones have the server outside as their application.
            let is_outside =
                proxy == probe.client || proxy.starts_with("client-") || proxy == EGRESS;
            decision.verdict == Verdict::Allowed
                && application == if is_outside { "outside" } else { proxy }
                && path == end.path.as_ref().unwrap_or(&probe.path)
                && end.host.as_ref().is_none_or(|predicted| predicted == host)
                && *timeout == seconds(end.timeout.as_ref()).or(of_client)
        }
    }
}

/// Whether a JSON value has this field with this value at any depth.
fn has_setting(spec: &Value, field: &str, wanted: &Value) -> bool {
    let mut inner = spec
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.values())
        .chain(spec.as_array().into_iter().flatten());
    spec.get(field) == Some(wanted) || inner.any(|inner| has_setting(inner, field, wanted))
}

/// Checks the policies that `why` names for a timeout and retries. Only one policy has a given
/// timeout.
fn check_sources(world: &World, route: &CallRoute) -> Result<(), Difference> {
    let all = |kinds: [Kind; 2]| {
        kinds
            .into_iter()
            .flat_map(|kind| world.list(kind))
            .map(|policy| &**policy)
    };
    if let Some(timeout) = seconds(route.timeout.as_ref()) {
        let spellings = [
            format!("{timeout}s"),
            format!("{}m{}s", timeout / 60, timeout % 60),
        ]
        .map(Value::from);
        let sets_it = |policy: &&Resource| {
            spellings
                .iter()
                .any(|spelling| has_setting(policy.spec.value(), "requestTimeout", spelling))
        };
        let sources: Vec<&str> = all([Kind::MeshTimeout, Kind::Timeout])
            .filter(sets_it)
            .map(Resource::name)
            .collect();
        let is_right = route
            .timeout_policy
            .as_ref()
            .map_or(sources.is_empty() || timeout == 15, |named| {
                sources.contains(&named.name.as_str())
            });
        require!(
            is_right,
            "why names the wrong timeout policy",
            "it is one of {sources:?}: {route:?}"
        );
    }
    let named = route
        .retry_policy
        .as_ref()
        .and_then(|id| all([Kind::MeshRetry, Kind::Retry]).find(|policy| policy.name() == id.name));
    // Without a policy, the installed mesh tries a failed connection five times in all.
    let skips_instances = world.mesh_behaviour("default").is_ikada();
    let only_connects = matches!(route.retry_on.as_deref(), None | Some("connect-failure"));
    let is_default = route.retries <= 1 || (skips_instances && only_connects && route.retries == 4);
    let is_right = named.map_or(is_default, |policy| {
        has_setting(policy.spec.value(), "numRetries", &json!(route.retries))
    });
    require!(is_right, "why names the wrong retry policy", "{route:?}");
    Ok(())
}

impl Oracle {
    pub fn start() -> Oracle {
        let ports = Ports::claim();
        let envoys = Envoys::start(&PROXIES).with_both_modes();
        Oracle::of(ports, envoys, Control::new())
    }

    /// An oracle for the cases of [`Mode::Transparent`].
    pub fn start_on_machines() -> Oracle {
        let ports = Ports::claim();
        let machines = Arc::new(SidecarMachines::start(&ports));
        let envoys = Envoys::start_on(&PROXIES, Some(machines));
        // The firewall does not redirect loopback addresses.
        Oracle::of(ports, envoys, Control::with_virtual_network(240))
    }

    fn of(ports: Ports, envoys: Envoys, control: Control) -> Oracle {
        Oracle {
            counts: BTreeMap::new(),
            control,
            traffic: Traffic::start(&ports, envoys.entrance()),
            envoys,
            memo: Memo::default(),
            ports,
        }
    }

    pub fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    pub fn examine_afresh(&mut self, case: &Case) -> Result<(), Difference> {
        self.envoys.empty().unwrap();
        self.examine(case)
    }

    /// Writes the policies that are valid. Random ones sometimes break a rule.
    fn write(&mut self, mut world: World, policies: &[Value]) -> World {
        for policy in policies {
            match self.control.write(&world, policy) {
                Ok(next) => world = next,
                Err(reason) => self.count(&format!(
                    "rejected {}: {reason}",
                    policy["type"].as_str().unwrap()
                )),
            }
        }
        world
    }

    pub fn examine(&mut self, case: &Case) -> Result<(), Difference> {
        self.memo = Memo::default();
        self.control.begin();
        self.envoys.begin(case.mode);
        let write = |world: World, body: &Value| {
            self.control
                .write(&world, body)
                .unwrap_or_else(|reason| panic!("{reason}: {body}"))
        };
        let world = case.base.iter().fold(self.control.empty.clone(), write);
        let world = self.write(world, &case.policies);
        let world = self.control.settled(world);
        let before = self.observe(&world, case)?;
        if let Some(accepts_changes) = case.conversion {
            self.check_convert(&world, case, accepts_changes, &before)?;
        } else if !case.written.is_empty() || !case.deleted.is_empty() {
            let changed = case
                .deleted
                .iter()
                .fold(self.write(world.clone(), &case.written), |world, policy| {
                    self.control.delete(&world, policy)
                });
            let impact = self.control.impact(&world, &changed);
            let after = self.observe(&self.control.settled(changed.clone()), case)?;
            self.check_diff(case, [&before, &after], &impact)?;
            if case.mode == Mode::Transparent {
                let impact = self.control.impact_by_classes(&world, &changed);
                self.check_diff(case, [&before, &after], &impact)?;
            }
        }
        Ok(())
    }

    /// Configures the proxies, and returns what each has once it uses all services.
    fn load(&mut self, world: &World, mode: Mode) -> Result<Configurations, String> {
        let whole = self.control.configurations(&PROXIES, world, &self.memo)?;
        if mode == Mode::Transparent {
            let deliveries = self.control.deliveries(&PROXIES, world, &self.memo)?;
            self.envoys.deliver(&deliveries)?;
        } else {
            self.envoys.load(&whole)?;
        }
        Ok(whole)
    }

    fn count_first_uses(&mut self, earlier_loads: u64) {
        let status = self.envoys.client_status();
        let name = if status.catalogue {
            CATALOGUE_USES
        } else {
            MARKED_USES
        };
        *self.counts.entry(name.to_owned()).or_default() +=
            status.loads_by_connection - earlier_loads;
    }

    /// Loads a mesh, and checks `why` for each probe.
    fn observe(&mut self, world: &World, case: &Case) -> Result<Phase, Difference> {
        let loaded = self.load(world, case.mode);
        let configurations = loaded.map_err(|text| Difference {
            check: "an accepted mesh does not load",
            text,
        })?;
        let earlier_loads = self.envoys.client_status().loads_by_connection;

        let explainer = self.control.explainer.clone();
        let inquiry = explainer.inquiry(world);
        let mut observed = Vec::new();
        for probe in &case.probes {
            let request = Request {
                method: probe.method.to_owned(),
                path: probe.path.clone(),
                headers: probe.headers.clone(),
            };
            let is_redirected = case.mode.redirects(probe.client);
            let client = probe.client.to_owned();
            let service = probe.service.to_owned();
            let listener = (!is_redirected).then_some(probe.port.into());
            let why = inquiry.why(&Question {
                mesh: "default".to_owned(),
                client,
                service,
                listener,
                request,
                ..Question::default()
            });
            let calls = why.map(|why| why.calls).map_err(|error| Difference {
                check: "why has no answer",
                text: format!("{error}: {probe:?}"),
            })?;
            require!(
                is_redirected || calls.len() == 1,
                "why has several answers for one listener",
                "{probe:?}: {calls:?}"
            );
            // A service can have several virtual IPs and ports. Each outbound of the other mode
            // stands for one of them.
            let call = &calls[self
                .ports
                .outbounds
                .iter()
                .position(|port| *port == probe.port)
                .unwrap_or_default()
                % calls.len()];
            let virtual_ip = call
                .listener
                .as_ref()
                .filter(|_| is_redirected)
                .map(|address| address.parse().unwrap());
            let probe = &Probe {
                virtual_ip,
                ..probe.clone()
            };
            let with_context = |found: Difference| Difference {
                text: format!("{}\n{probe:?}\n{}", found.text, json!(call)),
                ..found
            };
            observed.push(self.check_why(world, probe, call).map_err(with_context)?);
        }

        self.count_first_uses(earlier_loads);
        Ok(Phase {
            configurations,
            observed,
        })
    }

    fn check_why(
        &mut self,
        world: &World,
        probe: &Probe,
        call: &CallPath,
    ) -> Result<Option<Observed>, Difference> {
        if let Some(unknown) = call
            .permissions
            .iter()
            .find(|decision| decision.verdict == Verdict::Unknown)
        {
            // Only a patch, a repeated header, and an application's support of HTTP/2 are beyond
            // `why` in these meshes.
            let has_patch = world
                .list(Kind::MeshProxyPatch)
                .chain(world.list(Kind::ProxyTemplate))
                .next()
                .is_some();
            let is_repeated = probe
                .headers
                .iter()
                .filter(|(name, _)| name.eq_ignore_ascii_case("x-canary"))
                .count()
                > 1;
            let has_cause = has_patch && unknown.reason.contains("patch")
                || is_repeated && unknown.reason.contains("x-canary")
                || unknown.reason.contains("HTTP/2");
            require!(
                has_cause && call.verdict != Verdict::Allowed,
                "why is unknown without a cause",
                "{}",
                unknown.reason
            );
            self.count("calls that are unknown");
            return Ok(None);
        }
        let route = call.route.as_ref();
        if call.listener.is_none() {
            let seen = self.traffic.send(probe);
            require!(
                seen == Seen::Stopped {
                    status: None,
                    location: None
                },
                "why misses a listener",
                "{seen:?}"
            );
            return Ok(Some(Observed {
                ends: [seen].into(),
                attempts: None,
                sends_tags: false,
            }));
        }
        let predicted: Vec<(&PermissionDecision, &str)> = call
            .permissions
            .iter()
            .flat_map(|decision| {
                decision
                    .proxies
                    .iter()
                    .map(move |proxy| (decision, proxy.as_str()))
            })
            .collect();
        // A retry on another instance can hide a failure every time.
        let may_hide = |decision: &PermissionDecision| {
            route.is_some_and(|route| route.retries > 0) && decision.end.status == Some(503)
        };
        let mut missing: Vec<_> = predicted
            .iter()
            .copied()
            .filter(|(decision, _)| !may_hide(decision))
            .collect();
        let mut ends = BTreeSet::new();
        let mut sends = 0;
        while sends < 2 || !missing.is_empty() && sends < MAX_SENDS {
            let seen = self.traffic.send(probe);
            require!(
                predicted.iter().any(|end| fits(probe, route, *end, &seen)),
                "why does not predict a request's end",
                "{seen:?}"
            );
            missing.retain(|end| !fits(probe, route, *end, &seen));
            ends.insert(seen);
            sends += 1;
        }
        require!(
            missing.is_empty(),
            "why predicts an end that no request has",
            "{missing:?}"
        );
        let arrives = |end: &Seen| matches!(end, Seen::Arrived { .. });
        let is_right = match call.verdict {
            Verdict::Allowed => ends.iter().all(arrives),
            Verdict::Depends => {
                ends.iter().any(arrives)
                    && predicted
                        .iter()
                        .any(|(decision, _)| decision.verdict != Verdict::Allowed)
            }
            // The route of a gateway can lead to another service. Only the proxy of `api` has two.
            _ => !ends.iter().any(|end| {
                matches!(
                    end,
                    Seen::Arrived {
                        application,
                        ..
                    } if application.starts_with("web") && probe.service == "web"
                )
            }),
        };
        require!(is_right, "why has the wrong verdict", "{ends:?}");
        self.count(if ends.iter().any(arrives) {
            "calls that arrive"
        } else {
            "calls that stop"
        });
        let attempts = predicted
            .iter()
            .all(|(decision, _)| decision.verdict == Verdict::Allowed)
            .then(|| self.traffic.attempts(probe));
        if let Some((route, attempts)) = route.zip(attempts) {
            let conditions = route.retry_on.iter().flat_map(|on| on.split(','));
            let retries = conditions.map(|on| match on {
                "5xx" | "gateway-error" | "503" => route.retries,
                "first-gateway-error" => route.retries.min(1),
                _ => 0,
            });
            require!(
                attempts == 1 + retries.max().unwrap_or(0),
                "why has the wrong retries",
                "{attempts} attempts"
            );
            check_sources(world, route)?;
        }
        let sends_tags =
            probe.client == CLIENT && route.is_some_and(|route| route.matches.is_some());
        Ok(Some(Observed {
            ends,
            attempts,
            sends_tags,
        }))
    }

    fn check_diff(
        &mut self,
        case: &Case,
        [before, after]: [&Phase; 2],
        impact: &Impact,
    ) -> Result<(), Difference> {
        // `diff` has placeholders instead of certificates.
        let public = |all: &[Generated]| {
            all.iter()
                .filter(|one| one.type_url != type_urls::SECRET)
                .map(|one| one.version)
                .collect::<Vec<_>>()
        };
        for (at, name) in PROXIES.into_iter().enumerate() {
            let old = &before.configurations[at];
            let new = &after.configurations[at];
            let is_listed = impact.proxies.iter().any(|proxy| proxy.id.name == name);
            require!(
                is_listed || public(old) == public(new),
                "diff misses a proxy",
                "{name} is not in {}",
                json!(impact)
            );
            require!(
                !is_listed || old != new,
                "diff lists a proxy that does not change",
                "{name} is in {}",
                json!(impact)
            );
        }
        let is_of_permissions = case
            .written
            .iter()
            .chain(&case.deleted)
            .all(|policy| PERMISSIONS.iter().any(|kind| policy["type"] == *kind));
        for (probe, pair) in case
            .probes
            .iter()
            .zip(before.observed.iter().zip(&after.observed))
        {
            let (Some(old), Some(new)) = pair else {
                continue;
            };
            let context = || {
                format!(
                    "{probe:?}\nbefore {old:?}\nafter {new:?}\n{}",
                    json!(impact)
                )
            };
            if old.essence(true) != new.essence(true) {
                self.count("calls that a change alters");
                require!(
                    !impact.proxies.is_empty(),
                    "diff misses a change of traffic",
                    "{}",
                    context()
                );
            }
            let pairs = || {
                impact
                    .permissions
                    .iter()
                    .filter(|change| probe.client.starts_with(&change.client))
            };
            let is_stopped_for_its_path = old.ends.iter().chain(&new.ends).any(|end| {
                matches!(
                    end,
                    Seen::Stopped {
                        status: Some(307 | 400),
                        ..
                    }
                )
            });
            let reached_before = old.applications();
            let reached_after = new.applications();
            for application in reached_before
                .symmetric_difference(&reached_after)
                .filter(|_| is_of_permissions)
            {
                let of_all = impact.permissions.iter().filter(|change| {
                    change.client == "(any allowed client)" && is_stopped_for_its_path
                });
                let is_listed = pairs().chain(of_all).any(|change| {
                    application.starts_with(&change.service)
                        || change.service == "db" && *application == "api-1"
                });
                self.count("calls whose permission changes");
                require!(
                    is_listed || !impact.incomplete.is_empty(),
                    "diff misses a permission",
                    "{application}: {}",
                    context()
                );
            }
            for change in pairs().filter(|change| change.service == "web" && !change.permissive) {
                for (verdict, reached) in [
                    (change.before, &reached_before),
                    (change.after, &reached_after),
                ] {
                    let is_false = verdict == Verdict::Denied
                        && reached
                            .iter()
                            .any(|application| change.inbound.starts_with(application));
                    require!(
                        !is_false,
                        "diff calls an allowed client denied",
                        "{}",
                        context()
                    );
                }
            }
        }
        Ok(())
    }

    /// A conversion must keep the traffic as it is, apart from what it lists.
    fn check_convert(
        &mut self,
        world: &World,
        case: &Case,
        accepts_changes: bool,
        before: &Phase,
    ) -> Result<(), Difference> {
        let converted = self.control.convert(world, accepts_changes);
        let Conversion {
            plan,
            impact,
            world,
        } = converted.map_err(|text| Difference {
            check: "convert writes an invalid policy",
            text,
        })?;
        self.count(if plan.kept.is_empty() {
            "complete conversions"
        } else {
            "conversions that keep a policy"
        });
        if plan.deleted.is_empty() {
            return Ok(());
        }
        let after = self.observe(&world, case)?;
        for (probe, pair) in case
            .probes
            .iter()
            .zip(before.observed.iter().zip(&after.observed))
        {
            let (Some(old), Some(new)) = pair else {
                continue;
            };
            let is_on_way = |proxy: &String| {
                proxy == probe.client || ![CLIENT, GATEWAY].contains(&proxy.as_str())
            };
            let listed = plan
                .differences
                .iter()
                .filter(|difference| difference.proxies.iter().any(is_on_way))
                .map(|difference| &difference.change);
            let mut has_timeouts = false;
            let mut has_retries = false;
            let mut has_more = false;
            for change in listed.filter(|change| !change.minor) {
                let path = change.path.to_lowercase();
                has_timeouts |= path.contains("timeout");
                has_retries |= path.contains("retry");
                has_more |= !path.contains("timeout") && !path.contains("retry");
            }
            let is_odd = probe
                .path
                .split('?')
                .next()
                .unwrap()
                .contains(['.', '%', '\\', '{']);
            has_more |= is_odd
                && plan
                    .differences
                    .iter()
                    .any(|difference| difference.change.path.contains("normalizePath"));
            has_more |= impact
                .permissions
                .iter()
                .any(|change| probe.client.starts_with(&change.client));
            has_more |= !old.sends_tags
                && plan
                    .notes
                    .iter()
                    .any(|note| note.contains("faults") && note.contains("TCP outbounds"));
            if has_more {
                self.count("calls for which a conversion lists a change");
                continue;
            }
            let [mut old_ends, mut new_ends] =
                [old, new].map(|observed| observed.essence(!has_timeouts));
            // An upgrade gets 403 from a route that answers 404, and 404 without any route. The
            // same request is also sent without the upgrade.
            if probe.headers.iter().any(|(name, _)| name == "upgrade") {
                let not_found = Seen::Stopped {
                    status: Some(404),
                    location: None,
                };
                [&mut old_ends, &mut new_ends]
                    .into_iter()
                    .for_each(|ends| ends.retain(|end| *end != not_found));
            }
            let has_same_attempts = has_retries
                || old
                    .attempts
                    .zip(new.attempts)
                    .is_none_or(|(old, new)| old == new);
            let context = || {
                format!(
                    "{probe:?}\nbefore {old:?}\nafter {new:?}\n{plan:#}\n{}",
                    json!(plan.created)
                )
            };
            require!(
                old_ends == new_ends && has_same_attempts,
                "convert changes traffic",
                "{}",
                context()
            );
            self.count("calls that a conversion keeps");
        }
        Ok(())
    }
}
