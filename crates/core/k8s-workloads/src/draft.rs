//! The result of a conversion, and how it is combined with what the controllers have written into
//! the stored resource.

use crate::annotated::AnnotatedParts;
use ikada_k8s_resources::{Derived, Refusal, Wanted, Zone, derive, join};
use ikada_model::{Json, Key, Kind, Labels, Resource, labels};
use serde_json::{Value, json};

/// A Pod or a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectRef {
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// A warning about an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub object: ObjectRef,
    pub reason: &'static str,
    pub message: String,
}

/// The reason of the Event about a resource of this kind that cannot be derived or stored.
pub fn failure_reason(kind: Kind) -> &'static str {
    match kind {
        Kind::MeshService => "FailedToGenerateMeshService",
        Kind::MeshZoneAddress => "FailedToGenerateMeshZoneAddress",
        Kind::Workload => "FailedToGenerateWorkload",
        _ => "FailedToGenerateKumaDataplane",
    }
}

fn is_proxy(kind: Kind) -> bool {
    matches!(kind, Kind::Dataplane | Kind::ZoneIngress | Kind::ZoneEgress)
}

/// Whether a stored resource was derived from a Pod or a Service.
pub fn is_derived(stored: &Resource) -> bool {
    match stored.kind() {
        Kind::MeshService | Kind::MeshZoneAddress | Kind::Workload => {
            stored.is_derived_from_kubernetes()
        }
        kind => is_proxy(kind) && stored.kubernetes_uid().is_some(),
    }
}

/// A resource as the cluster alone determines it.
#[derive(Clone, Debug, PartialEq)]
pub struct Draft {
    pub(crate) key: Key,
    pub(crate) namespace: String,
    name: String,
    pub(crate) labels: Labels,
    spec: Json,
    vips: Vec<String>,
    owner: Option<ObjectRef>,
    /// It lacks the [`AnnotatedParts`], because one of those annotations is invalid.
    pub(crate) is_partial: bool,
}

/// A resource that should be stored.
#[derive(Debug)]
pub struct Present {
    pub wanted: Result<Wanted, Refusal>,
    /// The new status, if the stored one has other virtual IPs.
    pub status: Option<Json>,
    /// A Workload has none.
    pub owner: Option<ObjectRef>,
    /// The stored version must go if this one is refused.
    pub is_stale: bool,
}

/// Removes the fields that are `null` or an empty list.
fn remove_absent(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| {
                !field.is_null() && field.as_array().is_none_or(|list| !list.is_empty())
            });
            fields.values_mut().for_each(remove_absent);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_absent),
        _ => {}
    }
}

/// Kuma never removes a label from a Pod's proxy. Here, only a proxy that another control plane
/// wrote keeps its labels and its zone.
fn with_earlier(mut all: Labels, stored: Option<&Resource>) -> Labels {
    let taken_over =
        stored.filter(|stored| is_proxy(stored.kind()) && stored.kubernetes_uid().is_none());
    for (key, value) in taken_over.into_iter().flat_map(|stored| &stored.labels) {
        if key == labels::ZONE || !all.contains_key(key) {
            all.insert(key.clone(), value.clone());
        }
    }
    all
}

impl Draft {
    pub(crate) fn new(
        kind: Kind,
        mesh: &str,
        (namespace, name): (&str, &str),
        labels: Labels,
        mut spec: Value,
    ) -> Draft {
        remove_absent(&mut spec);
        let key = Key::new(kind, mesh, &join(name, namespace));
        Draft {
            key,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            labels,
            spec: Json::from_value(&spec),
            vips: Vec::new(),
            owner: None,
            is_partial: false,
        }
    }

    pub(crate) fn owned_by(self, owner: ObjectRef) -> Draft {
        Draft {
            owner: Some(owner),
            ..self
        }
    }

    pub(crate) fn with_vips(self, vips: Vec<String>) -> Draft {
        Draft { vips, ..self }
    }

    /// This draft of a Dataplane with the [`AnnotatedParts`] of the stored one.
    pub(crate) fn with_annotated_parts_of(&self, stored: &Resource) -> Draft {
        let mut spec = self.spec.parsed();
        AnnotatedParts::copy(&stored.spec.parsed(), &mut spec);
        remove_absent(&mut spec);

        Draft {
            spec: Json::from_value(&spec),
            is_partial: false,
            ..self.clone()
        }
    }

    pub(crate) fn managed() -> Labels {
        Labels::from([(
            labels::MANAGED_BY.to_owned(),
            labels::KUBERNETES_CONTROLLER.to_owned(),
        )])
    }

    /// The Workload of a namespace whose Dataplanes are in these meshes. There is one only if they
    /// are all in the same mesh.
    pub fn workload<'a>(
        namespace: &str,
        name: &str,
        meshes: impl IntoIterator<Item = &'a str>,
    ) -> Option<Draft> {
        let mut meshes = meshes.into_iter();
        let mesh = meshes.next()?;
        meshes.all(|other| other == mesh).then(|| {
            Draft::new(
                Kind::Workload,
                mesh,
                (namespace, name),
                Draft::managed(),
                json!({}),
            )
        })
    }

    /// With the fields that the controllers have written into the stored spec.
    fn derived(&self, stored: Option<&Resource>) -> Derived<'_> {
        let kind = self.key.kind;
        let mut spec = self.spec.parsed();
        let of_controllers: &[&str] = match kind {
            Kind::MeshService => &["state", "identities"],
            Kind::ZoneIngress => &["availableServices", "tunnel"],
            _ => &[],
        };
        if let Some(before) = stored
            .filter(|_| !of_controllers.is_empty())
            .map(|stored| stored.spec.parsed())
        {
            of_controllers
                .iter()
                .filter_map(|field| Some((*field, before.get(*field)?)))
                .for_each(|(field, value)| spec[field] = value.clone());
        }
        let uid = self
            .owner
            .as_ref()
            .map_or("none", |owner| owner.uid.as_str());
        Derived {
            kind,
            mesh: &self.key.mesh,
            name: &self.name,
            namespace: &self.namespace,
            uid,
            labels: self.labels.clone(),
            spec,
        }
    }

    /// What should replace the `stored` resource.
    pub fn over(&self, zone: &Zone, stored: Option<&Resource>) -> Present {
        let wanted = derive(zone, self.derived(stored)).map(|wanted| Wanted {
            labels: with_earlier(wanted.labels, stored),
            ..wanted
        });
        Present {
            wanted,
            status: self.status(stored),
            owner: self.owner.clone(),
            is_stale: false,
        }
    }

    /// The resource of [`Draft::over`] before its validation and its defaults.
    pub fn unvalidated(&self, zone: &Zone, stored: Option<&Resource>) -> Result<Resource, Refusal> {
        let derived = self.derived(stored);
        let all = with_earlier(derived.computed_labels(zone)?, stored);
        Ok(Resource::new(self.key.clone(), Json::from_value(&derived.spec)).with_labels(all))
    }

    fn status(&self, stored: Option<&Resource>) -> Option<Json> {
        if self.key.kind != Kind::MeshService {
            return None;
        }
        let mut status = stored
            .map(|stored| stored.status.parsed())
            .filter(Value::is_object)
            .unwrap_or_default();
        if self.vips.is_empty() {
            status.as_object_mut()?.remove("vips")?;
            return Some(Json::from_value(&status));
        }
        let vips: Value = self.vips.iter().map(|ip| json!({"ip": ip})).collect();
        (std::mem::replace(&mut status["vips"], vips.clone()) != vips)
            .then(|| Json::from_value(&status))
    }
}
