//! Previews of changes, explanations of calls, and the service map.

use crate::{
    base::{
        endpoint::{Endpoint, Param, Values},
        interest::Watches,
        permission::Permission,
    },
    handlers::{
        inspection::{adoption, effect, explain, permissions, send, service_map, top},
        writes::batch,
    },
};

const MIN_OBSERVED: Param = Param::number(
    "minObserved",
    "For how many seconds a service must have had no caller in plain text before it becomes \
     strict. The default is 90000, which is 25 hours.",
);

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::post("/_preview", Permission::PerItem(None), explain::preview)
            .batch_at(3)
            .reading_only()
            .query(&[batch::IN_PARTS])
            .doc(
                "previewChange",
                "Shows what a batch or a rollback would do to resources, to Envoy configuration \
                 and to permissions. It writes nothing, but the caller needs the permission to \
                 write.",
            ),
        Endpoint::get(
            "/meshes/{mesh}/_effects",
            Permission::All(explain::permission),
            effect::of_mesh,
        )
        .watching(Watches::Mesh)
        .query(&[Param::text(
            "type",
            "Checks only the policies of this type, such as `MeshTimeout`.",
        )])
        .doc(
            "listIneffectivePolicies",
            "Lists the policies of a mesh that have no effect, or have parts without one, and \
             says why.",
        ),
        Endpoint::post(
            "/meshes/{mesh}/_reachable",
            Permission::All(explain::permission),
            explain::reachable,
        )
        .reading_only()
        .body_limit(1 << 20)
        .doc(
            "proposeReachableServices",
            "Turns the clusters that workloads have called into their lists of reachable \
             services, and shows the saving. It writes nothing.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_why",
            Permission::All(explain::permission),
            explain::why,
        )
        .watching(Watches::Mesh)
        .query(&[
            Param::text(
                "client",
                "The name of a Dataplane, service or workload, or the IP address of a caller in \
                 plain text.",
            )
            .required(),
            Param::text("service", "The name of the destination.").required(),
            Param::new(
                "port",
                Values::Number(0, 65535),
                "One port of the destination. The default is all.",
            ),
            Param::new(
                "listener",
                Values::Number(0, 65535),
                "The port of one listener of the client, such as a gateway's. The default is all.",
            ),
            Param::text("zone", "On a global, the zone of the client."),
            Param::text(
                "serviceZone",
                "The zone of the MeshService, if several zones have one of that name. The default \
                 is all.",
            ),
            Param::text("method", "The method of the request. The default is GET."),
            Param::text(
                "path",
                "The path and query of the request. The default is `/`, or for a gateway a path \
                 that leads to the service.",
            ),
            Param::text(
                "header",
                "A header of the request, as NAME:VALUE. It can be repeated. `host` selects a \
                 gateway's host.",
            ),
        ])
        .doc(
            "explainCall",
            "Follows a call through the proxies' configuration, and says how it ends, which \
             policies decide, and what is unknown.",
        ),
        Endpoint::post(
            "/meshes/{mesh}/_send",
            Permission::All(send::permission),
            send::answer,
        )
        .dialing_out()
        .body_limit(64 << 10)
        .doc(
            "sendCall",
            "Has a client's sidecar make one real request without a body, or one TCP connection, \
             to a service. It names the hop at which the call ended, and compares that with the \
             prediction. No header or body of the response is returned.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_permissions",
            Permission::All(permissions::permission),
            permissions::plan,
        )
        .dialing_out()
        .query(&[
            Param::new(
                "step",
                Values::OneOf(&["shadow", "enforce", "rollback"]),
                "The step whose write is returned. The default is `shadow`.",
            ),
            Param::number(
                "minObserved",
                "A service that was observed for fewer seconds than this is a risk. The default \
                 is 3600.",
            ),
            Param::flag(
                "acceptRisks",
                "Returns the write of `enforce` even if there are risks.",
            ),
            Param::new(
                "keep",
                Values::Texts,
                "The name of a permission that may go on allowing every client.",
            ),
            Param::new(
                "timeLimit",
                Values::Number(1, 600),
                "The seconds after which no further proxy is read. The default is 30.",
            ),
        ])
        .doc(
            "proposePermissions",
            "Reads every proxy's statistics, and proposes the MeshTrafficPermissions that allow \
             the observed calls in place of those that allow every client. It writes nothing, and \
             returns a batch.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_allow",
            Permission::All(explain::permission),
            permissions::allow,
        )
        .query(&[
            Param::text("client", "The name of a Dataplane or a service.").required(),
            Param::text(
                "service",
                "The name of the called service, or the id of its node on the service map.",
            )
            .required(),
        ])
        .doc(
            "proposeCallPermission",
            "Proposes the MeshTrafficPermission that allows one call. It writes nothing, and \
             returns a batch.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_adoption",
            Permission::All(explain::permission),
            adoption::status,
        )
        .dialing_out()
        .query(&[
            Param::text("service", "Limits the answer to this service."),
            MIN_OBSERVED,
            Param::number("size", "The most services to list. The default is 500."),
            Param::new(
                "timeLimit",
                Values::Number(0, 600),
                "The seconds after which no further proxy is read for the clients with mTLS. The \
                 default is 3.",
            ),
        ])
        .doc(
            "getAdoption",
            "Gets each service's clients with mTLS, its callers in plain text, and its next step \
             towards strict mTLS. The clients with mTLS need `VIEW_STATS`.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_adoption-step",
            Permission::All(explain::permission),
            adoption::step,
        )
        .query(&[
            Param::text("service", "The name of the service.").required(),
            Param::new(
                "step",
                Values::OneOf(&["start", "allow", "strict"]),
                "`start` makes it permissive, `allow` admits addresses, and `strict` ends the \
                 adoption.",
            )
            .required(),
            Param::new(
                "address",
                Values::Texts,
                "For `allow`, an IP address or a CIDR range. The default is the observed callers \
                 outside the mesh.",
            ),
            Param::new(
                "port",
                Values::Number(1, 65535),
                "For `allow`, the port. The default is the service's only one, or those that each \
                 address has called.",
            ),
            Param::new(
                "ignore",
                Values::Texts,
                "For `strict`, an IP address or a CIDR range whose callers may be locked out.",
            ),
            MIN_OBSERVED,
            Param::flag(
                "acceptRisks",
                "For `strict`, returns the write even if reports are incomplete or too short.",
            ),
        ])
        .doc(
            "proposeAdoptionStep",
            "Proposes the policies of one step of a service's adoption, or says which callers it \
             would lock out. It writes nothing, and returns a batch.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_service-map",
            Permission::All(explain::permission),
            service_map::answer,
        )
        .dialing_out()
        .query(&[
            Param::text(
                "service",
                "Limits the map to this service, its callers and the services that it calls.",
            ),
            Param::flag(
                "declared",
                "Adds the outbounds that were never called. A service without statistics always \
                 has them.",
            ),
        ])
        .doc(
            "getServiceMap",
            "Gets the services of a mesh and the calls between them, with their rates and \
             permissions. The node reads Envoy's statistics while this is polled, and computes a \
             new map every 5 seconds.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/_top",
            Permission::All(explain::permission),
            top::answer,
        )
        .dialing_out()
        .query(&[
            Param::text(
                "service",
                "Limits the answer to the calls to this service. It is a name, `ZONE/NAME`, or \
                 the id of a node of the service map.",
            ),
            Param::text(
                "client",
                "Limits it to the calls of this client, which is given in the same way or by the \
                 name of a Dataplane.",
            ),
            Param::text("zone", "Reads only the proxies of this zone."),
            Param::flag("history", "Adds the recent rates of the first 10 services."),
            Param::number(
                "limit",
                "The most rows of each list, up to 1,000. The default is 50.",
            ),
        ])
        .doc(
            "getTop",
            "Gets the live rates of calls by service, client, instance and zone, and the causes \
             of their failures. It reads Envoy's statistics for up to 2 seconds, and needs \
             `VIEW_STATS`.",
        ),
    ]
}
