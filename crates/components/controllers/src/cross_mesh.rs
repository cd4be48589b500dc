//! Decides which cross-mesh listeners get a host name and a virtual IP in a mesh.
//!
//! A host name belongs to one mesh, with all its ports, and a mesh always keeps its own. A name
//! that could hide one of the real DNS needs the consent of the mesh that calls it. Each mesh
//! offers a bounded amount, so it cannot use up the budget of another.

use crate::legacy_vips::Claim;
use ikada_model::{JsonExt, Kind, Resource, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{
    derived::Problem,
    gateway::cross_mesh::{Entrance, MAX_OFFERED_BYTES, entrances, is_offered},
    legacy::addresses::{self, CONTESTED, Entries, Entry, NAME, Port},
};
use ikada_world::World;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// A Mesh with this label and another mesh's name behind it accepts any host name of that mesh
/// (`true`), or none (`false`).
const CONSENT: &str = "cross-mesh.ikada.io/";
/// The bytes of offers in the tables of all meshes together.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// The kinds that HostnameGenerators give names to.
const SERVICES: [Kind; 3] = [
    Kind::MeshService,
    Kind::MeshExternalService,
    Kind::MeshMultiZoneService,
];

/// A cross-mesh listener.
pub struct Offer<'w> {
    gateway: &'w Resource,
    entrance: Entrance,
}

impl Offer<'_> {
    fn origin_prefix(&self) -> String {
        format!("mesh-gateway:{}:", self.gateway.mesh())
    }

    pub fn into_claim(self) -> Claim {
        let origin = format!(
            "{}{}:{}",
            self.origin_prefix(),
            self.gateway.name(),
            self.entrance.host
        );
        let Entrance { host, port, tags } = self.entrance;
        Claim {
            key: format!("{NAME}{host}"),
            port: Port {
                port,
                tag_set: tags,
                origin,
            },
        }
    }
}

/// Whether any mesh has a cross-mesh listener.
pub fn exists(world: &World) -> bool {
    world
        .list(Kind::MeshGateway)
        .any(|gateway| is_offered(gateway))
}

/// The generated host names in the status of a service.
pub fn generated_hosts(status: &Value) -> impl Iterator<Item = &str> {
    status["addresses"]
        .items()
        .iter()
        .filter_map(|address| address["hostname"].as_str())
}

/// The offers of a mesh, and those of all others. The oldest gateway comes first. `problems` gets
/// the mesh's gateways that exceed its share.
pub fn offers<'w>(
    world: &'w World,
    mesh: &str,
    domain: &str,
    problems: &mut Vec<Problem>,
) -> (Vec<Offer<'w>>, Vec<Offer<'w>>) {
    let mut gateways: Vec<&Resource> = world
        .list(Kind::MeshGateway)
        .filter(|gateway| is_offered(gateway))
        .map(|gateway| &**gateway)
        .collect();
    gateways.sort_by_key(|gateway| gateway.creation_time);
    let mut used: BTreeMap<&str, usize> =
        gateways.iter().map(|gateway| (gateway.mesh(), 0)).collect();
    let share = MAX_OFFERED_BYTES
        .min(MAX_TOTAL_BYTES / (used.len() * world.list(Kind::Mesh).count()).max(1));
    let mut all = Vec::new();
    for gateway in gateways {
        let used = used.entry(gateway.mesh()).or_default();
        let mut room = share - *used;
        let fitting = entrances(gateway, domain, &mut room);
        *used = share - room;
        let written = gateway
            .view::<MeshGateway>()
            .map_or(&[][..], |spec| spec.listeners());
        let left_out = written
            .iter()
            .filter(|listener| listener.cross_mesh)
            .count()
            - fitting.len();
        problems.extend((left_out > 0 && gateway.mesh() == mesh).then(|| {
            Problem {
                message: format!(
                    "{left_out} crossMesh listeners of {} get no virtual IP: those of the mesh \
                     exceed {share} bytes",
                    gateway.key
                ),
                fix: "Use fewer crossMesh listeners or fewer tags. Each listener counts the tags \
                      of its MeshGateway."
                    .to_owned(),
                stops: false,
                lacks_vips: false,
            }
        }));
        all.extend(
            fitting
                .into_iter()
                .map(|entrance| Offer { gateway, entrance }),
        );
    }
    all.into_iter()
        .partition(|offer| offer.gateway.mesh() == mesh)
}

/// Whether a mesh may give itself a host name in other meshes without their consent.
fn needs_no_consent(host: &str, mesh: &str, domain: &str) -> bool {
    match host
        .strip_suffix(domain)
        .and_then(|name| name.strip_suffix('.'))
    {
        // Listeners without a host name get such names.
        Some(name) if name.starts_with("internal.") => name
            .strip_suffix(mesh)
            .is_some_and(|rest| rest.ends_with('.')),
        Some(_) => true,
        None => host
            .strip_prefix(mesh)
            .is_some_and(|rest| rest.starts_with('.')),
    }
}

/// What a mesh takes of the offers of the others.
#[derive(Default)]
pub struct Admitted {
    pub claims: Vec<Claim>,
    /// Records who has each host name that another mesh was refused. That mesh does not get it when
    /// the name is unused for a while.
    pub contested: Entries,
    pub problems: Vec<Problem>,
}

/// `own` has the entries of the mesh itself, and `stored` its last table.
pub fn admit(
    world: &World,
    mesh: &Resource,
    domain: &str,
    mut offers: Vec<Offer<'_>>,
    own: &Entries,
    stored: &Entries,
) -> Admitted {
    let mut admitted = Admitted::default();
    if offers.is_empty() {
        return admitted;
    }
    let mut own_hosts: HashSet<String> = own
        .keys()
        .flat_map(|key| addresses::names(key, domain))
        .map(|host| host.to_ascii_lowercase())
        .collect();
    own_hosts.extend(
        own.keys()
            .filter_map(|key| key.strip_prefix(NAME))
            .map(str::to_owned),
    );
    for service in SERVICES
        .into_iter()
        .flat_map(|kind| world.list_in(kind, mesh.name()))
    {
        own_hosts.extend(generated_hosts(&world.status_of(service)).map(str::to_owned));
    }
    // An entry without ports has just been imported.
    let has_it = |offer: &Offer<'_>| {
        let entry = stored.get(&format!("{NAME}{}", offer.entrance.host));
        let prefix = offer.origin_prefix();
        entry.is_some_and(|entry| {
            entry.outbounds.is_empty()
                || entry
                    .outbounds
                    .iter()
                    .any(|port| port.origin.starts_with(&prefix))
        })
    };
    offers.sort_by_cached_key(|offer| !has_it(offer));
    let (mut holders, mut reported): (HashMap<String, &str>, BTreeSet<_>) = Default::default();
    for offer in offers {
        let gateway = offer.gateway;
        let host = &offer.entrance.host;
        let from = gateway.mesh();
        let contested = format!("{CONTESTED}{host}");
        let has_consent = match mesh.label(&format!("{CONSENT}{from}")) {
            Some("false") => continue,
            label => label == Some("true"),
        };
        let last_holder = stored
            .get(&contested)
            .and_then(|entry| entry.outbounds.first())
            .filter(|_| !has_consent)
            .map(|port| port.origin.as_str());
        let holder = own_hosts
            .contains(host)
            .then(|| mesh.name())
            .or_else(|| holders.get(host).copied())
            .or(last_holder);
        let why = match holder {
            Some(holder) if holder != from => {
                let outbounds = vec![Port {
                    origin: holder.to_owned(),
                    ..Port::default()
                }];
                admitted.contested.insert(
                    contested,
                    Entry {
                        address: String::new(),
                        outbounds,
                    },
                );
                format!("the name belongs to mesh {holder:?}")
            }
            None if !has_consent && !has_it(&offer) && !needs_no_consent(host, from, domain) => {
                "the name needs this mesh's consent".to_owned()
            }
            _ => {
                holders.insert(host.clone(), from);
                admitted.claims.push(offer.into_claim());
                continue;
            }
        };
        admitted
            .problems
            .extend(reported.insert(from).then(|| Problem {
                message: format!(
                    "the host name {host:?} of {} is ignored here: {why}",
                    gateway.key
                ),
                fix: format!(
                    "Change the listener's hostname, or label this Mesh `{CONSENT}{from}`: \
                     \"true\" accepts the unused names of that mesh, and \"false\" ignores its \
                     gateways."
                ),
                stops: false,
                lacks_vips: false,
            }));
    }
    admitted
}
