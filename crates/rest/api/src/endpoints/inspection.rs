//! What the control plane works out from resources: the policies of a proxy, its configuration, and
//! counts.

use super::resources::PAGE;
use crate::{
    base::{
        auth::Action,
        backends::EnvoyPage,
        endpoint::{Cost, Endpoint, Param, Values},
        error::title,
        interest::{Interest, Watches},
        permission::Permission::{self, Get},
        reply::Json,
    },
    handlers::{
        inspection::{
            attachments, destinations, effect, effective, envoy_admin, inspect, loaded,
            proxy_config, rules,
        },
        reads::global_insight,
    },
};
use ikada_api_types::{
    attachments::{AttachedProxy, DataplanePolicies, RuleByTags},
    common::Items,
};
use ikada_model::Kind;

fn policies_of_proxy() -> Vec<Endpoint> {
    let rows = [
        Endpoint::view(
            "/meshes/{mesh}/{kind}/{name}/_rules",
            Get,
            Watches::Mesh,
            rules::answer,
        )
        .kinds(|kind| matches!(kind, Kind::Dataplane | Kind::MeshGateway))
        .doc(
            "getRules",
            "Gets the merged rules of a proxy or gateway, by kind of policy.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/policies",
            Get,
            Watches::Mesh,
            attachments::of_dataplane,
        )
        .answering::<Json<DataplanePolicies>>()
        .doc(
            "getMatchedPolicies",
            "Lists the policies that select a proxy.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/rules",
            Get,
            Watches::Mesh,
            attachments::rules,
        )
        .answering::<Json<Items<RuleByTags>>>()
        .doc(
            "getRulesByTags",
            "Lists the rules of a proxy whose destinations are known by tags.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/_policies",
            Get,
            Watches::Mesh,
            inspect::of_proxy,
        )
        .doc(
            "getProxyPolicies",
            "Gets the merged policies that apply to a proxy as a whole.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/_inbounds/{inbound}/_policies",
            Get,
            Watches::Mesh,
            inspect::of_inbound,
        )
        .doc(
            "getInboundPolicies",
            "Gets the policy rules of one inbound or zone listener.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/_outbounds/{outbound}/_policies",
            Get,
            Watches::Mesh,
            inspect::of_outbound,
        )
        .doc(
            "getOutboundPolicies",
            "Gets the merged policies of one destination.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/_outbounds/{outbound}/_routes",
            Get,
            Watches::Mesh,
            inspect::routes_of_outbound,
        )
        .doc("getOutboundRoutes", "Gets the routes of one destination."),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/_outbounds/{outbound}/_routes/{route}/_policies",
            Get,
            Watches::Mesh,
            inspect::of_route,
        )
        .doc(
            "getRoutePolicies",
            "Gets the merged policies of one route of a destination.",
        ),
    ];
    rows.into_iter()
        .map(|row| row.cost(Cost::Budgeted))
        .collect()
}

fn envoy_pages() -> Vec<Endpoint> {
    const FORMAT: Param = Param::new(
        "format",
        Values::OneOf(&["json", "text"]),
        "The default is text.",
    );
    let dump = |path| {
        Endpoint::get(path, Permission::Envoy(EnvoyPage::ConfigDump), |call| {
            envoy_admin::ask(call, EnvoyPage::ConfigDump)
        })
        .query(&[Param::flag(
            "include_eds",
            "Adds the endpoints of the clusters.",
        )])
    };
    let stats = |path| {
        Endpoint::get(path, Permission::Envoy(EnvoyPage::Stats), |call| {
            envoy_admin::ask(call, EnvoyPage::Stats)
        })
        .query(&[
            FORMAT,
            Param::flag(
                "usedonly",
                "Leaves out the statistics that were never written. The default is true.",
            ),
            Param::flag(
                "traffic",
                "Limits the text form to the statistics of calls to clusters. Kuma zones ignore \
                 it.",
            ),
        ])
    };
    let clusters = |path| {
        Endpoint::get(path, Permission::Envoy(EnvoyPage::Clusters), |call| {
            envoy_admin::ask(call, EnvoyPage::Clusters)
        })
        .query(&[FORMAT])
    };
    let unknown = |path| {
        Endpoint::get(
            path,
            Permission::Do(Action::Catalog),
            envoy_admin::unknown_page,
        )
        .hidden("Other pages are not passed on.")
    };
    let is_zone_proxy: fn(Kind) -> bool =
        |kind| matches!(kind, Kind::ZoneIngress | Kind::ZoneEgress);
    vec![
        dump("/meshes/{mesh}/dataplanes/{name}/xds").doc(
            "getDataplaneConfigDump",
            "Gets the configuration dump from a proxy's Envoy.",
        ),
        stats("/meshes/{mesh}/dataplanes/{name}/stats").doc(
            "getDataplaneStats",
            "Gets the statistics from a proxy's Envoy.",
        ),
        clusters("/meshes/{mesh}/dataplanes/{name}/clusters").doc(
            "getDataplaneClusters",
            "Gets the clusters from a proxy's Envoy.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/dataplanes/{name}/_loaded",
            Permission::Envoy(EnvoyPage::Stats),
            loaded::answer,
        )
        .doc(
            "getLoadedListeners",
            "Lists the listeners that a proxy's Envoy has loaded.",
        ),
        unknown("/meshes/{mesh}/dataplanes/{name}/{page}"),
        dump("/{kind}/{name}/xds").kinds(is_zone_proxy).doc(
            "get{Kind}ConfigDump",
            "Gets the configuration dump from the Envoy of a {Kind}.",
        ),
        stats("/{kind}/{name}/stats").kinds(is_zone_proxy).doc(
            "get{Kind}Stats",
            "Gets the statistics from the Envoy of a {Kind}.",
        ),
        clusters("/{kind}/{name}/clusters")
            .kinds(is_zone_proxy)
            .doc(
                "get{Kind}Clusters",
                "Gets the clusters from the Envoy of a {Kind}.",
            ),
        unknown("/{kind}/{name}/{page}").kinds(is_zone_proxy),
    ]
}

pub(super) fn rows() -> Vec<Endpoint> {
    let everything = Watches::Of(|_| Interest::new(Kind::all(), None));
    let outside_meshes = Watches::Of(|_| {
        Interest::new(
            Kind::all().filter(|k| !k.is_mesh_scoped() && !k.descriptor().insight),
            None,
        )
    });
    let mut rows = vec![
        Endpoint::get(
            "/meshes/{mesh}/{kind}/{name}/_config",
            Permission::All(proxy_config::permission),
            proxy_config::answer,
        )
        .kinds(|kind| matches!(kind, Kind::Dataplane | Kind::MeshGateway))
        .watching(Watches::Mesh)
        .query(&[
            Param::flag(
                "shadow",
                "Also applies the policies with the label `kuma.io/effect: shadow`.",
            ),
            Param::new(
                "include",
                Values::OneOf(&["diff"]),
                "Adds the JSON Patch from the running configuration to this one.",
            ),
        ])
        .doc(
            "getProxyConfig",
            "Gets the Envoy configuration that the control plane generates for a proxy.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/dataplanes/{name}/_layout",
            Get,
            Watches::Mesh,
            destinations::layout,
        )
        .doc(
            "getLayout",
            "Gets the inbounds, zone listeners and destinations of a proxy.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/dataplanes/{name}/_ports",
            Get,
            effective::ports,
        )
        .watching(Watches::Mesh)
        .query(&[
            Param::new(
                "direction",
                Values::OneOf(&["inbound", "outbound"]),
                "Lists only the ports that take calls, or only those that lead to services.",
            ),
            Param::text("name", "Lists only the port with this name."),
            Param::text(
                "search",
                "Words that must all occur in a port's service, name, zone or tags.",
            ),
            Param::new(
                "first",
                Values::Texts,
                "The name of a port that comes before the others.",
            ),
            Param::new(
                "size",
                Values::Number(1, 1000),
                "The most ports to list. The default is all of them.",
            ),
            Param::number("offset", "The number of ports to skip."),
        ])
        .doc(
            "getProxyPorts",
            "Lists the inbounds and outbounds of a proxy, with their Envoy clusters and the \
             prefixes of their statistics.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/dataplanes/{name}/_effective",
            Get,
            effective::configuration,
        )
        .watching(Watches::Mesh)
        .query(&[Param::text(
            "port",
            "The name of an inbound or outbound, as `_ports` gives it. The default is the proxy \
             as a whole.",
        )])
        .doc(
            "getEffectiveConfig",
            "Gets the values that configure a proxy or one of its ports, each with its policy, \
             Mesh or default.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/meshgateways/{name}/_routes",
            Get,
            Watches::Mesh,
            effective::gateway_routes,
        )
        .cost(Cost::Budgeted)
        .doc(
            "getGatewayRoutes",
            "Lists the listeners of a builtin gateway with their routes, in the order in which \
             they match.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/{kind}/{name}/_resources/dataplanes",
            Get,
            Watches::Mesh,
            inspect::dataplanes,
        )
        .kinds(|kind| kind == Kind::MeshService || kind.descriptor().policy.is_some())
        .query(PAGE)
        .doc(
            "listSelectedDataplanes",
            "Lists the proxies that a policy or MeshService selects.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/meshservices/{name}/_dataplanes",
            Get,
            Watches::Mesh,
            inspect::dataplanes,
        )
        .query(PAGE)
        .doc(
            "listServiceDataplanes",
            "Lists the proxies of a MeshService.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/{kind}/{name}/dataplanes",
            Get,
            Watches::Mesh,
            attachments::of_policy,
        )
        .answering::<Json<Items<AttachedProxy>>>()
        .kinds(|kind| kind != Kind::MeshGateway && kind.descriptor().is_inspectable())
        .doc(
            "listPolicyAttachments",
            "Lists the proxies that a policy applies to, with the parts that it applies to.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/meshgateways/{name}/dataplanes",
            Get,
            Watches::Mesh,
            attachments::of_gateway,
        )
        .answering::<Json<Items<AttachedProxy>>>()
        .doc(
            "listGatewayDataplanes",
            "Lists the proxies that serve a builtin gateway.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/{kind}/{name}/_effect",
            Get,
            Watches::Mesh,
            effect::of_policy,
        )
        .kinds(effect::is_checked)
        .doc(
            "getEffect",
            "Says whether a resource has any effect, and which of its parts have none.",
        ),
        Endpoint::view(
            "/meshes/{mesh}/{kind}/{name}/_hostnames",
            Get,
            Watches::Mesh,
            destinations::hostnames,
        )
        .kinds(|kind| kind.descriptor().is_destination())
        .title(title::SERVICE)
        .cost(Cost::Small)
        .doc(
            "listHostnames",
            "Lists the host names of a service, with their zones.",
        ),
        Endpoint::get(
            "/meshes/{mesh}/{other}/{name}/_hostnames",
            Permission::Do(Action::Catalog),
            destinations::no_hostnames,
        )
        .hidden("Only services have host names."),
        Endpoint::view(
            "/global-insight",
            Permission::Do(Action::Summary),
            everything,
            global_insight::overview,
        )
        .doc(
            "getGlobalInsight",
            "Counts the proxies, services, policies and zones of all meshes.",
        ),
        Endpoint::view(
            "/license",
            Permission::Do(Action::Summary),
            everything,
            global_insight::license,
        )
        .doc(
            "getLicense",
            "Counts the sidecars for tools that were written for Kong Mesh. There is no limit.",
        ),
        Endpoint::view(
            "/global-insights",
            Permission::Do(Action::Summary),
            outside_meshes,
            global_insight::resources,
        )
        .doc(
            "countGlobalResources",
            "Counts the resources outside of meshes.",
        ),
    ];
    rows.extend(policies_of_proxy());
    rows.extend(envoy_pages().into_iter().map(Endpoint::dialing_out));
    rows
}
