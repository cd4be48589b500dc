//! Why a proxy may not behave as its generated configuration says: it is unhealthy, or a global
//! does not know all that its zone does.

use super::journey::PathProxy;
use crate::{Explainer, site::MeshSite, zone::Zone};
use ikada_api_types::explain::CallBackend;
use ikada_health::{ProxyHealth, Visibility};
use ikada_model::{DataplaneInsight, Kind, Resource};
use ikada_policy::{PolicySpec, selection};
use ikada_world::World;
use ikada_zone_state::{
    kuma,
    sync::{forms::mesh_of, withheld},
};

impl Explainer {
    /// The health of a proxy of `zone`, or why it may not behave as its generated configuration
    /// says. One that has never connected is taken as it will be. `stored` has this control plane's
    /// resources, and `own` the proxy and its insight.
    pub(super) fn reliable(
        &self,
        stored: &World,
        (zone, mesh): (&str, &str),
        own: &World,
        proxy: &Resource,
    ) -> Result<ProxyHealth, String> {
        let health = match &self.visibility {
            Some(visibility) => match (
                visibility.unknown_reason(stored, zone),
                visibility.out_of_sync(stored, zone, mesh),
            ) {
                (Some(unknown_reason), _) => ProxyHealth::Unknown(unknown_reason),
                (None, Some(why)) => return Err(why.to_owned()),
                (None, None) => visibility.last_report(own, proxy),
            },
            None => Visibility {
                zone: None,
                is_current: true,
                has_insights: true,
                instances: None,
            }
            .last_report(own, proxy),
        };
        match health {
            ProxyHealth::Healthy | ProxyHealth::NeverConnected | ProxyHealth::NotReady { .. } => {
                Ok(health)
            }
            _ => Err(health.status().reason),
        }
    }
}

impl PathProxy<'_> {
    /// The reason, as a clause.
    pub(super) fn doubt_about_zone(&self) -> Option<String> {
        if !self.inquiry.explainer.is_global || self.proxy.kind() == Kind::ZoneIngress {
            return None;
        }
        self.local_policies()
            .or_else(|| self.difference_of_kuma())
            .or_else(|| other_certificate(&self.site.zone, self.proxy))
    }

    /// A sentence about what the zone was sent in place of the mesh's resources. It names first
    /// those that decide who may call.
    pub(super) fn note_about_translations(&self) -> Option<String> {
        let MeshSite { zone, mesh, .. } = &**self.site;
        if self.inquiry.is_survey {
            return None;
        }
        let notes = zone.notes.iter().filter(|(key, _)| mesh_of(key) == mesh);
        let (_, first) = notes
            .clone()
            .min_by_key(|(key, _)| !key.kind.guards_inbounds())?;
        let more = match notes.count() - 1 {
            0 => String::new(),
            count => format!(" `ikadactl inspect zones` has {count} more."),
        };
        Some(format!(" NOTE: In zone {}, {first}.{more}", zone.name()))
    }

    /// Why a client may have a listener that the global does not find, as a sentence.
    pub(super) fn doubt_about_client(&self) -> Option<String> {
        let MeshSite { zone, mesh, .. } = &**self.site;
        let visibility = self.inquiry.explainer.visibility.as_ref()?;
        let world = self.inquiry.world;
        let doubt = visibility
            .unknown_reason(world, zone.name())
            .filter(|_| self.inquiry.explainer.is_global)
            .map(|reason| reason.to_string())
            .or_else(|| Some(visibility.out_of_sync(world, zone.name(), mesh)?.to_owned()))?;
        Some(format!(
            "The client has no listener for the service, but that may have changed, because \
             {doubt}."
        ))
    }

    /// Whether a policy of this kind can act at this hop. A client's proxy checks no permission.
    fn is_subject_to(&self, kind: Kind) -> bool {
        self.number > 0 || kind != Kind::MeshTrafficPermission
    }

    fn local_policies(&self) -> Option<String> {
        let MeshSite { zone, mesh, .. } = &**self.site;
        let insight = zone.world.list_in(Kind::DataplaneInsight, mesh).next()?;
        let kind = withheld::kinds(insight)
            .into_iter()
            .find(|kind| self.is_subject_to(*kind))?;
        let name = zone.name();
        Some(format!(
            "zone {name} has a {kind} with the label kuma.io/kds-sync: disabled, which the global \
             does not get"
        ))
    }

    fn difference_of_kuma(&self) -> Option<String> {
        let MeshSite { zone, mesh, .. } = &**self.site;
        if !zone.runs_kuma {
            return None;
        }
        let is_client = self.number == 0;
        let applies = |resource: &Resource| match resource.view::<PolicySpec>() {
            Some(spec) => {
                self.is_subject_to(resource.kind())
                    && (is_client || spec.to.is_empty())
                    && (self.proxy.kind() != Kind::Dataplane
                        || !selection(&zone.world, self.proxy, resource).is_empty())
            }
            None => match resource.kind() {
                Kind::MeshIdentity | Kind::MeshTrust => true,
                Kind::MeshGateway | Kind::MeshGatewayRoute => self.is_gateway(),
                _ => is_client,
            },
        };
        let (resource, difference) = Kind::all()
            .filter(|kind| kind.is_mesh_scoped() && kuma::may_differ(*kind))
            .filter(|kind| *kind != Kind::Dataplane)
            .flat_map(|kind| zone.world.list_in(kind, mesh))
            .map(|resource| &**resource)
            .chain([self.proxy])
            .filter(|resource| applies(resource))
            .find_map(|it| Some((it, *kuma::differences(&zone.world, it).first()?)))?;
        let key = zone.shown_key(&resource.key);
        Some(format!(
            "zone {} runs Kuma, which may read {} {} differently ({difference})",
            zone.name(),
            key.kind,
            key.name
        ))
    }
}

/// The view of a zone has each MeshIdentity in use, while the zone may still wait for its
/// MeshTrust.
fn other_certificate(zone: &Zone, proxy: &Resource) -> Option<String> {
    let insight = zone
        .world
        .find(Kind::DataplaneInsight, proxy.mesh(), proxy.name())?
        .view::<DataplaneInsight>()?;
    let reported = insight.mtls.as_ref().filter(|_| insight.is_online())?;
    let expected = zone.identities(proxy);
    let expected = expected.first().filter(|_| zone.has_mesh_identity(proxy))?;
    let backend = &*reported.issued_backend;
    match reported.spiffe_id.as_deref() {
        Some(id) if id != expected => Some(format!("it is still {id}, and not yet {expected}")),
        None if !backend.is_empty() && !backend.starts_with("kri_") => Some(format!(
            "it still has a certificate of the mesh's CA, and is not yet {expected}"
        )),
        _ => None,
    }
}

/// The sentence that follows the reason of a call to a name that the global has not resolved.
pub(super) fn note_about_names(site: &MeshSite, backends: &[CallBackend]) -> Option<String> {
    let name = backends
        .iter()
        .flat_map(|backend| &backend.endpoints)
        .filter(|endpoint| endpoint.proxy.is_some())
        .filter_map(|endpoint| endpoint.address.rsplit_once(':'))
        .map(|(host, _)| host)
        .find(|host| site.zone.settings.hosts.contains_key(*host))?;
    let zone = site.zone.name();
    Some(format!(
        " NOTE: This assumes that zone {zone} can resolve {name}."
    ))
}
