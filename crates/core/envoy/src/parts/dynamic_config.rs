//! What the sidecar fetches from Envoy over a unix socket.

use crate::{
    context::{Generated, type_urls},
    memo::{ByPtr, Remembered, weight},
    parts::relay::{self, Relays},
    view::{MeshView, ProxyView},
    wire::{
        hcm::{direct_response, http, manager},
        naming::socket_path,
        proto::{exact, header_with, inline_text, pipe, u32v},
        resources::{Chain, ListenerItem, ProxyPart, ResourceSet, encoded},
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::{HeaderValue, HeaderValueOption},
    listener::v3::Listener,
    route::v3::{HeaderMatcher, Route, RouteMatch, route_match::PathSpecifier},
};
use ikada_message::message;
use ikada_pki::sha256;
use ikada_policy::budget;
use std::collections::BTreeMap;

/// Socket in the proxy's work directory.
const SOCKET: &str = "kuma-mesh-metric-config";

/// A document. Its long beginning may be one text for many proxies.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Body {
    pub(crate) shared: Option<ByPtr<str>>,
    pub(crate) own: String,
}

impl From<String> for Body {
    fn from(own: String) -> Body {
        Body { shared: None, own }
    }
}

impl Body {
    fn text(&self) -> String {
        [
            self.shared.as_ref().map_or("", |shared| &*shared.0),
            self.own.as_str(),
        ]
        .concat()
    }
}

/// Bodies by path; the listener exists when there is any.
#[derive(Default)]
pub(crate) struct DynamicConfig {
    bodies: BTreeMap<&'static str, Body>,
    /// Several kinds of policies write this body together.
    pub(crate) relays: Relays,
}

impl DynamicConfig {
    /// Serves a body under a path.
    pub(crate) fn add(&mut self, path: &'static str, body: Body) {
        self.bodies.insert(path, body);
    }

    /// Adds the listener.
    pub(crate) fn generate(
        &mut self,
        proxy: &ProxyView<'_>,
        set: &mut ResourceSet,
        is_cached: bool,
    ) {
        self.bodies.extend(
            self.relays
                .document(&proxy.context.metadata.otel_env)
                .map(|body| (relay::PATH, Body::from(body))),
        );
        if !self.bodies.is_empty() {
            let key = ListenerKey {
                bodies: std::mem::take(&mut self.bodies),
                socket: socket_path(&proxy.context.metadata.workdir, SOCKET),
                sheds_load: proxy.context.metadata.sheds_load,
            };
            let generate =
                |view: &MeshView<'_>, key: &ListenerKey| budget::temporary(|| listener(view, key));
            set.add_ready_listener(if is_cached {
                proxy.derived(key, |_| true, generate)
            } else {
                generate(proxy, &key)
            });
        }
    }
}

#[derive(PartialEq, Eq, Hash)]
struct ListenerKey {
    bodies: BTreeMap<&'static str, Body>,
    socket: String,
    sheds_load: bool,
}

impl Remembered for ListenerKey {
    type Value = Generated;
    const NAME: &'static str = "dynamic_config_listeners";
    fn weight(&self, listener: &Generated) -> usize {
        weight::TREE_NODE + weight::of_resource(listener)
    }
}

fn listener(mesh_view: &MeshView<'_>, key: &ListenerKey) -> Generated {
    let bodies: Vec<(&str, String)> = key
        .bodies
        .iter()
        .map(|(path, body)| (*path, body.text()))
        .collect();
    let longest = bodies.iter().map(|(_, body)| body.len()).max().unwrap_or(0);
    let name = mesh_view.naming.dynamic_config();
    let routes: Vec<Route> = bodies
        .iter()
        .flat_map(|(path, body)| routes(mesh_view, &name, path, body))
        .collect();
    let mut hcm = manager(&name, &mesh_view.loopback(), &name, &name, routes);
    hcm.routes.name.clear();
    hcm.routes.validate_clusters = None;
    // Envoy's default is 4096.
    hcm.routes.max_direct_response_body_size_bytes =
        u32v(u32::try_from(longest).unwrap_or(u32::MAX));
    let address = pipe(&key.socket);
    let item = ListenerItem {
        listener: message!(Listener {
            stat_prefix: mesh_view.naming.stat_prefix(&name),
            name: name.clone(),
            address,
            bypass_overload_manager: key.sheds_load,
        }),
        chains: vec![Chain {
            filters: vec![http(hcm)],
            ..Default::default()
        }],
        part: ProxyPart::System,
    };
    encoded(type_urls::LISTENER, &name, &item.finish())
}

fn routes(mesh_view: &MeshView<'_>, listener: &str, path: &str, body: &str) -> [Route; 2] {
    let etag = hex::encode(sha256(body.as_bytes()));
    let at = |headers: Vec<HeaderMatcher>| {
        Some(message!(RouteMatch {
            path_specifier: Some(PathSpecifier::Path(path.to_owned())),
            headers,
        }))
    };

    let unified = format!("{listener}_{}", path.trim_start_matches('/'));
    let (unchanged, changed) = match mesh_view.naming.unified {
        true => (format!("{unified}_not_modified"), unified),
        false => (String::new(), format!("{listener}:{path}")),
    };
    let known = header_with("If-None-Match", exact(&etag));
    let header = message!(HeaderValue {
        key: "Etag".to_owned(),
        value: etag,
    });
    [
        message!(Route {
            name: unchanged,
            r#match: at(vec![known]),
            action: Some(direct_response(304, None)),
        }),
        message!(Route {
            name: changed,
            r#match: at(Vec::new()),
            action: Some(direct_response(200, Some(inline_text(body)))),
            response_headers_to_add: vec![message!(HeaderValueOption {
                header: Some(header),
            })],
        }),
    ]
}
