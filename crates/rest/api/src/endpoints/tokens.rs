//! Tokens, and the CAs of meshes.

use crate::{
    base::{auth::Action, endpoint::Endpoint, permission::Permission},
    handlers::security::{enrollment, mesh_ca, tokens},
};
use ikada_model::kinds::access::Access;

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::post(
            "/tokens/dataplane",
            Permission::PerItem(Some(Action::DataplaneToken(None))),
            tokens::dataplane,
        )
        .doc(
            "createDataplaneToken",
            "Creates a token with which a proxy connects.",
        ),
        // The refusal names the zone, which is in the body.
        Endpoint::post("/tokens/zone", Permission::PerItem(None), tokens::zone)
            .denied_as(Access::GenerateZoneToken)
            .doc(
                "createZoneToken",
                "Creates a token for the control plane or the zone proxies of a zone.",
            ),
        Endpoint::post(
            "/tokens/user",
            Permission::PerItem(Some(Action::UserToken)),
            tokens::user,
        )
        .only_if(|options| options.user_tokens)
        .also_at_root()
        .doc("createUserToken", "Creates a token for a user of this API."),
        Endpoint::post(
            "/enrollments",
            Permission::PerItem(None),
            enrollment::create,
        )
        .denied_as(Access::GenerateDataplaneToken)
        .body_limit(64 << 10)
        .title(enrollment::TITLE)
        .doc(
            "createEnrollment",
            "Creates a token with which a proxy, a node or a zone joins in one command.",
        ),
        Endpoint::post(
            "/enrollments/keys",
            Permission::Do(Action::Cluster),
            enrollment::add_key,
        )
        .title(enrollment::KEY_TITLE)
        .doc(
            "addEnrollmentKey",
            "Creates a new key for the tokens of enrolled ingresses and egresses.",
        ),
        Endpoint::delete(
            "/enrollments/keys",
            Permission::Do(Action::Cluster),
            enrollment::delete_old_keys,
        )
        .title(enrollment::KEY_TITLE)
        .doc(
            "deleteOldEnrollmentKeys",
            "Deletes all of those keys but the newest, which ends the tokens that they signed.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_ca",
            Permission::All(mesh_ca::reading),
            mesh_ca::status,
        )
        .confidential(|_| true)
        .doc(
            "getMeshCa",
            "Gets the CAs of a mesh and the progress of their rotation.",
        ),
        Endpoint::post(
            "/meshes/{mesh}/_ca",
            Permission::All(mesh_ca::rotating),
            mesh_ca::step,
        )
        .body_limit(mesh_ca::LARGEST_REQUEST)
        .doc("rotateMeshCa", "Takes one step of a CA rotation."),
    ]
}
