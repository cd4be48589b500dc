//! What a node knows about one ingress, and about the link between two.

use super::{TunnelCause, TunnelFault, TunnelPlace};
use crate::{UnknownReason, Visibility, proxy::insight_of};
use ikada_model::{
    JsonExt, Resource, Timestamp,
    kinds::{zone_ingress::ZoneIngress, zone_proxy_insight::ZoneProxyInsight},
    tunnel::{
        FEATURE, LinkState, MAX_CLOSED_INGRESSES, MAX_CLOSED_ZONES, MAX_OPEN_INGRESSES, TunnelLink,
        TunnelReport,
    },
};
use ikada_topology::TunnelIngress;
use ikada_world::World;
use ikada_zone_state::sync::tunnels::is_revoked;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// `Ok` is a proof that calls can pass.
pub(super) type Proof<'a> = Result<(), TunnelFault<'a>>;

pub(super) struct KnownIngress<'a> {
    pub resource: &'a Arc<Resource>,
    pub spec: &'a ZoneIngress,
    pub place: TunnelPlace<'a>,
    /// This control plane has its insight, or would have.
    is_covered: bool,
    unknown_reason: Option<UnknownReason>,
    is_offline: bool,
    is_revoked: bool,
    lacks_feature: bool,
    /// It is `None` unless the ingress is connected, and its zone too.
    report: Option<&'a TunnelReport>,
    /// The links of that report, by the zone and the key of the other end.
    links: BTreeMap<(&'a str, &'a str), &'a TunnelLink>,
    linked_zones: usize,
}

fn lacks_feature(insight: &Resource) -> bool {
    let metadata = &insight.spec.parsed()["metadata"];
    metadata.is_object() && metadata["features"].texts().all(|it| it != FEATURE)
}

impl<'a> KnownIngress<'a> {
    pub fn of(
        world: &'a World,
        visibility: &'a Visibility,
        resource: &'a Arc<Resource>,
    ) -> Option<Self> {
        let spec = resource.view::<ZoneIngress>()?;
        let zone = visibility.zone_of(resource);
        let is_covered = visibility.covers(zone);
        let unknown_reason = visibility.unknown_reason(world, zone);
        let is_known = is_covered && unknown_reason.is_none();
        let is_online = is_known && visibility.last_report(world, resource).is_connected();

        let insight = insight_of(world, resource).filter(|_| is_online);
        let report = insight.and_then(|it| it.view::<ZoneProxyInsight>()?.tunnels.as_deref());
        let links = report.into_iter().flat_map(|it| &it.links);
        let zones = BTreeSet::from_iter(links.clone().map(|it| &it.zone));

        Some(KnownIngress {
            resource,
            spec,
            place: TunnelPlace {
                zone,
                ingress: Some(resource.display_name()),
            },
            is_covered,
            unknown_reason: unknown_reason.filter(|_| is_covered),
            is_offline: is_known && !is_online,
            is_revoked: visibility.zone.is_none() && is_revoked(world, resource),
            lacks_feature: report.is_none() && insight.is_some_and(lacks_feature),
            report,
            links: links.map(|it| ((&*it.zone, &*it.key), it)).collect(),
            linked_zones: zones.len(),
        })
    }

    pub fn is_closed(&self) -> bool {
        self.spec.networking.closed
    }

    pub fn is_open(&self) -> bool {
        !self.is_closed() && self.spec.advertised().is_some()
    }

    fn in_topology(&self) -> TunnelIngress<'a> {
        TunnelIngress {
            resource: self.resource,
            spec: self.spec,
            zone: self.place.zone,
        }
    }

    /// When the newest of its tunnels that lead towards a closed zone came up.
    pub fn last_link_up(&self, closed_zone: &str) -> Option<Timestamp> {
        let links = self.links.values().filter(|it| it.state == LinkState::Up);
        let towards_zone = links.filter(|it| self.is_closed() || it.zone == closed_zone);
        towards_zone.map(|it| it.since).max()
    }

    fn fault(&self, cause: TunnelCause) -> TunnelFault<'a> {
        TunnelFault::at(cause, self.place)
    }

    fn fault_with(&self, cause: TunnelCause, peer: &Self) -> TunnelFault<'a> {
        TunnelFault {
            peer: peer.place,
            peer_address: peer.spec.advertised().map(|(_, host, port)| (host, port)),
            ..self.fault(cause)
        }
    }

    pub fn problem(&self) -> Option<TunnelFault<'a>> {
        Some(TunnelFault {
            detail: self.report?.problem.as_deref()?,
            ..self.fault(TunnelCause::Problem)
        })
    }

    /// Its published key, or why it can have no tunnel at all.
    pub fn key(&self) -> Result<&'a str, TunnelFault<'a>> {
        if self.is_revoked {
            return Err(self.fault(TunnelCause::Revoked));
        }
        if self.in_topology().is_out_of_service() {
            return Err(self.fault(TunnelCause::IngressOffline));
        }
        if self.lacks_feature {
            return Err(self.fault(TunnelCause::UnsupportedIngress));
        }
        if !self.is_closed() && !self.is_open() {
            return Err(self.fault(TunnelCause::NoAddress));
        }
        let missing = || self.own_fault().unwrap_or(self.fault(TunnelCause::NoKey));
        self.spec.tunnel_key().ok_or_else(missing)
    }

    fn own_fault(&self) -> Option<TunnelFault<'a>> {
        if self.is_offline {
            return Some(self.fault(TunnelCause::IngressOffline));
        }
        self.problem()
    }

    /// Why the clients of its zone cannot dial it for a closed zone. Other zones are not told its
    /// ports, and find nothing.
    pub fn missing_entrance(&self, closed_zone: &'a str) -> Option<TunnelFault<'a>> {
        if !self.is_covered || self.in_topology().entrance(closed_zone).is_some() {
            return None;
        }

        let cause = if self.spec.tunnel_port(closed_zone).is_some() {
            TunnelCause::WildcardAddress
        } else if self.has_all_zones() {
            TunnelCause::TooManyClosedZones
        } else {
            TunnelCause::NoPort
        };
        Some(self.problem().unwrap_or(TunnelFault {
            peer: TunnelPlace::of_zone(closed_zone),
            ..self.fault(cause)
        }))
    }

    /// Whether it serves so many closed zones that another gets no tunnels.
    fn has_all_zones(&self) -> bool {
        let ports = self.report.map_or(0, |it| it.ports.len());
        self.linked_zones.max(ports) >= MAX_CLOSED_ZONES
    }

    /// Why its report has no link to `peer`.
    fn missing_link(&self, peer: &Self) -> TunnelFault<'a> {
        let zone = peer.place.zone;
        let from_zone = self.links.range((zone, "")..);
        let of_zone = from_zone.take_while(|(id, _)| id.0 == zone).count();

        let cause = if self.is_closed() && self.links.len() >= MAX_OPEN_INGRESSES {
            TunnelCause::TooManyOpenIngresses
        } else if self.is_open() && of_zone >= MAX_CLOSED_INGRESSES {
            TunnelCause::TooManyClosedIngresses
        } else if self.is_open() && of_zone == 0 && self.has_all_zones() {
            TunnelCause::TooManyClosedZones
        } else {
            TunnelCause::KeyNotSynced
        };
        self.problem().unwrap_or(self.fault_with(cause, peer))
    }

    fn without_report(&self) -> TunnelFault<'a> {
        TunnelFault {
            unknown_reason: self.unknown_reason,
            ..self.fault(TunnelCause::NoReport)
        }
    }
}

/// Joins the reports of both ends of a link. One that is up is a proof, unless the other denies it.
pub(super) fn evaluate_link<'a>(closed: &KnownIngress<'a>, open: &KnownIngress<'a>) -> Proof<'a> {
    let open_key = open.key()?;
    let closed_key = closed.key()?;
    let dialled = closed.links.get(&(open.place.zone, open_key)).copied();
    let accepted = open.links.get(&(closed.place.zone, closed_key)).copied();

    // The closed end sees only a rejection, and the open one knows the reason.
    if open.report.is_some() && accepted.is_none() {
        return Err(open.missing_link(closed));
    }
    if closed.report.is_some() && dialled.is_none() {
        return Err(closed.missing_link(open));
    }

    let links = || dialled.into_iter().chain(accepted);
    let has_state = |state| links().any(|link| link.state == state);
    if let Some(link) = links().find(|it| !matches!(it.state, LinkState::Up | LinkState::Absent)) {
        return Err(TunnelFault {
            detail: &link.detail,
            ..closed.fault_with(TunnelCause::Link(link.state), open)
        });
    }

    match (has_state(LinkState::Up), has_state(LinkState::Absent)) {
        (true, false) => Ok(()),
        (true, true) => Err(closed.fault_with(TunnelCause::ReportsDiffer, open)),
        (false, false) if open.is_covered => Err(open.without_report()),
        (false, false) if closed.is_covered => Err(closed.without_report()),
        (false, false) => Err(closed.fault_with(TunnelCause::FarHalf, open)),
        (false, true) => {
            let cause = match dialled {
                Some(_) => TunnelCause::Link(LinkState::Absent),
                None => TunnelCause::NotArrived,
            };
            let own = closed.own_fault().or_else(|| open.problem());
            Err(own.unwrap_or(closed.fault_with(cause, open)))
        }
    }
}
