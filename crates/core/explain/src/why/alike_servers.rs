//! Lets one instance of a service stand for those that take a call with mTLS in the same way.
//!
//! A service can have hundreds of instances, and each inbound a permission for thousands of
//! clients. The call is still followed into each instance, but through a configuration that was
//! generated and read once.

use crate::{reader::ProxyConfig, site::MeshSite};
use ikada_envoy::{GenerateError, ProxyMetadata};
use ikada_model::{
    Dataplane, Key, Kind, Labels, Mesh, Resource,
    labels::{ADDRESS_PREFIX, DISPLAY_NAME, KUBERNETES_UID},
};
use ikada_policy::{
    PolicyScope, Proxy,
    identity::{Selected, shown_identity},
};
use serde_json::Value;
use std::{cell::RefCell, net::IpAddr, rc::Rc};

/// Instances of further classes are generated one by one.
const MAX_CLASSES: usize = 16;

/// What the inbounds of a sidecar are generated from, without its name and its addresses.
#[derive(PartialEq)]
struct ServerClass {
    spec: Value,
    /// Those that the control plane interprets. Others matter only to selectors.
    labels: Labels,
    /// The policies that select it, each with the ports of the selected inbounds.
    policies: Vec<(Key, Vec<u32>)>,
    identities: Vec<String>,
    mesh_identity: Option<Key>,
    metadata: ProxyMetadata,
}

impl ServerClass {
    /// It is `None` for a proxy that stands only for itself.
    fn of(site: &MeshSite, server: &Resource) -> Option<ServerClass> {
        let zone = &site.zone;
        let world = &zone.world;
        let dataplane = server.view::<Dataplane>()?;
        // A name may fail to resolve, and a patch may choose a listener by its address.
        let is_ordinary = !dataplane.is_gateway()
            && dataplane.networking.listeners.is_empty()
            && dataplane.networking.address.parse::<IpAddr>().is_ok()
            && site.patches(server).is_empty();
        if !is_ordinary {
            return None;
        }

        let mesh = world.mesh(&site.mesh)?.view::<Mesh>()?;
        let mesh_identity = match shown_identity(world, mesh, server, zone.name(), true) {
            Selected::None => None,
            Selected::Identity(identity, _) => Some(identity.key.clone()),
            Selected::Awaited(_) => return None,
        };

        let mut spec = server.spec.parsed();
        let networking = spec.get_mut("networking")?.as_object_mut()?;
        networking.remove("address");
        networking.remove("advertisedAddress");

        let insight = world.find(Kind::DataplaneInsight, &site.mesh, server.name());
        Some(ServerClass {
            spec,
            labels: interpreted_labels(server),
            policies: selecting_policies(site, server)?,
            identities: zone.identities(server),
            mesh_identity,
            metadata: ProxyMetadata {
                workdir: String::new(),
                admin_socket_path: String::new(),
                dataplane_resource: None,
                ..zone.metadata(insight)
            },
        })
    }
}

fn interpreted_labels(server: &Resource) -> Labels {
    let mut labels = Labels::new();
    for (name, value) in server.labels.iter() {
        let is_interpreted = name.contains("kuma.io/") || name.contains("ikada.io/");
        if name == KUBERNETES_UID {
            labels.insert(name.clone(), String::new());
        } else if is_interpreted && name != DISPLAY_NAME && !name.starts_with(ADDRESS_PREFIX) {
            labels.insert(name.clone(), value.clone());
        }
    }
    labels
}

/// It is `None` if one cannot be read.
fn selecting_policies(site: &MeshSite, server: &Resource) -> Option<Vec<(Key, Vec<u32>)>> {
    let world = &site.zone.world;
    let proxy = Proxy::new(world, server)?;
    let scope = PolicyScope::of_destinations(world, &proxy, []);

    let mut all = Vec::new();
    for kind in Kind::all().filter(|kind| kind.is_target_ref_policy()) {
        for policy in scope.candidates(kind) {
            let selection = proxy.select(world, policy, policy.view()?);
            let inbounds = selection.unwrap_or_default().inbounds;
            if !inbounds.is_empty() {
                let ports = inbounds.iter().map(|inbound| inbound.port);
                all.push((policy.key.clone(), ports.collect()));
            }
        }
    }
    Some(all)
}

/// The configuration of the first server of each class in one site.
#[derive(Default)]
pub(crate) struct AlikeServers(RefCell<Vec<(ServerClass, Rc<ProxyConfig>)>>);

impl AlikeServers {
    /// A configuration whose inbounds take a call with mTLS as those of `server` do. Its listeners
    /// may have the names and addresses of another instance.
    pub(super) fn config(
        &self,
        site: &MeshSite,
        server: &Resource,
    ) -> Result<Rc<ProxyConfig>, GenerateError> {
        let Some(class) = ServerClass::of(site, server) else {
            return site.own_config(server);
        };

        let mut known = self.0.borrow_mut();
        if let Some((_, config)) = known.iter().find(|(other, _)| *other == class) {
            return Ok(Rc::clone(config));
        }

        let config = site.own_config(server)?;
        if known.len() < MAX_CLASSES {
            known.push((class, Rc::clone(&config)));
        }
        Ok(config)
    }
}
