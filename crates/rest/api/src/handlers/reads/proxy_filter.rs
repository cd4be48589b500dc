//! The filters of a list of Dataplane overviews that Kuma lacks. They read insights and
//! MeshServices, so they need the world.

use crate::base::{
    auth::Action,
    call::Call,
    error::{ApiError, Parameter, title},
};
use ikada_health::{ProxyHealth, Visibility};
use ikada_model::{Dataplane, DataplaneInsight, Kind, Resource, labels::TAG_SERVICE};
use ikada_policy::select::selected_gateway;
use ikada_topology::Topology;
use ikada_traffic::insights::{State, state_of};
use ikada_world::World;

enum Status {
    Is(State),
    /// It is connected, and lacks its current configuration, has a stale address or shares its
    /// name.
    Failing(Visibility),
}

/// Which proxies of a list are wanted. The default accepts every resource.
#[derive(Default)]
pub struct ProxyFilter<'a> {
    status: Option<Status>,
    service: Option<&'a str>,
    mesh_service: Option<&'a Resource>,
    /// It is `None` on a global, and without `mesh_service`.
    own_zone: Option<String>,
    gateway: Option<&'a str>,
    only_zone_proxies: bool,
}

impl<'a> ProxyFilter<'a> {
    /// Reads the query of a request for overviews. Other kinds than Dataplane ignore these
    /// parameters.
    pub fn parse(call: &'a Call, world: &'a World) -> Result<Self, ApiError> {
        if call.target.kind != Kind::Dataplane {
            return Ok(ProxyFilter::default());
        }
        let given = |name: &str| call.query.non_empty(name);
        let invalid = |field: &str, reason: &str| {
            ApiError::invalid(title::LIST, vec![Parameter::new(field, reason)])
        };
        let status = match given("status") {
            None => None,
            Some("online") => Some(Status::Is(State::Online)),
            Some("degraded") => Some(Status::Is(State::PartiallyDegraded)),
            Some("offline") => Some(Status::Is(State::Offline)),
            Some("failing") => Some(Status::Failing(call.state.own_visibility())),
            Some(_) => {
                return Err(invalid(
                    "status",
                    "must be online, degraded, offline or failing",
                ));
            }
        };
        let mut mesh_service = None;
        if let Some(name) = given("meshService") {
            let mesh = call
                .target
                .one_mesh()
                .ok_or_else(|| invalid("meshService", "needs the list of one mesh"))?;
            call.caller
                .require(Action::get(Kind::MeshService, mesh, name))?;
            let service = world
                .find(Kind::MeshService, mesh, name)
                .ok_or_else(|| ApiError::not_found(title::SERVICE))?;
            call.caller.require(Action::Read(service))?;
            mesh_service = Some(&**service);
        }
        if let Some(name) = given("meshGateway") {
            let mesh = call
                .target
                .one_mesh()
                .ok_or_else(|| invalid("meshGateway", "needs the list of one mesh"))?;
            call.caller
                .require(Action::get(Kind::MeshGateway, mesh, name))?;
        }
        Ok(ProxyFilter {
            status,
            service: given("service"),
            mesh_service,
            own_zone: mesh_service.and_then(|_| call.state.own_visibility().zone),
            gateway: given("meshGateway"),
            only_zone_proxies: call.flag("zoneProxy", false)?,
        })
    }

    /// Whether it accepts everything.
    pub fn is_empty(&self) -> bool {
        self.status.is_none()
            && self.service.is_none()
            && self.mesh_service.is_none()
            && self.gateway.is_none()
            && !self.only_zone_proxies
    }

    /// Whether a resource is wanted.
    pub fn accepts(&self, world: &World, proxy: &Resource) -> bool {
        if self.is_empty() {
            return true;
        }
        let Some(dataplane) = proxy.view::<Dataplane>() else {
            return false;
        };
        let networking = &dataplane.networking;
        let mut tags = networking
            .inbound
            .iter()
            .map(|inbound| &inbound.tags)
            .chain(networking.gateway.iter().map(|gateway| &gateway.tags));
        !(self.only_zone_proxies && networking.listeners.is_empty())
            && self.service.is_none_or(|service| {
                tags.any(|tags| tags.get(TAG_SERVICE).is_some_and(|own| own == service))
            })
            && self.mesh_service.is_none_or(|service| {
                Topology::new(world, service.mesh(), self.own_zone.as_deref())
                    .selects(service, proxy)
            })
            && self.gateway.is_none_or(|name| {
                dataplane.is_builtin_gateway()
                    && selected_gateway(world, proxy, dataplane)
                        .is_some_and(|gateway| gateway.name() == name)
            })
            && self
                .status
                .as_ref()
                .is_none_or(|status| has_status(world, proxy, dataplane, status))
    }
}

fn has_status(world: &World, proxy: &Resource, dataplane: &Dataplane, status: &Status) -> bool {
    match status {
        Status::Is(state) => {
            let insight = world
                .find(Kind::DataplaneInsight, proxy.mesh(), proxy.name())
                .and_then(|insight| insight.view::<DataplaneInsight>());
            state_of(dataplane, insight) == *state
        }
        Status::Failing(visibility) => {
            matches!(
                visibility.last_report(world, proxy),
                ProxyHealth::Rejects { .. }
                    | ProxyHealth::DuplicateName(_)
                    | ProxyHealth::StaleAddress(_)
            )
        }
    }
}
