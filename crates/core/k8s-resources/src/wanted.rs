//! The resource that an object asks for, and its way into admission.

use crate::{
    Object, Refusal, Scope, Zone,
    convert::body,
    labels::{self, Place},
    scope, selectors,
};
use ikada_admission::{Admitted, Context, Origin, Warning, WarningKind, WriteRequest};
use ikada_model::{
    DecodeError, Decoded, Json, Key, Kind, Labels, Resource, decode,
    kinds::mesh_opa::Conf,
    labels::KUBERNETES_UID,
    policy::reach::{self, Owned},
};
use ikada_world::World;
use serde_json::Value;

/// A resource as Kubernetes wants it.
#[derive(Clone, Debug, PartialEq)]
pub struct Wanted {
    /// Its key.
    pub key: Key,
    /// Its labels, with the computed ones and the uid of the object.
    pub labels: Labels,
    /// Its canonical spec.
    pub spec: Json,
    /// A warning for each field of the object that has no effect.
    pub ignored_fields: Vec<String>,
    /// Whether it is a Mesh that Kuma or Ikada has served. It is not new even if the store lacks
    /// it, as after a takeover.
    pub is_served_mesh: bool,
}

/// A resource that the control plane derives from a Pod, a Service or a Gateway.
pub struct Derived<'a> {
    /// Its kind.
    pub kind: Kind,
    /// Its mesh. It is ignored for a kind that has none.
    pub mesh: &'a str,
    /// Its name without the namespace.
    pub name: &'a str,
    /// Its namespace. It is empty for a cluster-scoped kind.
    pub namespace: &'a str,
    /// The uid of the object that it is derived from.
    pub uid: &'a str,
    /// Its labels. The computed ones are overwritten.
    pub labels: Labels,
    /// Its spec, which need not be canonical.
    pub spec: Value,
}

pub(crate) type Decode = fn(Kind, &Value) -> Result<Decoded, DecodeError>;

pub(crate) fn decoded(key: &Key, spec: Value, decode: Decode) -> Result<Decoded, Refusal> {
    let body = body(key, spec).ok_or_else(|| Refusal::invalid("spec", "must be an object"))?;
    decode(key.kind, &body).map_err(|e| Refusal::of_decoding(key.kind, e))
}

/// The labels of a resource that Kubernetes owns. An object that is not stored yet may have no uid.
pub(crate) fn owned(mut all: Labels, uid: &str) -> Labels {
    all.insert(
        KUBERNETES_UID.to_owned(),
        if uid.is_empty() { "none" } else { uid }.to_owned(),
    );
    all
}

fn wanted(
    zone: &Zone,
    place: Place<'_>,
    uid: &str,
    given: Labels,
    spec: Value,
    decode: Decode,
) -> Result<Wanted, Refusal> {
    let key = place.key();
    let Decoded { spec, unheeded, .. } = decoded(&key, spec, decode)?;
    let labels = owned(labels::computed(zone, place, spec.value(), given)?, uid);
    // The clone has only the text, which takes a fraction of the memory.
    Ok(Wanted {
        key,
        labels,
        spec: Json::clone(&spec),
        ignored_fields: unheeded,
        is_served_mesh: false,
    })
}

/// Reads an object that a user has written. A webhook may never have seen it.
///
/// # Errors
/// It may not be written in its place, or it is not valid by itself.
pub fn read(zone: &Zone, object: &Value) -> Result<Wanted, Refusal> {
    read_object(zone, &Object::of(object))
}

pub(crate) fn read_object(zone: &Zone, object: &Object) -> Result<Wanted, Refusal> {
    let kind = object.required_kind()?;
    let metadata = &object.metadata;
    if scope(kind) != Scope::Cluster {
        // Without a namespace, a policy would have the role `system`.
        if metadata.namespace.is_empty() {
            return Err(Refusal::invalid("metadata.namespace", "must be defined"));
        }
        zone.check_namespace(kind, &metadata.namespace)?;
    }
    zone.check_kind(kind)?;
    let place = Place::of(kind, object);
    let mut wanted = wanted(
        zone,
        place,
        &metadata.uid,
        labels::of_user(zone, object),
        object.resource_spec(kind),
        decode::decode,
    )?;
    wanted.is_served_mesh =
        kind == Kind::Mesh && metadata.annotation(crate::DEFAULTS_GENERATED) == Some("true");

    let reads_secrets = kind == Kind::MeshOPA
        && Conf::of(kind, &wanted.spec.parsed())
            .is_some_and(|conf| conf.secrets().next().is_some());
    if reads_secrets && place.namespace != zone.system_namespace {
        return Err(Refusal::Forbidden(format!(
            "a MeshOPA can read Secrets only in the system namespace:{}",
            zone.system_namespace
        )));
    }
    if scope(kind) == Scope::Namespace && place.namespace != zone.system_namespace {
        wanted.confine_to(place.namespace)?;
    }
    Ok(wanted)
}

impl Derived<'_> {
    /// Its labels as [`derive()`] gives them, whether or not its spec is valid.
    ///
    /// # Errors
    /// It is a policy that can have no role.
    pub fn computed_labels(&self, zone: &Zone) -> Result<Labels, Refusal> {
        let place = Place {
            kind: self.kind,
            mesh: self.mesh,
            name: self.name,
            namespace: self.namespace,
        };
        Ok(owned(
            labels::computed(zone, place, &self.spec, self.labels.clone())?,
            self.uid,
        ))
    }
}

/// Completes a resource that the control plane has derived.
///
/// # Errors
/// It is not valid by itself.
pub fn derive(zone: &Zone, derived: Derived<'_>) -> Result<Wanted, Refusal> {
    let Derived {
        kind,
        mesh,
        name,
        namespace,
        uid,
        labels,
        spec,
    } = derived;
    wanted(
        zone,
        Place {
            kind,
            mesh,
            name,
            namespace,
        },
        uid,
        labels,
        spec,
        decode::stored,
    )
}

/// [`derive()`] for a resource in the form of an object.
///
/// # Errors
/// It is not valid by itself.
pub fn read_derived(zone: &Zone, object: &Value, uid: &str) -> Result<Wanted, Refusal> {
    let object = &Object::of(object);
    let kind = object.required_kind()?;
    wanted(
        zone,
        Place::of(kind, object),
        uid,
        labels::given(object),
        object.resource_spec(kind),
        decode::stored,
    )
}

impl Wanted {
    /// Applies the limits of a tenant. Admission would not see an object that is stored already.
    fn confine_to(&mut self, namespace: &str) -> Result<(), Refusal> {
        let kind = self.key.kind;
        let mut spec = self.spec.parsed();
        let violations = Owned::by_producer(kind, &self.labels)
            .map(|services| reach::violations(kind, &spec, services))
            .unwrap_or_default();
        if !violations.is_empty() {
            return Err(Refusal::Invalid(violations));
        }
        if let Some(warning) = selectors::confine(kind, &mut spec, namespace) {
            self.spec = Json::from_value(&spec);
            self.ignored_fields.push(warning);
        }
        Ok(())
    }

    pub(crate) fn request(&self) -> WriteRequest<'_> {
        WriteRequest::new(Origin::Kubernetes, &self.key, &self.labels, &self.spec)
    }

    /// A Secret does not wait for its mesh, whose CA it may be.
    pub(crate) fn check_mesh(&self, world: &World) -> Result<(), Refusal> {
        let Key { kind, mesh, .. } = &self.key;
        let is_missing =
            kind.is_mesh_scoped() && *kind != Kind::Secret && world.mesh(mesh).is_none();
        if is_missing {
            Err(Refusal::NoMesh(mesh.to_string()))
        } else {
            Ok(())
        }
    }

    /// Decides whether it may be written, and what is written with it.
    ///
    /// # Errors
    /// It breaks a rule, its mesh does not exist, or the resource has another writer.
    pub async fn admit(&self, cx: Context<'_>) -> Result<Admitted, Refusal> {
        if !self.key.mesh.is_empty() {
            self.check_mesh(cx.world)?;
        }
        // Admission parses the spec, and a `Json` keeps its tree.
        let spec = self.spec.clone();
        let request = WriteRequest::new(Origin::Kubernetes, &self.key, &self.labels, &spec)
            .stored_before(self.is_served_mesh && cx.world.get(&self.key).is_none());
        let mut admitted = ikada_admission::admit(cx, request)
            .await
            .map_err(|e| Refusal::of_admission(self.key.kind, e))?;
        let ignored = |message: &String| Warning {
            kind: WarningKind::IgnoredField,
            message: message.clone(),
            sources: Vec::new(),
        };
        admitted
            .warnings
            .extend(self.ignored_fields.iter().map(ignored));
        Ok(admitted)
    }

    /// The resource with its defaults. It has not been admitted.
    pub fn resource(&self) -> Resource {
        let spec = Json::from_value(&ikada_admission::with_defaults(
            self.key.kind,
            &self.labels,
            &self.spec.parsed(),
        ));
        Resource::new(self.key.clone(), spec).with_labels(self.labels.clone())
    }

    /// Whether the world has the resource with these labels and this spec.
    pub fn is_stored(&self, world: &World) -> bool {
        world.get(&self.key).is_some_and(|stored| {
            stored.labels == self.labels
                && (stored.spec == self.spec || stored.spec == self.resource().spec)
        })
    }
}
