//! `probes` of a Dataplane: single paths of the application for checkers that have no certificate.

use crate::{
    context::GenerateError,
    parts::inbound::{Inb, inbounds},
    view::ProxyView,
    wire::{
        hcm::{http, manager, to_cluster},
        proto::{boolv, safe_regex, socket},
        resources::{Chain, ListenerItem, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::TrafficDirection,
        listener::v3::Listener,
        route::v3::{
            RedirectAction, Route, RouteAction, RouteMatch, redirect_action::PathRewriteSpecifier,
            route::Action, route_match::PathSpecifier,
        },
    },
    r#type::matcher::v3::RegexMatchAndSubstitute,
};
use ikada_message::message;
use ikada_model::dataplane::ProbeEndpoint;

pub(crate) const LISTENER: &str = "probe:listener";

/// Adds the listener, unless the launcher answers probes itself.
pub(crate) fn generate(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    transparent: bool,
) -> Result<(), GenerateError> {
    let Some(probes) = proxy
        .dataplane
        .probes
        .as_ref()
        .filter(|_| !proxy.context.metadata.app_probe_proxy)
    else {
        return Ok(());
    };
    let address = &proxy.dataplane.networking.address;
    let ip = proxy.world.resolve(address).ok_or_else(|| {
        proxy.invalid(format!(
            "address {address:?} is not an IP address and could not be resolved"
        ))
    })?;
    let inbounds = inbounds(proxy)?;
    if inbounds
        .iter()
        .any(|i| i.inbound.port == probes.port && i.address == ip)
    {
        return Err(proxy.invalid(format!(
            "probes.port {} is the port of an inbound",
            probes.port
        )));
    }
    ikada_policy::budget::steps(probes.endpoints.len() * inbounds.len() / 8);
    ikada_policy::budget::bytes(probes.endpoints.len() * size_of::<Route>());
    let routes = probes
        .endpoints
        .iter()
        .map(|endpoint| route(endpoint, &inbounds))
        .collect();
    let hcm = manager(
        LISTENER,
        &proxy.known_internal(),
        "probe:route_configuration",
        "probe",
        routes,
    );
    let listener = message!(Listener {
        name: LISTENER.to_owned(),
        address: socket(ip, probes.port),
        traffic_direction: TrafficDirection::Inbound as i32,
        enable_reuse_port: boolv(proxy.context.metadata.has_feature("feature-reuse-port")),
        bind_to_port: if transparent { boolv(false) } else { None },
    });
    set.add_listener(ListenerItem {
        listener,
        chains: vec![Chain {
            filters: vec![http(hcm)],
            ..Default::default()
        }],
        part: ProxyPart::System,
    });
    Ok(())
}

/// Envoy compares and replaces paths without their query.
fn without_query(path: &str) -> &str {
    path.split_once('?').map_or(path, |(path, _)| path)
}

/// To the inbound in front of that port. A port without one is open anyway: the checker is sent
/// there.
fn route(endpoint: &ProbeEndpoint, inbounds: &[Inb<'_>]) -> Route {
    let target = without_query(&endpoint.inbound_path);
    let action = match inbounds
        .iter()
        .find(|i| i.inbound.workload_port() == endpoint.inbound_port)
    {
        Some(inbound) => {
            let regex_rewrite = Some(message!(RegexMatchAndSubstitute {
                pattern: Some(safe_regex(".*")),
                substitution: target.replace('\\', r"\\"),
            }));
            Action::Route(message!(RouteAction {
                regex_rewrite,
                ..to_cluster(&inbound.cluster)
            }))
        }
        None => Action::Redirect(message!(RedirectAction {
            port_redirect: endpoint.inbound_port,
            path_rewrite_specifier: Some(PathRewriteSpecifier::PathRedirect(target.to_owned())),
        })),
    };
    let path_specifier = Some(PathSpecifier::Path(
        without_query(&endpoint.path).to_owned(),
    ));
    message!(Route {
        r#match: Some(message!(RouteMatch { path_specifier })),
        action: Some(action),
    })
}
