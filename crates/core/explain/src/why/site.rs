//! One mesh in one zone: which proxy has an address, and the configuration of each proxy.

use crate::{
    Explainer,
    permission::port_of,
    route::host_and_port,
    zone::{Zone, listeners, read},
};
use ikada_envoy::{GenerateError, Generated};
use ikada_health::{ProxyHealth, Visibility};
use ikada_model::{Dataplane, JsonExt, Key, Kind, Resource, dataplane::Inbound};
use ikada_policy::{MatchOptions, Proxy, legacy, match_kind};
use ikada_world::{Expect, Op, World};
use serde_json::Value;
use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, HashMap},
    rc::Rc,
    sync::Arc,
};

/// The most configurations that a site caches. A service can have thousands of instances.
const MAX_CACHED: usize = 16;
const PATCH_KINDS: [Kind; 2] = [Kind::MeshProxyPatch, Kind::ProxyTemplate];
/// The names of outbound listeners begin with one of these.
const OUTBOUND_NAMES: [&str; 4] = ["outbound:", "kri_msvc_", "kri_extsvc_", "kri_mzsvc_"];

/// The type URL and the name of an Envoy resource.
pub(super) type Name = (&'static str, String);

impl Explainer {
    /// The health of a proxy of `zone`, or why it may not behave as its generated configuration
    /// says. One that has never connected is taken as it will be. `stored` has this control plane's
    /// resources, and `own` the proxy and its insight.
    pub(super) fn reliable(
        &self,
        stored: &World,
        (zone, mesh): (&str, &str),
        own: &World,
        proxy: &Resource,
    ) -> Result<ProxyHealth, String> {
        let health = match &self.visibility {
            Some(visibility) => match (
                visibility.unknown_reason(stored, zone),
                visibility.out_of_sync(stored, zone, mesh),
            ) {
                (Some(unknown_reason), _) => ProxyHealth::Unknown(unknown_reason),
                (None, Some(why)) => return Err(why.to_owned()),
                (None, None) => visibility.last_report(own, proxy),
            },
            None => Visibility {
                zone: None,
                is_current: true,
                has_insights: true,
                instances: None,
            }
            .last_report(own, proxy),
        };
        match health {
            ProxyHealth::Healthy | ProxyHealth::NeverConnected | ProxyHealth::NotReady { .. } => {
                Ok(health)
            }
            _ => Err(health.status().reason),
        }
    }
}

/// The Envoy resources of a proxy. Each is converted to JSON when it is first read.
pub(super) struct Configuration {
    pub(super) resources: Vec<Generated>,
    pub(super) zone: Rc<Zone>,
    pub(super) mesh: String,
    /// The first name in the proxy's certificate.
    pub(super) identity: Option<String>,
    json: RefCell<HashMap<Name, Rc<Value>>>,
}

impl Configuration {
    pub(super) fn get(&self, type_url: &str, name: &str) -> Option<&Generated> {
        self.resources
            .iter()
            .find(|resource| resource.type_url == type_url && *resource.name == *name)
    }

    /// The JSON form of a resource. It is null if the resource is too large to read.
    pub(super) fn json(&self, resource: &Generated) -> Rc<Value> {
        let mut all = self.json.borrow_mut();
        Rc::clone(
            all.entry((resource.type_url, resource.name.to_string()))
                .or_insert_with(|| Rc::new(read(resource).unwrap_or_default())),
        )
    }

    pub(super) fn read(&self, type_url: &str, name: &str) -> Option<Rc<Value>> {
        self.get(type_url, name).map(|resource| self.json(resource))
    }

    /// Whether a resource was too large to read.
    pub(super) fn has_unreadable(&self) -> bool {
        self.json.borrow().values().any(|json| json.is_null())
    }

    /// The listeners that are not outbounds.
    pub(super) fn own_listeners(&self) -> impl Iterator<Item = Rc<Value>> {
        let own = listeners(&self.resources).filter(|listener| {
            !OUTBOUND_NAMES
                .iter()
                .any(|start| listener.name.starts_with(start))
        });
        own.map(|listener| self.json(listener))
    }

    /// The listener that takes the connections to a port of this proxy.
    pub(super) fn listener_of(&self, port: &Port) -> Option<Rc<Value>> {
        let address = port
            .inbound()
            .map_or("", |inbound| inbound.address.as_str());
        let on_port = self
            .own_listeners()
            .filter(|listener| port_of(listener) == port.number);
        on_port.min_by_key(|listener| listener["address"]["socketAddress"]["address"] != address)
    }
}

/// An inbound of a Dataplane, or the port of a zone proxy.
#[derive(Clone)]
pub(super) struct Port {
    pub(super) proxy: Arc<Resource>,
    /// The port on which it listens, which may differ from the one that it advertises.
    pub(super) number: u64,
    inbound: Option<usize>,
    pub(super) is_ingress: bool,
}

impl Port {
    pub(super) fn inbound(&self) -> Option<&Inbound> {
        self.proxy
            .view::<Dataplane>()?
            .networking
            .inbound
            .get(self.inbound?)
    }

    /// The zone of a ZoneIngress that was synced from another one.
    pub(super) fn other_zone(&self, own: &str) -> Option<&str> {
        self.proxy.spec.value()["zone"]
            .as_str()
            .filter(|zone| !zone.is_empty() && *zone != own)
    }
}

pub(super) struct Site {
    pub(super) zone: Rc<Zone>,
    pub(super) mesh: String,
    ports: OnceCell<BTreeMap<String, Port>>,
    configurations: RefCell<HashMap<Key, Rc<Configuration>>>,
    /// The same site without its patches, if it has any.
    unpatched: OnceCell<Option<Box<Site>>>,
}

impl Site {
    pub(super) fn new(zone: Rc<Zone>, mesh: &str) -> Site {
        Site {
            zone,
            mesh: mesh.to_owned(),
            ports: OnceCell::new(),
            configurations: RefCell::default(),
            unpatched: OnceCell::new(),
        }
    }

    /// The same mesh in a variant of the zone.
    pub(super) fn with(&self, zone: Zone) -> Site {
        Site::new(Rc::new(zone), &self.mesh)
    }

    pub(super) fn configuration(
        &self,
        proxy: &Resource,
    ) -> Result<Rc<Configuration>, GenerateError> {
        let mut all = self.configurations.borrow_mut();
        if let Some(known) = all.get(&proxy.key) {
            return Ok(Rc::clone(known));
        }
        let zone = Rc::clone(&self.zone);
        let mesh = self.mesh.clone();
        let identity = self.zone.identities(proxy).into_iter().next();
        let new = Rc::new(Configuration {
            resources: self.zone.generate(proxy)?,
            zone,
            mesh,
            identity,
            json: RefCell::default(),
        });
        if all.len() >= MAX_CACHED {
            all.clear();
        }
        all.insert(proxy.key.clone(), Rc::clone(&new));
        Ok(new)
    }

    /// The ports of the mesh's Dataplanes and of zone proxies, by the address that clients use.
    pub(super) fn ports(&self) -> &BTreeMap<String, Port> {
        self.ports.get_or_init(|| {
            let world = &self.zone.world;
            let mut found = BTreeMap::new();
            let mut add = |host: &str, advertised: u64, port: Port| {
                found.insert(
                    host_and_port(
                        self.zone
                            .settings
                            .hosts
                            .get(host)
                            .map_or(host, String::as_str),
                        advertised,
                    ),
                    port,
                );
            };
            for proxy in world.list_in(Kind::Dataplane, &self.mesh) {
                let Some(networking) = proxy
                    .view::<Dataplane>()
                    .map(|dataplane| &dataplane.networking)
                else {
                    continue;
                };
                let port = |number: u32, inbound, is_ingress| Port {
                    proxy: proxy.clone(),
                    number: number.into(),
                    inbound,
                    is_ingress,
                };
                for (at, inbound) in networking.inbound.iter().enumerate() {
                    add(
                        networking.advertised(inbound),
                        inbound.port.into(),
                        port(inbound.port, Some(at), false),
                    );
                }
                for listener in &networking.listeners {
                    let address = if listener.address.is_empty() {
                        &networking.address
                    } else {
                        &listener.address
                    };
                    add(
                        address.as_str(),
                        listener.port.into(),
                        port(
                            listener.port,
                            None,
                            listener.kind == Kind::ZoneIngress.name(),
                        ),
                    );
                }
            }
            for (kind, host, advertised) in [
                (Kind::ZoneIngress, "advertisedAddress", "advertisedPort"),
                (Kind::ZoneEgress, "address", "port"),
            ] {
                for proxy in world.list(kind) {
                    let networking = &proxy.spec.value()["networking"];
                    let number = |field: &str| networking[field].number();
                    let port = Port {
                        proxy: proxy.clone(),
                        number: number("port"),
                        inbound: None,
                        is_ingress: kind == Kind::ZoneIngress,
                    };
                    add(networking[host].text(), number(advertised), port);
                }
            }
            found
        })
    }

    /// The configuration that a proxy would have without patches. It is `None` if the mesh has
    /// none.
    pub(super) fn unpatched(&self, proxy: &Resource) -> Option<Rc<Configuration>> {
        let site = self.unpatched.get_or_init(|| {
            let patches = PATCH_KINDS
                .into_iter()
                .flat_map(|kind| self.zone.world.list_in(kind, &self.mesh));
            let deletions: Vec<Op> = patches
                .map(|patch| Op::Delete {
                    key: patch.key.clone(),
                    expect: Expect::Any,
                })
                .collect();
            (!deletions.is_empty()).then(|| Box::new(self.with(self.zone.edited(deletions))))
        });
        site.as_ref()?.configuration(proxy).ok()
    }

    /// Says which patches add, change or remove one of the `used` resources of a proxy, if any do.
    pub(super) fn patch_of(
        &self,
        proxy: &Resource,
        configuration: &Configuration,
        used: &[Name],
    ) -> Option<String> {
        let unpatched = self.unpatched(proxy)?;
        let version = |of: &Configuration, (type_url, name): &Name| {
            of.get(type_url, name).map(|resource| resource.version)
        };
        let (type_url, name) = used
            .iter()
            .find(|name| version(configuration, name) != version(&unpatched, name))?;
        let world = &self.zone.world;
        let matched = Proxy::new(world, proxy).map(|selected| {
            match_kind(
                world,
                &selected,
                world.list_in(Kind::MeshProxyPatch, &self.mesh),
                &MatchOptions::default(),
            )
        });
        let template = proxy.view::<Dataplane>().and_then(|spec| {
            legacy::for_proxy(world.list_in(Kind::ProxyTemplate, &self.mesh), spec)
        });
        let patches = matched
            .iter()
            .flat_map(|matched| &matched.policies)
            .chain(template)
            .map(|patch| self.zone.stored_id(&patch.key));
        let patches: Vec<String> = patches
            .map(|patch| format!("{} {}", patch.kind, patch.name))
            .collect();
        let kind = type_url.rsplit('.').next().unwrap_or_default();
        Some(format!(
            "{} changes the {kind} {name}, and the effect of a patch cannot be predicted.",
            patches.join(" or ")
        ))
    }
}
