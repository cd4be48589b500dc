//! Resources that are copied from another control plane.
//!
//! They keep their labels, times and virtual IPs. Nothing is generated for them: a mesh gets no
//! new CA, signing key or default policies, because it brings its own.

use crate::{AdmissionError, Context, Origin, WriteRequest, admit_blocking};
use ikada_model::{
    DataplaneInsight, Json, Key, Kind, Labels, Mode, Resource, Timestamp,
    kinds::external_service::ExternalService, labels, rest,
};
use ikada_policy::legacy::addresses;
use ikada_world::{Expect, Op, Put, World};
use ikada_zone_state::CLUSTER_ID;
use ikada_zone_state::sync::canonical::canonical;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

/// The internal Config that every import rewrites. It tells the controllers to read the stored
/// virtual IPs again.
pub const MARKER: &str = "ikada-import";

/// Why something cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// The document is no resource, or the resource breaks a rule.
    #[error(transparent)]
    Rejected(#[from] AdmissionError),
    /// The control plane computes this kind itself.
    #[error("a {0} cannot be imported")]
    Kind(Kind),
    /// A resource needs its mesh.
    #[error("mesh {0:?} does not exist")]
    NoMesh(String),
}

/// One atomic part of a migration.
#[derive(Default)]
pub struct Import {
    /// The results of [`read`]. A mesh comes before its resources, a zone before those that it has
    /// synced.
    pub resources: Vec<Resource>,
    /// What to delete.
    pub delete: Vec<Key>,
    /// The id by which zones recognise their global.
    pub cluster_id: Option<String>,
    /// The virtual IPs of legacy services, by mesh and service.
    pub service_vips: BTreeMap<String, BTreeMap<String, Ipv4Addr>>,
    /// The virtual IPs of other host names, by mesh and host name. The ExternalServices that have
    /// them must be stored already.
    pub host_vips: BTreeMap<String, BTreeMap<String, Ipv4Addr>>,
}

/// Whether a migration copies the resources of a kind.
pub fn is_copied(kind: Kind) -> bool {
    !kind.descriptor().path.is_empty() && !kind.descriptor().read_only
}

/// Reads and validates a resource in REST form. It may block for a while.
///
/// # Errors
/// This control plane cannot store it.
pub fn read(cx: Context<'_>, document: &Value) -> Result<Resource, ImportError> {
    let mut resource = rest::from_value_verbatim(document)
        .map_err(|e| AdmissionError::Malformed(e.to_string()))?;
    let kind = resource.kind();
    if kind == Kind::DataplaneInsight {
        resource.spec = Json::from_value(
            &canonical(kind, &resource.spec.parsed())
                .map_err(|e| AdmissionError::Malformed(e.to_string()))?,
        );
        return Ok(resource);
    }
    if !is_copied(kind) {
        return Err(ImportError::Kind(kind));
    }
    let spec = resource.spec.parsed();
    resource.spec = admit_blocking(
        cx,
        WriteRequest::copied(Origin::Import, &resource.key, &resource.labels, &spec),
    )?
    .put
    .spec;
    Ok(resource)
}

/// The virtual IP in the status of a service.
pub fn vip(status: &Value) -> Option<&str> {
    status
        .pointer("/vips/0/ip")
        .or_else(|| status.pointer("/vip/ip"))?
        .as_str()
        .filter(|ip| !ip.is_empty())
}

/// The controllers keep the status of these kinds beside the resource.
fn has_status_overlay(kind: Kind) -> bool {
    matches!(kind, Kind::MeshExternalService | Kind::MeshMultiZoneService)
}

fn config(name: &str, spec: &Value) -> Op {
    Op::Put(Put::new(
        Key::new(Kind::Config, "", name),
        Labels::new(),
        Json::from_value(spec),
    ))
}

/// An insight tells clients which certificate a proxy has until it connects here. Its subscription
/// is closed, so that a proxy that never arrives is cleaned up like any other.
fn insight(resource: &Resource, now: Timestamp) -> Op {
    let mut spec =
        json!({"subscriptions": [{"id": "imported", "connectTime": now, "disconnectTime": now}]});
    if let Some(certificate) = resource.spec.value().get("mTLS") {
        spec["mTLS"] = certificate.clone();
    }
    let owner = Some(Key::new(Kind::Dataplane, resource.mesh(), resource.name()));
    Op::Put(Put {
        owner,
        ..Put::new(resource.key.clone(), Labels::new(), Json::from_value(&spec))
    })
}

impl Import {
    /// The operations of the import, as one command.
    ///
    /// # Errors
    /// A mesh is neither stored nor part of the import.
    pub fn ops(&self, mode: Mode, world: &World, now: Timestamp) -> Result<Vec<Op>, ImportError> {
        let mut ops: Vec<Op> = self
            .delete
            .iter()
            .map(|key| Op::Delete {
                key: key.clone(),
                expect: Expect::Any,
            })
            .collect();
        let mut written: BTreeSet<&Key> = BTreeSet::new();
        let exists = |written: &BTreeSet<&Key>, key: &Key| {
            written.contains(key) || world.get(key).is_some() && !self.delete.contains(key)
        };
        let mesh_key = |written: &BTreeSet<&Key>, name: &str| {
            Some(Key::new(Kind::Mesh, "", name))
                .filter(|key| exists(written, key))
                .ok_or_else(|| ImportError::NoMesh(name.to_owned()))
        };
        for resource in &self.resources {
            let key = &resource.key;
            if key.kind == Kind::DataplaneInsight {
                let is_connected = world
                    .get(key)
                    .and_then(|stored| stored.view::<DataplaneInsight>())
                    .is_some_and(DataplaneInsight::is_online);
                if !is_connected
                    && exists(&written, &Key::new(Kind::Dataplane, &key.mesh, &key.name))
                {
                    ops.push(insight(resource, now));
                }
                continue;
            }
            let zone = resource
                .label(labels::ZONE)
                .filter(|_| mode == Mode::Global && resource.label(labels::ORIGIN) == Some("zone"));
            let owner = match zone
                .map(|zone| Key::new(Kind::Zone, "", zone))
                .filter(|zone| zone != key && exists(&written, zone))
            {
                None if key.kind.is_mesh_scoped() => Some(mesh_key(&written, &key.mesh)?),
                zone => zone,
            };
            let has_status = matches!(
                key.kind,
                Kind::MeshService | Kind::MeshTrust | Kind::MeshIdentity
            ) && resource.status.value().is_object();
            let status = has_status.then(|| resource.status.clone());
            let times = (!resource.creation_time.is_zero())
                .then_some((resource.creation_time, resource.modification_time));
            ops.push(Op::Put(Put {
                owner,
                status,
                times,
                ..Put::new(key.clone(), resource.labels.clone(), resource.spec.clone())
            }));
            if has_status_overlay(key.kind) && vip(resource.status.value()).is_some() {
                ops.push(Op::Status {
                    key: key.clone(),
                    status: resource.status.clone(),
                });
            }
            written.insert(key);
        }
        ops.extend(self.displaced_services(world, &written));
        for mesh in self
            .service_vips
            .keys()
            .chain(self.host_vips.keys())
            .collect::<BTreeSet<_>>()
        {
            ops.extend(self.legacy_vips(world, &mesh_key(&written, mesh)?));
        }
        ops.extend(
            self.cluster_id
                .as_ref()
                .map(|id| config(CLUSTER_ID, &json!({"config": id}))),
        );
        ops.push(config(MARKER, &json!({"config": now})));
        Ok(ops)
    }

    /// Takes its virtual IP from each stored service that has the address of an imported one. The
    /// controller gives it another.
    fn displaced_services(&self, world: &World, written: &BTreeSet<&Key>) -> Vec<Op> {
        let taken: BTreeSet<&str> = self
            .resources
            .iter()
            .filter_map(|resource| vip(resource.status.value()))
            .collect();
        let services = Kind::all()
            .filter(|kind| kind.descriptor().is_destination() && !taken.is_empty())
            .flat_map(|kind| world.list(kind));
        let others =
            services.filter(|r| !written.contains(&r.key) && !self.delete.contains(&r.key));
        let clear = |r: &std::sync::Arc<Resource>| {
            if has_status_overlay(r.kind()) {
                return Op::Status {
                    key: r.key.clone(),
                    status: Json::default(),
                };
            }
            Op::Put(Put {
                status: Some(Json::default()),
                ..Put::new(r.key.clone(), r.labels.clone(), r.spec.clone())
            })
        };
        others
            .filter(|r| vip(&world.status_of(r)).is_some_and(|ip| taken.contains(ip)))
            .map(clear)
            .collect()
    }

    /// Replaces the addresses of the imported services and host names in the mesh's table. The
    /// controller completes the entries.
    fn legacy_vips(&self, world: &World, mesh: &Key) -> Vec<Op> {
        let stored = addresses::Table::of(world, &mesh.name);
        let mut table = stored.entries.clone();
        let external: BTreeSet<&str> = world
            .list_in(Kind::ExternalService, &mesh.name)
            .filter_map(|resource| resource.view::<ExternalService>())
            .filter(|spec| !spec.networking.disable_host_dns_entry)
            .filter_map(|spec| spec.host_and_port().map(|(host, _)| host))
            .collect();
        let mut wanted: BTreeMap<String, String> = BTreeMap::new();
        for (service, address) in self.service_vips.get(&*mesh.name).into_iter().flatten() {
            wanted.insert(
                format!("{}{service}", addresses::SERVICE),
                address.to_string(),
            );
        }
        for (host, address) in self.host_vips.get(&*mesh.name).into_iter().flatten() {
            let kind = if external.contains(host.as_str()) {
                addresses::HOST
            } else {
                addresses::NAME
            };
            wanted.insert(format!("{kind}{host}"), address.to_string());
        }
        let taken: BTreeSet<String> = wanted.values().cloned().collect();
        table.retain(|key, entry| wanted.contains_key(key) || !taken.contains(&entry.address));
        for (key, address) in wanted {
            table.entry(key).or_default().address = address;
        }
        // An import wins over a concurrent write of the controller, which also deletes the records
        // that are left empty.
        let unconditional = |op| match op {
            Op::Put(put) => Some(Op::Put(Put {
                expect: Expect::Any,
                ..put
            })),
            Op::Delete { key, .. } => Some(config(&key.name, &json!({"config": "{}"}))),
            _ => None,
        };
        stored
            .replace(world, &mesh.name, &table)
            .into_iter()
            .filter_map(unconditional)
            .collect()
    }
}
