//! Meshes and their identities.
//!
//! A Mesh is sent with all its fields. Kuma 3.0 drops them itself, and a peer that was mistaken for
//! it still has its `mtls`.

use super::{
    Draft, Outcome,
    draft::{is_set, take},
};
use ikada_model::{JsonExt, Kind, ident, labels, mesh::asks_for_v3};
use serde_json::json;

fn is_exclusive(draft: &Draft<'_>) -> bool {
    draft.spec["meshServices"]["mode"] == "Exclusive"
}

pub(super) fn mtls(draft: &mut Draft<'_>) -> Outcome {
    if !is_set(&draft.spec["mtls"]["enabledBackend"]) {
        return Outcome::Unused;
    }
    // In any other mode the identity is not in use, so the permissions name other SPIFFE IDs.
    if draft.facts.has_identity_for_all && is_exclusive(draft) {
        let mtls = &draft.spec["mtls"];
        let mut backends = mtls["backends"].items().iter();
        if backends.any(|it| it["name"] == mtls["enabledBackend"] && it["mode"] == "PERMISSIVE") {
            return Outcome::Differs(
                "inbounds there accept plain text only under a permissive MeshTLS",
            );
        }
        return Outcome::Alike;
    }
    draft.close_selected();
    Outcome::Differs(
        "the mesh's proxies there deny all connections until its services are Exclusive and a \
         MeshIdentity of the global selects every proxy",
    )
}

pub(super) fn constraints(draft: &mut Draft<'_>) -> Outcome {
    if !is_set(&draft.spec["constraints"]) {
        return Outcome::Unused;
    }
    draft.close_selected();
    Outcome::Differs("the mesh's proxies there deny all connections, because any proxy could join")
}

pub(super) fn passthrough(draft: &mut Draft<'_>) -> Outcome {
    if draft.spec["networking"]["outbound"]["passthrough"] != false {
        return Outcome::Unused;
    }
    let spec = json!({"targetRef": {"kind": "Mesh"}, "default": {"passthroughMode": "Matched"}});
    // The last name has the least precedence.
    draft.add_stand_in(Kind::MeshPassthrough, "zzzzzzzz-mesh-default", &spec);
    Outcome::Alike
}

pub(super) fn other_settings(draft: &mut Draft<'_>) -> Outcome {
    let fields = ["routing", "metrics", "logging", "tracing"];
    let is_used = fields.iter().any(|field| is_set(&draft.spec[field]));
    Outcome::Differs("these settings have no effect there").only_if(is_used)
}

pub(super) fn service_mode(draft: &mut Draft<'_>) -> Outcome {
    Outcome::Differs("its proxies reach only MeshServices there").only_if(!is_exclusive(draft))
}

pub(super) fn name(draft: &mut Draft<'_>) -> Outcome {
    let name = match draft.label(labels::DISPLAY_NAME) {
        "" => &*draft.item.key.name,
        shown => shown,
    };
    Outcome::Differs("it may be rejected there").only_if(!ident::dns1035_errors(name).is_empty())
}

/// Without the label, all members of a zone that is being upgraded act alike.
pub(super) fn semantics(draft: &mut Draft<'_>) -> Outcome {
    if !asks_for_v3(&draft.labels) {
        return Outcome::Unused;
    }
    draft.labels.remove(labels::SEMANTICS);
    Outcome::Differs("the mesh has Exclusive services there, but otherwise the meanings of 2.x")
}

pub(super) fn extension(draft: &mut Draft<'_>) -> Outcome {
    if draft.spec["provider"]["type"] != "Extension" {
        return Outcome::Unused;
    }
    draft.withhold();
    if draft.spec["selector"]["dataplane"].is_object() {
        draft.close_selected();
    }
    Outcome::Differs("the proxies that it selects there deny all connections")
}

pub(super) fn trust_origin(draft: &mut Draft<'_>) -> Outcome {
    Outcome::Alike.only_if(take(&mut draft.spec, "origin").is_some())
}
