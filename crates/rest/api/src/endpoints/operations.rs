//! Checks and migrations.

use crate::{
    base::{
        auth::Action,
        endpoint::{Endpoint, Param},
        permission::Permission,
    },
    handlers::{
        control_plane::check,
        inspection::{explain, health, trial_config},
        writes::import,
    },
};

const ADMIN: Permission = Permission::Do(Action::Cluster);

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::get("/_check", ADMIN, check::answer)
            .query(&[Param::text(
                "zone",
                "On a global, asks this zone for its own checks instead.",
            )])
            .doc(
                "getCheck",
                "Checks the cluster, its zones, proxies and policies. Each finding has its fix. It \
             works without a quorum.",
            ),
        Endpoint::get(
            "/meshes/{mesh}/_health",
            Permission::All(explain::permission),
            health::of_mesh,
        )
        .about_zones()
        .doc(
            "getMeshHealth",
            "Gets the health of a mesh's services, and its proxies that are not healthy. It works \
             without a quorum.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_policy-health",
            Permission::All(explain::permission),
            health::of_policies,
        )
        .about_zones()
        .query(&[
            Param::text(
                "type",
                "Checks only the policies of this type, such as `MeshTimeout`.",
            ),
            Param::text("name", "Checks only the policies of this name."),
        ])
        .doc(
            "getPolicyHealth",
            "Lists the policies of a mesh that some of their proxies lack, or that no connected \
             proxy has.",
        ),
        Endpoint::get(
            "/_zone-proxy-health",
            Permission::Do(Action::Inspect { mesh: None }),
            health::of_zone_proxies,
        )
        .about_zones()
        .doc(
            "getZoneProxyHealth",
            "Lists the zone ingresses and egresses that are not healthy. It works without a \
             quorum.",
        ),
        Endpoint::get("/cluster/storage", ADMIN, check::storage).doc(
            "listStorage",
            "Lists the disk and the backups of each member that answers. It works without a \
             quorum.",
        ),
        Endpoint::post("/_trial-config", ADMIN, trial_config::answer)
            .doc(
                "getTrialConfig",
                "Gets the Envoy configuration and the identities that a Pod's proxy would get if \
                 it connected. It issues no certificate.",
            )
            .reading_only()
            .title(trial_config::TITLE),
        Endpoint::post("/_import", ADMIN, import::answer)
            .resources_at(2)
            .doc(
                "importResources",
                "Stores resources of another control plane in one write, with their labels, times \
                 and virtual IPs.",
            )
            .body_limit(4 << 20)
            .title(import::TITLE),
    ]
}
