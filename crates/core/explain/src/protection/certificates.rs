//! Examines MeshIdentities, the mTLS of a Mesh, and MeshTLS.

use super::{
    flaw::{Flaw, Outcome},
    generation::Certificate,
    inspection::{Inspection, Port},
    intent::{confs, read},
    survey::Survey,
};
use crate::site::MeshSite;
use ikada_model::{
    Key, Kind, Resource,
    kinds::{
        mesh_identity::{MeshIdentity, in_use},
        mesh_tls::{Conf, Mode},
    },
    mesh::TlsMode,
};
use ikada_policy::identity::has_identities;
use std::cmp::Reverse;

/// Why a MeshIdentity issues nothing, whichever proxies there are.
pub(super) fn why_unusable(survey: &Survey<'_>, resource: &Resource) -> Option<Flaw> {
    let identity = resource.view::<MeshIdentity>()?;
    let mut all = survey
        .all(Kind::MeshIdentity)
        .filter_map(|it| it.view::<MeshIdentity>());
    if !has_identities(survey.mesh) {
        Some(Flaw::NotExclusive)
    } else if identity
        .selector
        .as_ref()
        .is_none_or(|it| it.dataplane.is_none())
    {
        Some(Flaw::NoSelector)
    } else {
        all.all(|it| it.provider.is_none())
            .then_some(Flaw::NoProvider)
    }
}

/// Whether a proxy gets its certificate from each MeshIdentity that selects it.
pub(super) fn of_identities(
    survey: &Survey<'_>,
    site: &MeshSite,
    proxy: &Resource,
) -> Vec<(Key, Outcome)> {
    let selecting: Vec<(&Resource, &MeshIdentity)> = site
        .zone
        .world
        .list_in(Kind::MeshIdentity, survey.name())
        .filter_map(|resource| Some((&**resource, resource.view::<MeshIdentity>()?)))
        .filter(|(_, spec)| has_identities(survey.mesh) && spec.selects(&proxy.labels))
        .collect();
    let Some((strongest, _)) = selecting
        .iter()
        .max_by_key(|(resource, spec)| (spec.weight(), Reverse(resource.key.name.clone())))
    else {
        return Vec::new();
    };
    let has_provider = selecting.iter().any(|(_, spec)| spec.provider.is_some());
    let certificate = survey.certificate(proxy);
    let outcome = |resource: &Resource, spec: &MeshIdentity| match &certificate {
        Certificate::OfIdentity { identity, .. } if *identity == resource.key => Outcome::Holds,
        _ if resource.key != strongest.key => Outcome::Exempt(Flaw::Overridden),
        _ if !has_provider => Outcome::Exempt(Flaw::NoProvider),
        // It exempts the proxy from a wider identity.
        _ if spec.provider.is_none() => Outcome::Holds,
        _ if in_use(resource).is_some_and(|terms| terms.spec.selects(&proxy.labels)) => {
            Outcome::Fails(Flaw::NoSpiffeId)
        }
        _ => Outcome::Fails(Flaw::NotReady),
    };
    selecting
        .iter()
        .map(|(resource, spec)| {
            (
                site.zone.stored_key(&resource.key).clone(),
                outcome(resource, spec),
            )
        })
        .collect()
}

pub(super) fn is_made_permissive(inspection: &Inspection<'_, '_>, port: &Port<'_>) -> bool {
    read::<Conf>(&inspection.merged(Kind::MeshTLS, port)).mode == Some(Mode::Permissive)
}

/// The Mesh or MeshIdentity that issues the proxy's certificate, by its key in the zone, and the
/// mode that it sets.
pub(super) fn issuer(inspection: &Inspection<'_, '_>) -> Option<(Key, TlsMode)> {
    let survey = inspection.survey;
    match survey.certificate(inspection.proxy) {
        Certificate::OfMesh => Some((
            survey.resource.key.clone(),
            survey.mesh.enabled_backend()?.mode,
        )),
        Certificate::OfIdentity { identity, .. } => Some((identity, TlsMode::Strict)),
        Certificate::None | Certificate::Withheld => None,
    }
}

/// The gap of the Mesh or MeshIdentity that issues the proxy's certificate, if an inbound does not
/// require mTLS although nothing makes it permissive.
pub(super) fn of_issuer(inspection: &Inspection<'_, '_>) -> Option<(Key, Outcome)> {
    let (issuer, mode) = issuer(inspection)?;
    let mut inbounds = inspection
        .ports
        .values()
        .filter(|port| port.inbound.is_some());
    let flaw = inbounds.find_map(|port| {
        port.why_open().filter(|flaw| {
            *flaw == Flaw::NoCertificate
                || (mode == TlsMode::Strict && !is_made_permissive(inspection, port))
        })
    })?;
    let stored = inspection.site.zone.stored_key(&issuer);
    Some((stored.clone(), Outcome::Fails(flaw)))
}

pub(super) fn of_tls(
    inspection: &Inspection<'_, '_>,
    policy: &Resource,
    port: &Port<'_>,
) -> Outcome {
    let is_strict = confs(policy).any(|conf| read::<Conf>(&conf).mode == Some(Mode::Strict));
    match port.why_open() {
        None => Outcome::Holds,
        Some(Flaw::AcceptsPlainText) if !is_strict => Outcome::Holds,
        Some(Flaw::AcceptsPlainText) if is_made_permissive(inspection, port) => {
            Outcome::Exempt(Flaw::Overridden)
        }
        Some(flaw) => Outcome::Fails(flaw),
    }
}
