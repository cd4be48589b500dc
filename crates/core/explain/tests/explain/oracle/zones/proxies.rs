//! What a zone does for its proxies: it writes their insights, issues their certificates, and
//! generates their configuration. It reads only its own `World`.

use super::{
    layout::{INGRESS_NAMES, SLOTS, address_of, zone_and_name},
    planes::{Plane, record, subscriptions},
};
use ikada_ca::identity_ca;
use ikada_envoy::{
    EGRESS_SERVICE, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    generate_shared,
};
use ikada_model::{
    Dataplane, Key, Kind, Kri, Mesh, ProxyId, Resource,
    kinds::mesh_identity::MeshIdentity,
    mesh::{builtin_ca_cert_secret, builtin_ca_key_secret},
};
use ikada_pki::{Ca, DEFAULT_WORKLOAD_EXPIRY, PemPair};
use ikada_policy::identity::{Selected, selected_identity};
use ikada_topology::{HostAddresses, ResolvedHosts};
use ikada_world::{Op, World, secrets};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::SystemTime,
};

const KINDS: [Kind; 3] = [Kind::Dataplane, Kind::ZoneIngress, Kind::ZoneEgress];

fn mesh(world: &World) -> &Mesh {
    world.mesh("default").unwrap().view::<Mesh>().unwrap()
}

fn mesh_ca(world: &World) -> PemPair {
    let text = |name: String| {
        let secret = world.find(Kind::Secret, "default", &name).unwrap();
        String::from_utf8(secrets::data(secret).unwrap()).unwrap()
    };
    PemPair {
        cert_pem: text(builtin_ca_cert_secret("default", "ca")),
        key_pem: text(builtin_ca_key_secret("default", "ca")),
    }
}

/// The certificate that a MeshIdentity gives a proxy.
struct Identity {
    issuer: String,
    spiffe_id: String,
    /// It is `None` until the zone's controller has created it.
    ca: Option<PemPair>,
}

fn identity(zone: &Plane, proxy: &Resource) -> Option<Identity> {
    let world = &zone.world;
    let is_dataplane = proxy.kind() == Kind::Dataplane;
    let selected =
        is_dataplane.then(|| selected_identity(world, mesh(world), proxy, zone.name, true));
    let Selected::Identity(resource, terms) = selected? else {
        return None;
    };
    let spec = resource.view::<MeshIdentity>().unwrap();
    Some(Identity {
        issuer: Kri::of(resource).to_string(),
        spiffe_id: terms.spec.spiffe_id(resource, proxy, zone.name).unwrap(),
        ca: identity_ca::load(world, resource, spec, spec.bundled().unwrap()).ok(),
    })
}

fn insight_key(proxy: &Resource) -> Key {
    ProxyId::of(&proxy.key).unwrap().insight()
}

/// The insights that are out of date, if all proxies are connected and have these features.
pub fn insights(zone: &Plane, features: &[&str]) -> Vec<Op> {
    let world = &zone.world;
    let update = |proxy: &Arc<Resource>| {
        let mut spec = json!({"subscriptions": subscriptions()});
        if proxy.kind() == Kind::Dataplane {
            spec["metadata"] = json!({"features": features});
            if let Some(identity) = identity(zone, proxy).filter(|it| it.ca.is_some()) {
                spec["mTLS"] =
                    json!({"issuedBackend": identity.issuer, "spiffeId": identity.spiffe_id});
            } else if mesh(world).mtls_enabled() {
                spec["mTLS"] = json!({"issuedBackend": "ca"});
            }
        }
        let key = insight_key(proxy);
        let is_current = world.get(&key).is_some_and(|it| *it.spec.value() == spec);
        (!is_current).then(|| record(key, &spec))
    };
    let proxies = KINDS.into_iter().flat_map(|kind| world.list(kind));
    let own = proxies.filter(|proxy| proxy.zone() == zone.name);
    own.filter_map(update).collect()
}

/// Generates configurations.
pub struct Generator {
    settings: Arc<Settings>,
    /// The cache of each zone.
    memos: HashMap<&'static str, Memo>,
    /// The certificates and keys that were issued, by their CA and their names.
    issued: HashMap<String, (String, String)>,
}

impl Generator {
    pub fn new(settings: Arc<Settings>) -> Generator {
        Generator {
            settings,
            memos: HashMap::new(),
            issued: HashMap::new(),
        }
    }

    /// Forgets the worlds of the previous case.
    pub fn begin(&mut self) {
        self.memos.clear();
    }

    fn certificate(&mut self, zone: &Plane, proxy: &Resource) -> (String, String) {
        let egress = BTreeSet::from([EGRESS_SERVICE.to_owned()]);
        let (services, tags) = match proxy.view::<Dataplane>() {
            Some(dataplane) => (dataplane.identities(&proxy.labels), dataplane.tag_set()),
            None => (
                egress.clone(),
                BTreeMap::from([("kuma.io/service".to_owned(), egress)]),
            ),
        };
        let (ca, id) = match identity(zone, proxy) {
            Some(identity) => (identity.ca.unwrap(), Some(identity.spiffe_id)),
            None => (mesh_ca(&zone.world), None),
        };
        let issue = || {
            let ca = Ca::from_pair(&ca).unwrap();
            let expiry = DEFAULT_WORKLOAD_EXPIRY;
            let now = SystemTime::now();
            let issued = match &id {
                Some(id) => ca.identity_certificate(id, expiry, now),
                None => ca.workload_certificate("default", &services, &tags, expiry, now),
            };
            let issued = issued.unwrap();
            (issued.chain_pem, issued.key_pem)
        };
        let key = format!("{} {id:?} {services:?} {tags:?}", ca.cert_pem);
        self.issued.entry(key).or_insert_with(issue).clone()
    }

    /// The configuration of the proxy with this name. It is empty if the zone has none.
    pub(crate) fn generate(&mut self, zone: &Plane, name: &str) -> Result<Vec<Generated>, String> {
        let world = &zone.world;
        let find = |kind: Kind| {
            let mesh = if kind.is_mesh_scoped() { "default" } else { "" };
            world.find(kind, mesh, name)
        };
        let Some(proxy) = KINDS.into_iter().find_map(find) else {
            return Ok(Vec::new());
        };
        let insight = world.get(&insight_key(proxy));
        let metadata = insight.map_or(&Value::Null, |insight| &insight.spec.value()["metadata"]);
        let has_mtls = mesh(world).mtls_enabled();
        let mut secrets = ProxySecrets {
            identity: Some(self.certificate(zone, proxy)),
            mesh_ca: has_mtls.then(|| mesh_ca(world).cert_pem),
            ..ProxySecrets::default()
        };
        if proxy.kind() == Kind::ZoneEgress && has_mtls {
            secrets.meshes = [("default".to_owned(), secrets.clone())].into();
        }
        let settings = Settings {
            zone: zone.name.to_owned(),
            hosts: Arc::new(resolved()),
            ..(*self.settings).clone()
        };
        let context = ProxyContext {
            world,
            dataplane: proxy,
            metadata: &ProxyMetadata::from_json(metadata),
            settings: &settings,
            secrets: &secrets,
            include_shadow: false,
        };
        generate_shared(&context, self.memos.entry(zone.name).or_default())
            .map_err(|error| format!("{name} in {} cannot be configured: {error}", zone.name))
    }
}

/// What the zones' name servers say. The global has none.
fn resolved() -> ResolvedHosts {
    let ingresses = SLOTS
        .into_iter()
        .filter(|slot| zone_and_name(slot).1 == "ingress-1");
    let addresses = ingresses.map(|slot| HostAddresses::of(address_of(slot).parse()).unwrap());
    INGRESS_NAMES
        .into_iter()
        .map(str::to_owned)
        .zip(addresses)
        .collect()
}
