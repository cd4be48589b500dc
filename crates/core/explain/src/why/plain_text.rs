//! Answers a question whose client is an address, and says what sidecars have seen in plain text.
//!
//! Such a call begins at an inbound of each instance, whose listener decides. The policies only
//! supply the reason.

use super::{
    CallExplainer, Question, WhyError,
    chain::ProxiedCall,
    conclusion::{conclusion, unreachable},
    journey::{CallSource, PathProxy, PreviousHop, TOO_LATE, combine},
    outbound::resources_named,
    ports::ProxyPort,
};
use crate::permission::plain;
use ikada_api_types::{
    adoption::PlainTextCall,
    explain::{CallPath, PermissionDecision, Verdict, Why},
};
use ikada_model::{Kind, Kri, MeshService, Resource, now};
use ikada_policy::plain_text::{PlainTextPolicies, PlainTextVerdict};
use ikada_topology::{ServiceInstance, source_ips};
use ikada_traffic::{
    plain_text::{
        PlainTextView, QUIET_SECONDS, allow_command, last_seen, machine_of, service_at, still_calls,
    },
    span,
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

/// An answer has this many notes about single calls.
const MAX_NOTED_CALLS: usize = 5;

fn port_of(instance: &ServiceInstance<'_>) -> u16 {
    u16::try_from(instance.inbound.port).unwrap_or_default()
}

fn call_notes(calls: &[PlainTextCall]) -> Vec<String> {
    let note = |call: &PlainTextCall| {
        let verb = if call.was_rejected {
            "was rejected by"
        } else {
            "has called"
        };
        format!(
            "{} {verb} {}:{} at {} in plain text, and {}.",
            call.caller(),
            call.service,
            call.port,
            call.proxy,
            last_seen(call)
        )
    };

    let mut notes = Vec::from_iter(calls.iter().take(MAX_NOTED_CALLS).map(note));
    if calls.len() > MAX_NOTED_CALLS {
        let more = calls.len() - MAX_NOTED_CALLS;
        notes.push(format!("It was seen at {more} more ports or instances."));
    }
    notes
}

/// What these instances have seen from some addresses.
fn calls_from(
    view: &PlainTextView<'_>,
    instances: &[ServiceInstance<'_>],
    addresses: &[IpAddr],
) -> Vec<PlainTextCall> {
    let calls = instances.iter().flat_map(|instance| {
        let port = port_of(instance);
        view.calls_where(instance.proxy, |caller| {
            let seen = [caller.address, machine_of(instance.proxy, caller.address)];
            caller.port == port && seen.iter().any(|it| addresses.contains(it))
        })
    });
    calls.collect()
}

/// Says whether an address has called these instances.
fn address_notes(
    view: &PlainTextView<'_>,
    instances: &[ServiceInstance<'_>],
    address: IpAddr,
) -> Vec<String> {
    let mut notes = call_notes(&calls_from(view, instances, &[address]));

    let observed = instances
        .iter()
        .map(|it| view.observed_seconds(it.proxy, port_of(it)));
    if let Some(seconds) = observed.min().flatten()
        && notes.is_empty()
    {
        notes.push(format!(
            "No call from this address was seen in the last {}.",
            span(seconds)
        ));
    }
    notes.extend(instances.iter().find_map(|instance| {
        let gap = view.gap(instance.proxy, port_of(instance))?;
        Some(gap.sentence(instance.proxy.display_name()))
    }));

    let workloads = instances
        .first()
        .map(|it| view.workloads_at(it.proxy, address));
    if let Some(workload) = workloads.iter().flatten().next() {
        notes.push(format!(
            "This is the machine of {workload}. Give that name as the client, to follow its calls \
             through its sidecar."
        ));
    }
    notes
}

impl<'a> CallExplainer<'a> {
    fn plain_text_view<'v>(&'v self, mesh: &'v str) -> PlainTextView<'v> {
        let explainer = self.explainer;
        let own_zone = (!explainer.is_global).then_some(explainer.settings.zone.as_str());
        PlainTextView::new(self.world, mesh, own_zone, now())
    }

    /// The stored inbounds that a question's destination stands for.
    fn called_instances<'q>(&'q self, question: &'q Question) -> Vec<ServiceInstance<'q>> {
        let mut found = match question.address() {
            Some(address) => self.instances_at(&question.mesh, address),
            None => self.instances_named(question),
        };

        found.retain(|it| !it.inbound.is_placeholder());
        found.sort_by_key(|it| (it.proxy.name(), it.position));
        found.dedup_by_key(|it| (it.proxy.name(), it.position));
        found
    }

    fn instances_at(&self, mesh: &str, address: SocketAddr) -> Vec<ServiceInstance<'a>> {
        let proxies = self.world.list_in(Kind::Dataplane, mesh);
        let instances = proxies.flat_map(ServiceInstance::all_of);
        let on_port = instances.filter(|it| port_of(it) == address.port());

        let has_ip = |it: &ServiceInstance<'_>| source_ips(it.proxy).contains(&address.ip());
        on_port.filter(has_ip).collect()
    }

    fn instances_named<'q>(&'q self, question: &'q Question) -> Vec<ServiceInstance<'q>> {
        let topology = self.topology(&question.mesh);
        let reference = question.destination();
        let own_zone = &self.explainer.settings.zone;
        let is_asked = |port: u32| question.port.is_none_or(|asked| asked == port);

        let named = resources_named(self.world, &question.mesh, &reference.name).into_iter();
        let named = named.filter(|it| reference.matches(&Kri::of(it), own_zone));
        let services = named.flat_map(|service| match service.kind() {
            Kind::MeshMultiZoneService => {
                let members = topology.member_services(service).into_iter();
                members.map(|it| &**it).collect()
            }
            _ => vec![service],
        });

        let mut found = Vec::new();
        for service in services {
            let ports = service
                .view::<MeshService>()
                .map_or(&[][..], |it| &it.ports);
            found.extend(topology.instances(service).into_iter().filter(|instance| {
                let mut served = ports.iter().filter(|port| instance.serves(port));
                served.any(|port| is_asked(port.port) || is_asked(instance.inbound.port))
            }));
        }

        if reference.accepts_tag() {
            found.extend(
                topology
                    .tagged_instances(&reference.name)
                    .filter(|instance| {
                        let zone = self.explainer.zone_of(instance.proxy);
                        is_asked(instance.inbound.port)
                            && reference.zone.as_ref().is_none_or(|own| own == zone)
                    }),
            );
        }
        found
    }

    /// Says whether the machine of a stored client also calls the service without mTLS.
    pub(super) fn machine_notes(&self, client: &Resource, question: &Question) -> Vec<String> {
        // Zones may use the same private addresses.
        let zone = self.explainer.zone_of(client);
        let mut instances = self.called_instances(question);
        instances.retain(|it| self.explainer.zone_of(it.proxy) == zone);

        let view = self.plain_text_view(&question.mesh);
        let mut calls = calls_from(&view, &instances, &source_ips(client));
        calls.retain(|call| still_calls(call, QUIET_SECONDS));
        call_notes(&calls)
    }

    /// Follows a call in plain text from an address to each port of the service.
    pub(super) fn of_address(&self, address: IpAddr, question: &Question) -> Result<Why, WhyError> {
        let mut instances = self.called_instances(question);
        instances.retain(|it| {
            question.zone.is_empty() || self.explainer.zone_of(it.proxy) == question.zone
        });

        let mut by_port = BTreeMap::<_, Vec<_>>::new();
        for instance in &instances {
            by_port.entry(port_of(instance)).or_default().push(instance);
        }
        let mut calls = Vec::from_iter(by_port.into_iter().map(|(port, instances)| {
            let destination = match question.address() {
                Some(address) => address.to_string(),
                None => format!("{}:{port}", question.service),
            };
            self.call_from(address, question, destination, &instances)
        }));
        if calls.is_empty() {
            calls.push(self.without_instance(question)?);
        }

        let view = self.plain_text_view(&question.mesh);
        Ok(Why {
            client: address.to_string(),
            plain_text: true,
            zone: question.zone.clone(),
            identities: Vec::new(),
            calls,
            notes: address_notes(&view, &instances, address),
        })
    }

    fn call_from(
        &self,
        address: IpAddr,
        question: &Question,
        destination: String,
        instances: &[&ServiceInstance<'_>],
    ) -> CallPath {
        let sent = ProxiedCall {
            request: question.request.as_sent(),
            ..ProxiedCall::default()
        };
        let client = PreviousHop {
            inquiry: self,
            source: CallSource::Address(address),
            number: 0,
            has_identity: false,
            is_planned: true,
        };

        let mut permissions = Vec::new();
        for instance in instances {
            if self.is_late() {
                let late = plain(instance.proxy, Verdict::Unknown, TOO_LATE.to_owned());
                permissions.insert(0, late);
                break;
            }

            let site = self.site(self.explainer.zone_of(instance.proxy), &question.mesh);
            let Some(proxy) = site
                .zone
                .world
                .get(&self.explainer.key_in_zone(instance.proxy))
            else {
                continue;
            };
            for end in client.enter(&site, &ProxyPort::of_instance(proxy, instance), &sent) {
                combine(&mut permissions, end);
            }
        }
        // The notes of the answer name a proxy that does not report.
        self.never_connected.take();

        let (verdict, reason) = conclusion(&permissions);
        CallPath {
            verdict,
            permissions,
            ..unreachable(destination, &reason)
        }
    }

    fn without_instance(&self, question: &Question) -> Result<CallPath, WhyError> {
        let Question { mesh, service, .. } = question;
        let is_known =
            question.port.is_none() && !resources_named(self.world, mesh, service).is_empty();
        if !is_known && question.address().is_none() {
            return Err(WhyError::NoService {
                mesh: mesh.clone(),
                name: service.clone(),
                port: question.port,
            });
        }

        let reason = "This control plane knows no sidecar of the destination.";
        Ok(CallPath {
            verdict: Verdict::Unknown,
            ..unreachable(service.clone(), reason)
        })
    }
}

impl PathProxy<'_> {
    /// What its listener has decided about a client that is an address, with the policy behind
    /// that. It is `None` for any other client.
    pub(super) fn about_address(&self, verdict: Verdict) -> Option<PermissionDecision> {
        let CallSource::Address(address) = self.source else {
            return None;
        };
        let zone = &self.site.zone;
        let port = u16::try_from(self.inbound?.port).ok()?;
        let policies = PlainTextPolicies::new(&zone.world, self.proxy, zone.name())?;

        let intended = policies.decide(port, address);
        let policy = intended.permission().or(policies.mode_policy(port));
        let name = match policy.map(|it| zone.shown_key(&it.key)) {
            Some(key) => format!("{} {}", key.kind, key.name),
            None => format!("Mesh {}", self.site.mesh),
        };

        let mut reason = match intended {
            PlainTextVerdict::Accepted if policies.mode(port).is_none() => {
                "The service has no mTLS, so it accepts plain text from every address.".to_owned()
            }
            PlainTextVerdict::Accepted => {
                format!("{name} makes the port permissive, so it accepts plain text.")
            }
            PlainTextVerdict::Allowed(_) => format!("{name} allows plain text from this address."),
            PlainTextVerdict::Denied(_) => format!("{name} denies plain text from this address."),
            PlainTextVerdict::Rejected => format!("{name} makes the port require mTLS."),
        };
        match (intended.reaches_application(), verdict == Verdict::Allowed) {
            (true, false) => reason += " The proxy cannot enforce that, and rejects the call.",
            (false, true) => reason += " The proxy does not enforce that, and accepts the call.",
            (false, false) if intended.permission().is_none() => {
                let service = service_at(self.proxy, port)?;
                let command = allow_command(&self.site.mesh, &service, &address.to_string(), port);
                reason +=
                    &format!(" Give the client a sidecar, or admit its address with `{command}`.");
            }
            _ => {}
        }

        Some(PermissionDecision {
            policy: policy.map(|it| zone.stored_id(&it.key)),
            ..plain(self.proxy, verdict, reason)
        })
    }
}
