//! Reading, watching and writing resources.

use crate::{
    base::{
        counted::is_counted,
        endpoint::{Cost, Endpoint, Param, Values},
        error::title,
        interest::Watches,
        permission::Permission,
    },
    handlers::{
        reads::{insights, read, search, watch},
        writes::write,
    },
};
use ikada_model::{Kind, Kri};

pub(super) const PAGE: &[Param] = &[
    Param::new(
        "size",
        Values::Number(1, 1000),
        "The most items on a page. The default is 100.",
    ),
    Param::number("offset", "The number of items before this page."),
    Param::text(
        "name",
        "Lists only the items whose name contains this text.",
    ),
];
const FILTERS: &[Param] = &[
    Param::new(
        "filter",
        Values::Map,
        "Lists only the items with a label, as in `filter[labels.team]=shop`.",
    ),
    Param::new(
        "tag",
        Values::Texts,
        "Lists only the Dataplanes or ExternalServices with this `key:value`. A part of the value \
         is enough.",
    ),
    Param::new(
        "gateway",
        Values::OneOf(&["true", "false", "builtin", "delegated"]),
        "Lists only the Dataplanes that are such gateways.",
    ),
];
const SEARCH: &[Param] = &[
    Param::new(
        "search",
        Values::Texts,
        "Lists only the items with this text in their name, their address, or a `key=value` of a \
         label or tag.",
    ),
    Param::text(
        "sort",
        "Sorts by `name`, `mesh`, `created`, `modified`, `address` or `labels.KEY`. A leading `-` \
         reverses the order.",
    ),
];
const PROXY_FILTERS: &[Param] = &[
    Param::new(
        "status",
        Values::OneOf(&["online", "degraded", "offline", "failing"]),
        "Lists only the Dataplanes in this state. A failing one is connected and does not have \
         its current configuration.",
    ),
    Param::text(
        "service",
        "Lists only the Dataplanes with exactly this `kuma.io/service`.",
    ),
    Param::text(
        "meshService",
        "Lists only the Dataplanes that the MeshService with this name selects.",
    ),
    Param::text(
        "meshGateway",
        "Lists only the Dataplanes that serve the MeshGateway with this name.",
    ),
    Param::flag(
        "zoneProxy",
        "Lists only the Dataplanes that have zone listeners.",
    ),
];
const SERVICE_TYPE: Param = Param::text(
    "type",
    "Lists only the services of these types, separated by commas: internal, external, \
     gateway_builtin, gateway_delegated.",
);
const FORMAT: &[Param] = &[
    Param::new(
        "format",
        Values::OneOf(&["universal", "k8s", "kubernetes"]),
        "`k8s` or `kubernetes` gives the resource as a Kubernetes object.",
    ),
    Param::text(
        "namespace",
        "The namespace of the Kubernetes object. The default is the system namespace.",
    ),
];
const REVISION: Param = Param::number(
    "revision",
    "Gives the policies of this revision. The status is 410 if the history no longer covers it.",
);
const WRITE_HEADERS: &[Param] = &[
    Param::text(
        "If-Match",
        "Writes only if the resource still has this ETag. `*` demands that it exists.",
    ),
    Param::new(
        "If-None-Match",
        Values::OneOf(&["*"]),
        "Writes only if the resource does not exist.",
    ),
    Param::text(
        "Idempotency-Key",
        "A request that is repeated with the same key takes effect once.",
    ),
];

type Kinds = fn(Kind) -> bool;

fn is_global(kind: Kind) -> bool {
    !kind.is_mesh_scoped()
}

fn has_overview(kind: Kind) -> bool {
    kind.descriptor().overview
}

fn is_writable(kind: Kind) -> bool {
    !kind.descriptor().read_only
}

fn list(row: Endpoint) -> Endpoint {
    row.title(title::LIST)
        .before_waiting(read::check_list)
        .query(PAGE)
        .query(FILTERS)
}

fn stored_list(path: &'static str) -> Endpoint {
    list(Endpoint::view(
        path,
        Permission::List,
        Watches::Resources,
        read::list,
    ))
    .cost(Cost::Small)
    .query(SEARCH)
    .query(&[REVISION])
}

fn counted_list(path: &'static str) -> Endpoint {
    list(Endpoint::view(
        path,
        Permission::List,
        Watches::Resources,
        insights::list,
    ))
    .query(&[SERVICE_TYPE])
}

fn overview_list(path: &'static str) -> Endpoint {
    list(Endpoint::view(
        path,
        Permission::List,
        Watches::Overviews,
        read::overviews,
    ))
    .query(SEARCH)
    .query(PROXY_FILTERS)
    .about_zones()
}

fn overview(path: &'static str) -> Endpoint {
    Endpoint::view(path, Permission::Get, Watches::Overviews, read::overview)
        .about_zones()
        .cost(Cost::Small)
        .before_waiting(read::check_one)
}

/// The rows of a path that names one resource.
fn single(path: &'static str, [stored, counted, writable, read_only]: [Kinds; 4]) -> Vec<Endpoint> {
    let put = || {
        Endpoint::put(path, Permission::Put, write::put)
            .resources_at(0)
            .body_limit(8 << 20)
            .headers(WRITE_HEADERS)
    };
    let delete =
        || Endpoint::delete(path, Permission::Delete, write::delete).headers(WRITE_HEADERS);
    vec![
        Endpoint::view(path, Permission::Get, Watches::Resources, read::one)
            .kinds(stored)
            .cost(Cost::Small)
            .before_waiting(read::check_one)
            .query(FORMAT)
            .query(&[REVISION])
            .doc(
                "get{Kind}",
                "Gets one {Kind}. The ETag header has its version.",
            ),
        Endpoint::view(path, Permission::Get, Watches::Resources, insights::one)
            .kinds(counted)
            .before_waiting(read::check_one)
            .query(FORMAT)
            .doc(
                "get{Kind}",
                "Gets one {Kind}. It is counted for each request.",
            ),
        put().kinds(writable).doc(
            "put{Kind}",
            "Creates or replaces one {Kind}. The Ikada-Warning header names the parts that have \
             no effect.",
        ),
        put().kinds(read_only).hidden("Insights cannot be written."),
        delete()
            .kinds(writable)
            .doc("delete{Kind}", "Deletes one {Kind}."),
        delete()
            .kinds(read_only)
            .hidden("Insights cannot be deleted."),
    ]
}

/// The names that overviews had before `_overview`.
fn old_overviews() -> Vec<Endpoint> {
    const OLD: &str = "This is the old path of the overviews.";
    vec![
        overview_list("/dataplanes+insights")
            .kind(Kind::Dataplane)
            .doc("listAllDataplanesWithInsights", OLD),
        overview_list("/meshes/{mesh}/dataplanes+insights")
            .kind(Kind::Dataplane)
            .doc("listDataplanesWithInsights", OLD),
        overview("/meshes/{mesh}/dataplanes+insights/{name}")
            .kind(Kind::Dataplane)
            .doc("getDataplaneWithInsight", OLD),
        overview_list("/zones+insights")
            .kind(Kind::Zone)
            .doc("listZonesWithInsights", OLD),
        overview("/zones+insights/{name}")
            .kind(Kind::Zone)
            .doc("getZoneWithInsight", OLD),
        overview_list("/zoneingresses+insights")
            .kind(Kind::ZoneIngress)
            .doc("listZoneIngressesWithInsights", OLD),
        overview("/zoneingresses+insights/{name}")
            .kind(Kind::ZoneIngress)
            .doc("getZoneIngressWithInsight", OLD),
        overview_list("/zoneegressoverviews")
            .kind(Kind::ZoneEgress)
            .doc("listZoneEgressesWithInsights", OLD),
        overview("/zoneegressoverviews/{name}")
            .kind(Kind::ZoneEgress)
            .doc("getZoneEgressWithInsight", OLD),
    ]
}

pub(super) fn rows() -> Vec<Endpoint> {
    let mut rows = single(
        "/meshes/{mesh}/{kind}/{name}",
        [
            |k| k.is_mesh_scoped() && !is_counted(k),
            |k| k.is_mesh_scoped() && is_counted(k),
            |k| k.is_mesh_scoped() && is_writable(k),
            |k| k.is_mesh_scoped() && !is_writable(k),
        ],
    );
    rows.extend(single(
        "/{kind}/{name}",
        [
            |k| is_global(k) && !is_counted(k),
            |k| is_global(k) && is_counted(k),
            |k| is_global(k) && is_writable(k),
            |k| is_global(k) && !is_writable(k),
        ],
    ));
    rows.extend([
        stored_list("/meshes/{mesh}/{kind}")
            .kinds(|k| k.is_mesh_scoped() && !is_counted(k))
            .doc("list{Kind}", "Lists each {Kind} of a mesh."),
        counted_list("/meshes/{mesh}/{kind}")
            .kinds(|k| k.is_mesh_scoped() && is_counted(k))
            .doc("list{Kind}", "Lists each {Kind} of a mesh."),
        stored_list("/{kind}")
            .kinds(|k| !is_counted(k))
            .doc("listAll{Kind}", "Lists each {Kind} of the control plane."),
        counted_list("/{kind}")
            .kinds(is_counted)
            .doc("listAll{Kind}", "Lists each {Kind} of the control plane."),
        overview_list("/meshes/{mesh}/{kind}/_overview")
            .kinds(|k| k.is_mesh_scoped() && has_overview(k))
            .doc(
                "list{Kind}Overview",
                "Lists each {Kind} of a mesh with its insight.",
            ),
        overview_list("/{kind}/_overview").kinds(has_overview).doc(
            "listAll{Kind}Overview",
            "Lists each {Kind} with its insight.",
        ),
        overview("/meshes/{mesh}/{kind}/{name}/_overview")
            .kinds(|k| k.is_mesh_scoped() && has_overview(k))
            .doc("get{Kind}Overview", "Gets one {Kind} with its insight."),
        overview("/{kind}/{name}/_overview")
            .kinds(|k| is_global(k) && has_overview(k))
            .doc("get{Kind}Overview", "Gets one {Kind} with its insight."),
        Endpoint::view(
            "/_kri/{kri}",
            Permission::PerItem(None),
            Watches::Mesh,
            read::by_kri,
        )
        .cost(Cost::Small)
        .confidential(|target| {
            target
                .param("kri")
                .parse::<Kri>()
                .is_ok_and(|kri| kri.kind.descriptor().admin_only)
        })
        .query(FORMAT)
        .doc(
            "getByKri",
            "Gets the resource with a Kuma resource identifier.",
        ),
        Endpoint::view(
            "/_search",
            Permission::PerItem(None),
            Watches::Mesh,
            search::answer,
        )
        .query(&[Param::text(
            "q",
            "Words that must each be in the name or the type, or be the mesh. `key=value` is a \
             whole label or tag. A word with `:` or `.` may also be in a label, a tag, the address \
             of a proxy or an external service, or a generated host name.",
        )
        .required()])
        .doc(
            "search",
            "Finds resources of all kinds except secrets. It returns the 30 best matches that the \
             caller may read.",
        ),
        Endpoint::get("/_watch", Permission::PerItem(None), watch::answer)
            .watching(Watches::Stream)
            .confidential(|_| true)
            .query(&[
                Param::new(
                    "kinds",
                    Values::Texts,
                    "The types or paths of the kinds, separated by commas. The default is all \
                     that the caller may list.",
                ),
                Param::text("mesh", "Watches only this mesh."),
                Param::flag(
                    "summary",
                    "Sends no resources, and says at most twice a second which kinds have \
                     changed. It ignores `index`.",
                ),
                Param::number(
                    "index",
                    "Starts after this revision. Without it, the stream starts with every \
                     resource.",
                ),
            ])
            .headers(&[Param::number(
                "Last-Event-ID",
                "Resumes after this event. It takes precedence over `index`.",
            )])
            .doc(
                "watch",
                "Streams changes as server-sent events. The events are sync, synced, put, delete \
                 and resync, and in a summary changed and status.",
            ),
    ]);
    rows.extend(old_overviews());
    rows
}
