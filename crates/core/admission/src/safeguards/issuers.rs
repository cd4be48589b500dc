//! Which certificate each proxy has before and after a write, once the identities are in use.

use crate::Settings;
use ikada_model::{
    Dataplane, Key, Kind, Labels, Mesh, Mode, Resource,
    kinds::{
        mesh_identity::{MeshIdentity, MeshIdentityStatus, READY, SPIFFE_ID_PROVIDER},
        status::Truth,
    },
    labels::{ORIGIN, ZONE},
};
use ikada_policy::{
    identity::has_identities,
    reachable::{SPIFFE, certificate_names},
};
use ikada_world::{Change, World};
use std::{cmp::Reverse, collections::BTreeSet};

/// The certificate of a proxy.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Certificate {
    /// It has none, and accepts plain text.
    None,
    OfMesh,
    /// It has this SPIFFE ID. For a proxy that does not run, that is how the ID begins.
    OfIdentity(String),
    /// Its identity cannot issue one, so it gets no new configuration.
    Withheld,
}

impl Certificate {
    pub(super) fn is_of_identity(&self) -> bool {
        matches!(self, Certificate::OfIdentity(_))
    }

    /// The names by which servers know the proxy.
    pub(super) fn names(&self, proxy: &Resource) -> Vec<String> {
        match (self, proxy.view::<Dataplane>()) {
            (Certificate::OfMesh, Some(dataplane)) => certificate_names(proxy, dataplane),
            (Certificate::OfIdentity(id), _) => vec![id.clone()],
            _ => Vec::new(),
        }
    }
}

struct Identity<'w> {
    resource: &'w Resource,
    spec: MeshIdentity,
    is_usable: bool,
}

impl<'w> Identity<'w> {
    /// An identity that the leader has found unusable keeps its earlier terms, if it had any.
    fn new(resource: &'w Resource, stored: &World) -> Option<Self> {
        let spec = resource.view::<MeshIdentity>()?;
        let unedited = stored
            .get(&resource.key)
            .filter(|it| it.spec == resource.spec);
        let status = unedited
            .map(|it| MeshIdentityStatus::of(it))
            .unwrap_or_default();
        let condition = |kind: &str| status.conditions.iter().find(|it| it.kind == kind);
        let has_failed = condition(SPIFFE_ID_PROVIDER).is_some()
            && condition(READY).is_some_and(|ready| ready.status == Truth::False)
            && status.next.is_none();

        let earlier = status.in_use.filter(|_| has_failed);
        Some(Identity {
            resource,
            is_usable: !has_failed || earlier.is_some(),
            spec: earlier.map_or_else(|| spec.clone(), |terms| terms.spec),
        })
    }

    /// A global also has the identities that its zones have written for themselves.
    fn selects(&self, labels: &Labels, zone: &str) -> bool {
        let is_of_other_zone = self.resource.label(ORIGIN) == Some("zone")
            && ![zone, ""].contains(&self.resource.zone());
        !is_of_other_zone && self.spec.selects(labels)
    }

    /// What all its IDs in a zone begin with.
    fn prefix(&self, zone: &str) -> Option<String> {
        let domain = self.spec.trust_domain(self.resource, zone).ok()?;
        let template = self.spec.spiffe_id.as_ref().and_then(|it| it.path.as_ref());
        let path = template
            .and_then(|path| path.split("{{").next())
            .filter(|path| !path.is_empty());
        Some(format!("{SPIFFE}{domain}{}", path.unwrap_or("/")))
    }
}

/// A mesh in one world.
pub(super) struct MeshSide<'w> {
    pub(super) world: &'w World,
    pub(super) resource: &'w Resource,
    pub(super) mesh: &'w Mesh,
}

impl<'w> MeshSide<'w> {
    fn new(world: &'w World, name: &str) -> Option<Self> {
        let resource = world.mesh(name)?;
        Some(MeshSide {
            world,
            resource,
            mesh: resource.view::<Mesh>()?,
        })
    }

    fn issuers(&self, stored: &World) -> Issuers<'w> {
        let mut identities = Vec::new();
        if has_identities(self.mesh) {
            let all = self.world.list_in(Kind::MeshIdentity, self.resource.name());
            identities.extend(all.filter_map(|it| Identity::new(it, stored)));
        }
        // The sort is stable, so of equal selectors the first name wins.
        identities.sort_by_key(|it| Reverse(it.spec.weight()));
        Issuers {
            has_mtls: self.mesh.mtls_enabled(),
            identities,
        }
    }
}

/// What issues the certificates of a mesh.
struct Issuers<'w> {
    has_mtls: bool,
    /// The strongest comes first.
    identities: Vec<Identity<'w>>,
}

impl Issuers<'_> {
    fn certificate(
        &self,
        labels: &Labels,
        zone: &str,
        id_of: impl Fn(&Identity<'_>) -> Option<String>,
    ) -> Certificate {
        let selecting = || self.identities.iter().filter(|it| it.selects(labels, zone));
        let issuing = selecting()
            .find(|it| it.is_usable)
            .or_else(|| selecting().next())
            .filter(|it| it.spec.provider.is_some());

        match issuing.filter(|it| it.is_usable).and_then(id_of) {
            Some(id) => Certificate::OfIdentity(id),
            None if self.has_mtls => Certificate::OfMesh,
            None if issuing.is_some() => Certificate::Withheld,
            None => Certificate::None,
        }
    }

    fn of_proxy(&self, proxy: &Resource, zone: &str) -> Certificate {
        self.certificate(&proxy.labels, zone, |identity| {
            identity.spec.spiffe_id(identity.resource, proxy, zone).ok()
        })
    }

    fn of_absent_proxy(&self, zone: &str) -> Certificate {
        let labels = Labels::from([(ZONE.to_owned(), zone.to_owned())]);
        self.certificate(&labels, zone, |identity| identity.prefix(zone))
    }
}

/// The certificate of a proxy, or of the proxies of a zone, before and after a write.
pub(super) struct CertificateChange<T> {
    pub(super) holder: T,
    pub(super) before: Certificate,
    pub(super) after: Certificate,
}

/// What a write does to the certificates of a mesh.
pub(super) struct Certificates<'w> {
    /// The written resource that is held responsible.
    pub(super) cause: Key,
    /// Every proxy, whether its certificate changes or not.
    pub(super) proxies: Vec<CertificateChange<&'w Resource>>,
    /// By zone, a proxy that does not run now. Only the identities for all proxies select it.
    pub(super) absent: Vec<CertificateChange<&'w str>>,
}

/// A mesh that exists before and after a write.
pub(super) struct MeshChange<'w> {
    pub(super) settings: &'w Settings,
    pub(super) before: MeshSide<'w>,
    pub(super) after: MeshSide<'w>,
    /// The first MeshIdentity that is written or deleted.
    identity: Option<Key>,
}

impl<'w> MeshChange<'w> {
    pub(super) fn new(
        settings: &'w Settings,
        before: &'w World,
        after: &'w World,
        mesh: &str,
        changes: &[&Change],
    ) -> Option<Self> {
        let mut keys = changes.iter().filter_map(|change| change.key());
        Some(MeshChange {
            settings,
            before: MeshSide::new(before, mesh)?,
            after: MeshSide::new(after, mesh)?,
            identity: keys.find(|key| key.kind == Kind::MeshIdentity).cloned(),
        })
    }

    pub(super) fn name(&self) -> &'w str {
        self.after.resource.name()
    }

    pub(super) fn has_proxies(&self) -> bool {
        self.after.world.has_any(Kind::Dataplane, self.name())
    }

    /// It is `None` if the write touches nothing that decides about certificates.
    pub(super) fn certificates(&self) -> Option<Certificates<'w>> {
        let switches = |mesh: &Mesh| (mesh.mtls_enabled(), has_identities(mesh));
        let is_switched = switches(self.before.mesh) != switches(self.after.mesh);
        let mesh_key = is_switched.then(|| self.after.resource.key.clone());
        let cause = self.identity.clone().or(mesh_key)?;

        let before = self.before.issuers(self.before.world);
        let after = self.after.issuers(self.before.world);
        let own_zone = self.settings.zone.as_str();
        let mut zones = BTreeSet::new();
        let mut proxies = Vec::new();
        for proxy in self.after.world.list_in(Kind::Dataplane, self.name()) {
            let zone = match self.settings.mode {
                Mode::Global => proxy.zone(),
                Mode::Zone { .. } => own_zone,
            };
            zones.insert(zone);
            proxies.push(CertificateChange {
                holder: &**proxy,
                before: before.of_proxy(proxy, zone),
                after: after.of_proxy(proxy, zone),
            });
        }

        if zones.is_empty() {
            zones.insert(own_zone);
        }
        let of_zone = |zone: &'w str| CertificateChange {
            holder: zone,
            before: before.of_absent_proxy(zone),
            after: after.of_absent_proxy(zone),
        };
        Some(Certificates {
            cause,
            proxies,
            absent: zones.into_iter().map(of_zone).collect(),
        })
    }
}
