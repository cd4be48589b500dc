//! The labels that a control plane on Kubernetes computes.

use crate::{Object, Refusal, Zone, lenient};
use ikada_model::{
    Kind, Labels, Mode,
    kind::kds,
    labels::{
        self, DISPLAY_NAME, ENV, NAMESPACE, ORIGIN, POLICY_ROLE, SERVICE_ACCOUNT, Setter, WORKLOAD,
    },
    policy::reach::are_labels_of_producer,
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

/// An object has these labels as annotations, because their values may be longer than Kubernetes
/// allows for a label.
pub(crate) const LONG: [&str; 3] = [DISPLAY_NAME, SERVICE_ACCOUNT, WORKLOAD];
/// These follow from an object's place, beside the labels that every control plane computes.
const OF_PLACE: [&str; 3] = [NAMESPACE, DISPLAY_NAME, POLICY_ROLE];

/// Where an object is, and what it is called there.
#[derive(Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) kind: Kind,
    pub(crate) mesh: &'a str,
    pub(crate) name: &'a str,
    /// It is empty for a cluster-scoped kind, and for a Secret.
    pub(crate) namespace: &'a str,
}

/// The labels that an object has, with the long ones from its annotations.
pub(crate) fn given(object: &Object) -> Labels {
    let mut all = object.metadata.labels.clone();
    for name in LONG {
        if let Some(value) = object.metadata.annotation(name) {
            all.insert(name.to_owned(), value.to_owned());
        }
    }
    all
}

/// The fields that decide the role of a policy. A webhook reads them before they are validated.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PolicySpec {
    #[serde(deserialize_with = "lenient::items")]
    to: Vec<ToItem>,
    #[serde(deserialize_with = "lenient::items")]
    from: Vec<IgnoredAny>,
    #[serde(deserialize_with = "lenient::items")]
    rules: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ToItem {
    #[serde(deserialize_with = "lenient::field")]
    target_ref: TargetRef,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TargetRef {
    #[serde(deserialize_with = "lenient::field")]
    kind: String,
    #[serde(deserialize_with = "lenient::field")]
    name: String,
    #[serde(deserialize_with = "lenient::field")]
    namespace: String,
    labels: Option<Value>,
}

impl TargetRef {
    /// Whether the target is one service or route of this namespace.
    fn is_in(&self, namespace: &str, is_v3: bool) -> bool {
        // A name such as `web_shop_svc_80` has a namespace of its own.
        let namespace_in_name = self.name.split('_').nth(1);
        let names_one = match &self.labels {
            Some(labels) => {
                is_v3 && self.name.is_empty() && are_labels_of_producer(namespace, labels)
            }
            None => !self.name.is_empty(),
        };
        matches!(self.kind.as_str(), "MeshService" | "MeshHTTPRoute")
            && names_one
            && (self.namespace.is_empty() || self.namespace == namespace)
            && namespace_in_name.is_none_or(|named| named == namespace)
    }
}

fn is_tenant(zone: &Zone, namespace: &str) -> bool {
    !namespace.is_empty() && namespace != zone.system_namespace
}

/// The role of a targetRef policy in a namespace. It decides which proxies the policy can reach.
pub(crate) fn role(
    zone: &Zone,
    mesh: &str,
    namespace: &str,
    spec: &Value,
) -> Result<&'static str, Refusal> {
    if !is_tenant(zone, namespace) {
        return Ok("system");
    }
    let PolicySpec { to, from, rules } = lenient::read(spec);
    if !to.is_empty() && !from.is_empty() {
        return Err(Refusal::Forbidden(
            "it's not allowed to mix 'to' and 'from' arrays in the same policy".to_owned(),
        ));
    }
    // As a producer's, its `rules` would apply to the inbounds of every namespace.
    if to.is_empty() || !rules.is_empty() {
        return Ok("workload-owner");
    }
    let is_own = |item: &&ToItem| {
        item.target_ref
            .is_in(namespace, zone.v3_meshes.contains(mesh))
    };
    match to.iter().filter(is_own).count() {
        0 => Ok("consumer"),
        own if own == to.len() => Ok("producer"),
        _ => Err(Refusal::Forbidden(
            "it's not allowed to mix producer and consumer items in the same policy".to_owned(),
        )),
    }
}

/// Adds the computed labels that are absent, and overwrites the role. A copy from another control
/// plane gets no namespace and no role.
pub(crate) fn complete(
    zone: &Zone,
    place: Place<'_>,
    spec: &Value,
    all: &mut Labels,
) -> Result<(), Refusal> {
    let Place {
        kind,
        mesh,
        name,
        namespace,
    } = place;
    let mode = zone.admission.mode;
    let is_local = all.get(ORIGIN).is_none_or(|origin| origin == mode.as_str());
    let has_environment = mode != Mode::Global && kind.descriptor().has(kds::PROVIDED_BY_ZONE);
    let wanted = [
        (DISPLAY_NAME, name, true),
        (ENV, "kubernetes", is_local && has_environment),
        (NAMESPACE, namespace, is_local),
    ];
    for (label, value, _) in wanted
        .into_iter()
        .filter(|(_, value, applies)| *applies && !value.is_empty())
    {
        all.entry(label.to_owned())
            .or_insert_with(|| value.to_owned());
    }
    if is_local && kind.is_target_ref_policy() && !namespace.is_empty() {
        all.insert(
            POLICY_ROLE.to_owned(),
            role(zone, mesh, namespace, spec)?.to_owned(),
        );
    }
    labels::compute(mode, &zone.admission.zone, kind, mesh, spec, all);
    Ok(())
}

/// The labels of a resource: the given ones, and the computed ones in place of whatever was given
/// for them.
pub(crate) fn computed(
    zone: &Zone,
    place: Place<'_>,
    spec: &Value,
    mut given: Labels,
) -> Result<Labels, Refusal> {
    given.retain(|name, value| match Setter::of(name, value) {
        Setter::ControlPlane => false,
        Setter::Administrator => !is_tenant(zone, place.namespace),
        _ => !OF_PLACE.contains(&name.as_str()),
    });
    complete(zone, place, spec, &mut given)?;
    Ok(given)
}

/// The labels of an object that a user wrote, without those by which a controller recognizes its
/// own resources.
pub(crate) fn of_user(zone: &Zone, object: &Object) -> Labels {
    let mut all = given(object);
    if is_tenant(zone, &object.metadata.namespace) {
        all.retain(|name, value| {
            !matches!(
                Setter::of(name, value),
                Setter::Controller | Setter::Kubernetes
            )
        });
    }
    all.retain(|name, value| {
        name != labels::GRACE_PERIOD
            && !(name == labels::MANAGED_BY && value.ends_with("-generator"))
    });
    all
}
