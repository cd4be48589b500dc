//! Derives which calls can still pass when parts of the way between the zones are lost.

use crate::{
    mesh::layout::{
        self, CallFlow,
        closed_zones::{INGRESSES, OPEN_INGRESSES, OPEN_ZONE},
    },
    topology::Topology,
};

/// Something that calls between zones pass through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutePart {
    Ingress(&'static str),
    /// The network between a closed ingress and an open one.
    Link {
        closed: &'static str,
        open: &'static str,
    },
    /// The router of a closed zone, which all its hosts use.
    Router(usize),
}

impl RoutePart {
    pub fn hosts(self, topology: &Topology) -> Vec<usize> {
        let host_of = |name| layout::proxy_host(topology, name);
        match self {
            RoutePart::Ingress(name) => Vec::from_iter(host_of(name)),
            RoutePart::Link { closed, open } => {
                [closed, open].into_iter().filter_map(host_of).collect()
            }
            RoutePart::Router(zone) => layout::zone_hosts(topology, zone),
        }
    }

    /// Returns true if calls of this flow may pass through it.
    pub fn carries(self, flow: &CallFlow) -> bool {
        let ends = [flow.client.zone, flow.service.zone];
        match self {
            RoutePart::Ingress(name) if OPEN_INGRESSES.contains(&name) => true,
            RoutePart::Ingress(closed) | RoutePart::Link { closed, .. } => {
                flow.service.zone != OPEN_ZONE
                    && INGRESSES
                        .iter()
                        .any(|(name, zone)| *name == closed && ends.contains(zone))
            }
            RoutePart::Router(zone) => ends.contains(&zone),
        }
    }
}

/// Returns true if some open ingress still joins the two ends of a flow.
pub fn has_route(flow: &CallFlow, lost: &[RoutePart]) -> bool {
    let ends = [flow.client.zone, flow.service.zone];
    if ends
        .iter()
        .any(|&zone| lost.contains(&RoutePart::Router(zone)))
    {
        return false;
    }

    // The sidecars of a closed zone dial the open zone's ingresses themselves.
    let needs_tunnels = flow.service.zone != OPEN_ZONE;
    OPEN_INGRESSES
        .into_iter()
        .filter(|&open| !lost.contains(&RoutePart::Ingress(open)))
        .any(|open| {
            let is_joined = |&zone: &usize| zone == OPEN_ZONE || has_tunnel(zone, open, lost);
            !needs_tunnels || ends.iter().all(is_joined)
        })
}

fn has_tunnel(closed_zone: usize, open: &'static str, lost: &[RoutePart]) -> bool {
    INGRESSES.into_iter().any(|(closed, zone)| {
        zone == closed_zone
            && !lost.contains(&RoutePart::Ingress(closed))
            && !lost.contains(&RoutePart::Link { closed, open })
    })
}

#[cfg(test)]
mod tests {
    use super::{RoutePart::*, *};
    use crate::mesh::layout::closed_zones::{EAST_INGRESSES, NORTH, NORTH_INGRESS};

    fn paths(is_listed: impl Fn(&CallFlow) -> bool) -> Vec<String> {
        let mut flows = layout::flows(&Topology::with_closed_zones(1));
        flows.retain(|flow| !flow.access.changes() && is_listed(flow));
        flows.iter().map(|flow| flow.path().to_string()).collect()
    }

    fn blocked_paths(lost: &[RoutePart]) -> Vec<String> {
        paths(|flow| !has_route(flow, lost))
    }

    #[test]
    fn one_ingress_on_each_side_is_enough_while_their_link_works() {
        let mut lost = vec![Ingress(OPEN_INGRESSES[0]), Ingress(EAST_INGRESSES[0])];
        assert!(blocked_paths(&lost).is_empty());

        lost.push(Link {
            closed: EAST_INGRESSES[1],
            open: OPEN_INGRESSES[1],
        });
        assert_eq!(
            blocked_paths(&lost),
            [
                "shop -> orders",
                "shop -> stock",
                "stock -> orders",
                "orders -> stock"
            ]
        );
    }

    #[test]
    fn a_closed_zone_matters_only_to_its_own_calls() {
        let own = ["web -> stock", "stock -> orders", "orders -> stock"];

        for part in [Ingress(NORTH_INGRESS), Router(NORTH)] {
            assert_eq!(blocked_paths(&[part]), own);
            assert_eq!(paths(|flow| part.carries(flow)), own);
        }
    }
}
