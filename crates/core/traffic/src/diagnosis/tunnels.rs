//! The faults on a path to a closed zone.
//!
//! A client dials an ingress of its own zone, which is not at fault if only its tunnel is. The
//! reports of the ingresses say whether it is. They cannot see a firewall in front of the port.

use super::{
    Analysis, ProxyState, ZonePair,
    connections::symptom,
    fault::{place_in_zone, place_of_zone_proxy},
    zones::{AddressFailure, AddressUse, PathAddress},
};
use crate::{connections::ConnectionOutcome, zone_proxies::zone_proxy_id};
use ikada_api_types::{
    incident::IncidentCause as Cause,
    send::{Hop, HopRole},
};
use ikada_health::tunnels::{TunnelFault, TunnelState};
use ikada_model::{kinds::zone_ingress::ZoneIngress, tunnel::PORTS};
use ikada_topology::ZoneHop;

/// A port without tunnels refuses connections, and a probe's outcome can be this old.
const REFUSAL_LIFE_SECONDS: i64 = 15;

impl<'a> Analysis<'a> {
    /// The tunnels between two zones, unless the called one has an open ingress.
    pub(super) fn only_tunnels(&self, from: &'a str, to: &'a str) -> Option<TunnelState<'a>> {
        let tunnels = self.evidence.tunnels.as_ref()?;
        tunnels.between(from, to).filter(|_| !tunnels.is_open(to))
    }

    pub(super) fn add_tunnel_fault(&mut self, path: &ZonePair, found: TunnelFault<'_>) -> usize {
        let ZonePair { from, to } = path;
        let place = found.place;
        let cause = if found.cause.is_missing() {
            Cause::TunnelMissing
        } else {
            Cause::TunnelBroken
        };
        let summary = format!(
            "Calls from zone {from:?} find no tunnel to the closed zone {to:?}: {}.",
            found.message()
        );
        let subject = format!("{from}/{to}/{}", found.peer.ingress.unwrap_or_default());
        let position = self.add(cause, &subject, summary);

        let zone = if place.zone.is_empty() {
            to
        } else {
            place.zone
        };
        let mut all = self.evidence.directory.zone_proxies.iter().enumerate();
        let named = all.find(|(_, proxy)| {
            proxy.hop() == ZoneHop::ingress(zone)
                && place.ingress == Some(proxy.resource.display_name())
        });

        let fault = self.fault(position);
        fault.incident.fix = found.fix();
        fault.is_in_health = !found.is_about_caller(to) && !found.cause.is_unknown();
        fault.zone_proxies.extend(named.map(|(index, _)| index));
        fault.add_place(match named {
            Some((_, proxy)) => place_of_zone_proxy(proxy),
            None => place_in_zone(HopRole::Ingress, zone),
        });
        position
    }

    /// Explains the failures at the port of an ingress for a closed zone.
    pub(super) fn add_failed_entrance(
        &mut self,
        at: &PathAddress<'_>,
        closed_zone: &'a str,
        failures: &[(AddressFailure, AddressUse<'_>)],
    ) {
        let Some((failure, first)) = failures.iter().min_by_key(|it| it.0) else {
            return;
        };
        let entrance = &self.evidence.directory.zone_proxies[at.proxies[0]];
        let position = self.fault_at_entrance(at, closed_zone, *failure, first);

        for (_, used) in failures.iter().filter(|it| it.0 == *failure) {
            let is_silent = *failure == AddressFailure::Silent;
            let name = used.caller.resource.display_name();
            let address = at.address;
            let sentence = if *failure == AddressFailure::LosesLargePackets {
                format!("{address} answers the small probes of {name}, and not the large ones.")
            } else {
                let resource = Some(&*entrance.resource);
                self.list_endpoint(used.caller, used.node, address, resource, is_silent);
                let what = used.probe.map_or("connections", |_| "probes");
                format!("{address} {} the {what} of {name}.", symptom(is_silent))
            };

            if let Some(position) = position {
                self.fault(position).add_evidence(sentence);
                self.link_path(position, &at.path, used.node);
            }
        }
    }

    /// It is `None` if the failure may as well lie behind the closed ingress, or be over.
    fn fault_at_entrance(
        &mut self,
        at: &PathAddress<'_>,
        closed_zone: &'a str,
        failure: AddressFailure,
        used: &AddressUse<'_>,
    ) -> Option<usize> {
        let evidence = self.evidence;
        let entrance = &evidence.directory.zone_proxies[at.proxies[0]];
        let key = entrance.resource.view::<ZoneIngress>()?.tunnel_key();
        let tunnels = evidence.tunnels.as_ref()?;
        let state = tunnels.through(&entrance.zone, closed_zone, |it| it.tunnel_key() == key)?;

        let known = evidence.zone_proxies[at.proxies[0]];
        let has_stopped = known.state == ProxyState::Offline && known.meter().is_none();
        let is_refused = failure == AddressFailure::Refused;
        let has_just_recovered = tunnels
            .last_link_up(&entrance.resource, closed_zone)
            .is_some_and(|at| ikada_model::now().seconds() - at.seconds() < REFUSAL_LIFE_SECONDS);
        let has_failed_calls = used
            .last
            .is_some_and(|it| it.outcome != ConnectionOutcome::Works);

        Some(match (failure, state) {
            (AddressFailure::LosesLargePackets, _) => {
                let ZonePair { from, to } = &at.path;
                let summary = format!(
                    "Large packets are lost in the tunnels from zone {from:?} to zone {to:?}."
                );
                self.add_between_zones(Cause::LargePacketsLost, &at.path, summary)
            }
            (AddressFailure::Silent | AddressFailure::Refused, _) if has_stopped => {
                self.add_stopped_entrance(at)
            }
            (_, TunnelState::Broken(fault)) => self.add_tunnel_fault(&at.path, fault),
            // Without a probe, a refusal looks like a handshake that fails further on.
            _ if is_refused && used.probe.is_none() => return None,
            _ if is_refused && has_just_recovered => return None,
            (AddressFailure::Silent | AddressFailure::Refused, _) => {
                self.add_blocked_port(at, !is_refused, state)
            }
            (AddressFailure::NotPassed, TunnelState::Unknown(doubt)) => {
                self.add_tunnel_fault(&at.path, doubt)
            }
            (AddressFailure::NotPassed, _) if has_failed_calls => {
                // The report of a tunnel that has just broken is still on its way.
                self.result.is_provisional = true;
                let ZonePair { from, to } = &at.path;
                let summary = format!(
                    "The tunnels from zone {from:?} to zone {to:?} pass no calls, although they \
                     are reported as up."
                );
                self.add_between_zones(Cause::TunnelBroken, &at.path, summary)
            }
            (AddressFailure::NotPassed, _) => return None,
        })
    }

    fn add_between_zones(&mut self, cause: Cause, path: &ZonePair, summary: String) -> usize {
        let position = self.add(cause, &format!("{}/{}", path.from, path.to), summary);
        self.fault(position)
            .add_place(place_in_zone(HopRole::Ingress, &path.to));
        position
    }

    fn add_stopped_entrance(&mut self, at: &PathAddress<'_>) -> usize {
        let entrance = &self.evidence.directory.zone_proxies[at.proxies[0]];
        let summary = format!(
            "ZoneIngress {} of zone {:?} has stopped, hangs or is cut off.",
            entrance.resource.display_name(),
            entrance.zone
        );
        let position = self.add(Cause::ProxyUnreachable, &zone_proxy_id(entrance), summary);

        let fault = self.fault(position);
        fault.incident.fix =
            "Start the ingress: its zone calls closed zones through it.".to_owned();
        fault.zone_proxies.insert(at.proxies[0]);
        fault.add_place(place_of_zone_proxy(entrance));
        position
    }

    /// One firewall blocks the ports of all closed zones, so they are one fault.
    fn add_blocked_port(
        &mut self,
        at: &PathAddress<'_>,
        is_silent: bool,
        state: TunnelState<'_>,
    ) -> usize {
        let entrance = &self.evidence.directory.zone_proxies[at.proxies[0]];
        let summary = format!(
            "ZoneIngress {} at {} {} the connections of its own zone {:?} to a closed zone, so a \
             firewall may block that port.",
            entrance.resource.display_name(),
            at.address,
            symptom(is_silent),
            entrance.zone
        );
        let subject = format!("{}/tunnel-ports", zone_proxy_id(entrance));
        let position = self.add(Cause::ProxyUnreachable, &subject, summary);

        let fault = self.fault(position);
        fault.incident.fix = format!(
            "Open the TCP ports {} to {} of the ingress to the proxies of its own zone, in its \
             machine's firewall and in each security group or NetworkPolicy.",
            PORTS.start(),
            PORTS.end()
        );
        fault.add_evidence(match state {
            TunnelState::Unknown(doubt) => {
                format!("Its tunnels may fail too: {}.", doubt.message())
            }
            _ => format!("It has a tunnel to zone {:?}.", at.path.to),
        });
        fault.zone_proxies.insert(at.proxies[0]);
        fault.add_place(Hop {
            address: Some(at.address.to_owned()),
            ..place_of_zone_proxy(entrance)
        });
        position
    }
}
