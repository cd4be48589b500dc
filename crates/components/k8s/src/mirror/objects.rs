//! Says which stored resources are mirrored, and how their objects and the status of users' objects
//! look.

use crate::object::{ObjectId, collection};
use ikada_api_types::protection::Gap;
use ikada_k8s_resources::{
    MIRROR, Metadata, Zone,
    metadata::{OwnerReference, set_annotation, set_label, set_owner},
    split, write,
};
use ikada_k8s_workloads::is_derived;
use ikada_model::{JsonExt, Kind, MeshService, Resource, hidden, labels};
use ikada_world::World;
use serde_json::{Value, json};
use std::hash::{DefaultHasher, Hasher};

/// An annotation with the digest of what was written, so that a new leader rewrites only what has
/// changed.
pub const DIGEST: &str = "ikada.io/digest";
/// The type of the condition that an object has while its protection has a gap.
const PROTECTING: &str = "Protecting";

/// A value that differs for different objects. Another build may compute another one, which costs
/// one more write of each.
pub fn digest(value: &Value) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(value.to_string().as_bytes());
    format!("{:016x}", hasher.finish())
}

fn is_mirrored(zone: &Zone, r: &Resource) -> bool {
    let descriptor = r.kind().descriptor();
    match r.kind() {
        _ if r.kubernetes_uid().is_some() => is_derived(r),
        Kind::GlobalSecret => r.name() == "admin-user-token",
        _ if descriptor.admin_only || descriptor.insight => false,
        Kind::MeshService | Kind::Workload => true,
        _ => {
            descriptor.is_proxy()
                || (zone.admission.mode.is_federated() && r.label(labels::ORIGIN) == Some("global"))
        }
    }
}

/// The Pod or Service that a resource is derived from. GitOps tools would prune an object that has
/// their labels and no owner.
fn owner(r: &Resource) -> Option<OwnerReference> {
    // The MeshService for one Pod of a headless Service selects that Pod's Dataplane.
    let of_pod = r
        .view::<MeshService>()
        .and_then(|spec| spec.selector.dataplane_ref.as_ref());
    let (kind, joined) = match (r.kind(), of_pod) {
        (_, Some(dataplane)) => ("Pod", dataplane.name.as_str()),
        (kind, _) if kind.descriptor().is_proxy() => ("Pod", r.name()),
        (Kind::MeshService | Kind::MeshZoneAddress, _) => ("Service", r.name()),
        _ => return None,
    };
    let (name, _) = split(joined)?;
    Some(OwnerReference {
        api_version: "v1".to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        uid: r.kubernetes_uid()?.to_owned(),
        controller: None,
    })
}

/// More users may read custom resources than Secrets.
fn without_keys(mut value: Value) -> Value {
    hidden::visit(&mut value, &mut |_, text, form| {
        *text = hidden::write(&hidden::stand_in(text), form)
    });
    value
}

/// The object that mirrors a resource, if one does.
pub fn copy(zone: &Zone, world: &World, r: &Resource) -> Option<(ObjectId, Value)> {
    let collection = collection(r.kind()).filter(|_| is_mirrored(zone, r))?;
    let mut object = write(&zone.system_namespace, r, &world.status_of(r));
    if r.kind() != Kind::GlobalSecret {
        object = without_keys(object);
    }
    set_label(&mut object, MIRROR, "true");
    if let Some(owner) = owner(r) {
        set_owner(&mut object, &owner);
    }
    let digest = digest(&object);
    set_annotation(&mut object, DIGEST, &digest);
    Some((ObjectId::of(collection, &Metadata::of(&object)), object))
}

/// The condition that shows a gap.
pub fn gap_condition(gap: &Gap) -> Value {
    json!({
        "type": PROTECTING,
        "status": "False",
        "reason": gap.cause.to_string(),
        "message": gap.warning(),
    })
}

/// The condition of a status that shows a gap, if it has one.
pub fn gap_condition_in(status: &Value) -> Option<Value> {
    let mut conditions = status["conditions"].items().iter();
    conditions.find(|it| it["type"] == PROTECTING).cloned()
}

/// The status of a user's object: that of its stored resource, with a condition while the object is
/// refused, and one while it has a gap.
pub fn status(stored: Option<Value>, refusal: Option<&str>, gap: Option<Value>) -> Value {
    let mut status = stored
        .filter(Value::is_object)
        .map_or_else(|| json!({}), without_keys);
    let refused = refusal.map(|message| {
        json!({"type": "Accepted", "status": "False", "reason": "Refused", "message": message})
    });
    for condition in refused.into_iter().chain(gap) {
        let mut conditions = status["conditions"].items().to_vec();
        conditions.push(condition);
        status["conditions"] = conditions.into();
    }
    status
}

/// The merge patch that turns `seen` into `wanted`.
pub fn merge_patch(seen: &Value, wanted: &Value) -> Value {
    let (Value::Object(seen), Value::Object(wanted)) = (seen, wanted) else {
        return wanted.clone();
    };
    let removed = seen
        .keys()
        .filter(|key| !wanted.contains_key(*key))
        .map(|key| (key.clone(), Value::Null));
    let kept = wanted.iter().map(|(key, value)| {
        (
            key.clone(),
            merge_patch(seen.get(key).unwrap_or(&Value::Null), value),
        )
    });
    Value::Object(removed.chain(kept).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Labels, Mode};

    #[test]
    fn no_key_of_the_global_reaches_the_cluster() {
        let mut zone = Zone::default();
        zone.admission.mode = Mode::Zone { federated: true };
        let mirrored = |kind, spec: Value| {
            let labels = Labels::from([(labels::ORIGIN.to_owned(), "global".to_owned())]);
            copy(
                &zone,
                &World::empty(),
                &Resource::new(Key::new(kind, "default", "default"), Json::from(spec))
                    .with_labels(labels),
            )
        };
        assert_eq!(
            mirrored(Kind::Secret, json!({"data": "aHVudGVyMg=="})),
            None
        );
        assert_eq!(
            mirrored(Kind::GlobalSecret, json!({"data": "aHVudGVyMg=="})),
            None
        );
        let backend =
            json!({"name": "ca", "type": "provided", "conf": {"key": {"inlineString": "hunter2"}}});
        let (_, mesh) = mirrored(Kind::Mesh, json!({"mtls": {"backends": [backend]}})).unwrap();
        assert!(
            mesh.to_string().contains("provided") && !mesh.to_string().contains("hunter2"),
            "{mesh}"
        );
    }

    #[test]
    fn the_mirror_of_a_mesh_service_is_owned_by_its_pod_or_its_service() {
        let owner = |selector: Value| {
            let key = Key::new(Kind::MeshService, "default", "web.shop");
            let labels = [
                (labels::KUBERNETES_UID, "1"),
                (labels::MANAGED_BY, labels::KUBERNETES_CONTROLLER),
            ];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let service = Resource::new(key, Json::from(json!({"selector": selector})))
                .with_labels(Labels::from(labels));
            let (_, object) = copy(&Zone::default(), &World::empty(), &service).unwrap();
            let owner = &object["metadata"]["ownerReferences"][0];
            format!("{}/{}", owner["kind"].text(), owner["name"].text())
        };
        let of_pod = json!({"dataplaneRef": {"name": "web.v2-6d4b-x7k2p.shop"}});
        assert_eq!(owner(of_pod), "Pod/web.v2-6d4b-x7k2p");
        assert_eq!(
            owner(json!({"dataplaneTags": {"app": "web"}})),
            "Service/web"
        );
    }

    #[test]
    fn a_merge_patch_also_removes_fields() {
        let mut seen = json!({"conditions": [1], "tls": {"status": "Ready", "old": 1}});
        let wanted = json!({"tls": {"status": "NotReady"}, "vips": []});
        let patch = merge_patch(&seen, &wanted);
        json_patch::merge(&mut seen, &patch);
        assert_eq!(seen, wanted);
    }
}
