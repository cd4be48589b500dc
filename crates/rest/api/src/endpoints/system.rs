//! The control plane itself.

use crate::{
    base::{
        auth::Action,
        endpoint::{Endpoint, Param},
        permission::Permission,
    },
    handlers::control_plane::system,
    openapi,
};

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        // Clients and load balancers call these two to find out whether there is a control plane,
        // and whether they need a token.
        Endpoint::get("/", Permission::Unauthenticated, system::index)
            .doc("getIndex", "Identifies the control plane."),
        Endpoint::get("/who-am-i", Permission::Public, system::who_am_i)
            .doc("whoAmI", "Gets the name and groups of the caller."),
        Endpoint::get("/config", Permission::Do(Action::Metadata), system::config)
            .doc("getConfig", "Gets this node's settings, without secrets."),
        Endpoint::get(
            "/_propagation",
            Permission::All(|_| vec![Action::Metadata, Action::Inspect { mesh: None }]),
            system::propagation,
        )
        .query(&[
            Param::number("last", "The number of recent changes to show."),
            Param::text(
                "zone",
                "On a global, asks the leader of this zone about its proxies instead.",
            ),
        ])
        .doc(
            "getPropagation",
            "Shows how long recent changes took to reach the proxies of this node.",
        ),
        Endpoint::get(
            "/_resources",
            Permission::Do(Action::Catalog),
            system::resources,
        )
        .doc("listKinds", "Lists the kinds of resources."),
        Endpoint::get(
            "/policies",
            Permission::Do(Action::Catalog),
            system::policies,
        )
        .doc("listPolicyKinds", "Lists the kinds of policies."),
        Endpoint::get(
            "/openapi.json",
            Permission::Do(Action::Catalog),
            openapi::answer,
        )
        .doc("getOpenApi", "Gets this OpenAPI document."),
        Endpoint::get(
            "/_schemas/{kind}",
            Permission::Do(Action::Catalog),
            openapi::schema,
        )
        .confidential(|_| false)
        .doc(
            "getSchema",
            "Gets the JSON Schema of a kind, for editors. Unlike the API, it rejects unknown \
             fields.",
        ),
    ]
}
