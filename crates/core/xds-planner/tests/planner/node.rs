//! A node in small: proxies that are generated when the planner says so, and what they would be
//! otherwise.

use crate::authorities::CAS;
use ikada_envoy::{
    Assignments, Generation, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    generate_traced,
};
use ikada_model::{
    Json, Key, Kind, Labels, Mesh, ProxyId, Timestamp, mesh::builtin_ca_cert_secret,
};
use ikada_policy::identity::{Selected, selected_identity};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World};
use ikada_xds_planner::{Outcome, Planner};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Type, name and version of each resource, or why there are none.
pub(crate) type Snapshot = Result<BTreeMap<(&'static str, Arc<str>), u64>, String>;

pub struct Node {
    pub world: Arc<World>,
    pub planner: Planner,
    pub settings: Settings,
    /// Of the control plane: generations that the planner asks for share it, whole generations
    /// share only among themselves.
    shared: Arc<Memo>,
    pub proxies: BTreeMap<ProxyId, (ProxyMetadata, Option<Snapshot>)>,
    /// What the endpoints of proxies were made from.
    assignments: BTreeMap<ProxyId, Assignments>,
    /// Generations that made nothing but endpoints.
    pub renewed: u64,
    commands: u64,
    clock: u64,
}

pub fn id(mesh: &str, name: &str) -> ProxyId {
    ProxyId::dataplane(mesh, name)
}

pub fn put(kind: Kind, mesh: &str, name: &str, spec: Value) -> Op {
    labelled(kind, mesh, name, &[], spec)
}

pub fn labelled(kind: Kind, mesh: &str, name: &str, labels: &[(&str, &str)], spec: Value) -> Op {
    let labels: Labels = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    Op::Put(Put::new(
        Key::new(kind, mesh, name),
        labels,
        Json::from_value(&spec),
    ))
}

/// A MeshIdentity of Dataplanes with these labels, whose CA the control plane makes. `ready`: it is
/// in use.
pub fn identity(mesh: &str, name: &str, labels: &Value, domain: &str, ready: bool) -> Op {
    let path = "/app/{{ label \"app\" }}";
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": labels}},
        "spiffeID": {"trustDomain": domain, "path": path},
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}},
    });
    let condition = |kind: &str, holds: bool, message: &str| {
        json!({
            "type": kind,
            "status": if holds {"True"} else {"False"},
            "message": message,
        })
    };
    let names = condition(
        "SpiffeIDProvider",
        true,
        &format!("spiffe://{domain}{path}"),
    );
    let status = json!({"conditions": [names, condition("Ready", ready, "")]});
    let Op::Put(put) = put(Kind::MeshIdentity, mesh, name, spec) else {
        unreachable!()
    };
    Op::Put(Put {
        status: Some(Json::from_value(&status)),
        ..put
    })
}

/// A MeshTrust with one of [`CAS`].
pub fn trust(mesh: &str, domain: &str, ca: usize) -> Op {
    let ca = CAS[ca];
    put(
        Kind::MeshTrust,
        mesh,
        domain,
        json!({"trustDomain": domain, "caBundles": [{"type": "Pem", "pem": {"value": ca}}]}),
    )
}

pub fn delete(kind: Kind, mesh: &str, name: &str) -> Op {
    Op::Delete {
        key: Key::new(kind, mesh, name),
        expect: Expect::Any,
    }
}

impl Node {
    pub fn new() -> Node {
        let world = Arc::new(World::empty());
        let planner = Planner::new(world.clone());
        Node {
            world,
            planner,
            settings: Settings {
                readiness_port: 9902,
                ..Settings::default()
            },
            shared: Arc::default(),
            proxies: BTreeMap::new(),
            assignments: BTreeMap::new(),
            renewed: 0,
            commands: 0,
            clock: 0,
        }
    }

    /// Applies operations; the planner does not know yet.
    pub fn apply(&mut self, ops: Vec<Op>) {
        self.commands += 1;
        // Times repeat, so that the name decides between two of the same age.
        self.clock += self.commands % 3;
        let entry = EntryMeta {
            index: self.commands,
            time: Timestamp::from_millis(self.clock),
        };
        let (world, _, outcome) = self.world.apply(
            entry,
            &Command {
                id: u128::from(self.commands).to_be_bytes(),
                ops,
            },
        );
        outcome.unwrap();
        self.world = Arc::new(world);
    }

    /// The secrets as a control plane makes them: of the CA that is stored.
    pub(crate) fn secrets(&self, id: &ProxyId) -> Result<ProxySecrets, String> {
        let text = |kind, mesh: &str, name: &str| {
            self.world
                .find(kind, mesh, name)
                .map(|s| s.spec.text().to_owned())
        };
        if id.mesh.is_empty() {
            let meshes = self
                .world
                .list(Kind::Mesh)
                .map(|mesh| (mesh.name().to_owned(), ProxySecrets::dummy()))
                .collect();
            return Ok(ProxySecrets {
                meshes,
                ..ProxySecrets::dummy()
            });
        }
        let mut secrets = ProxySecrets::default();
        let mesh = self
            .world
            .mesh(&id.mesh)
            .and_then(|m| m.view::<Mesh>())
            .ok_or("no mesh")?;
        if let Some(backend) = mesh.enabled_backend() {
            let ca = text(
                Kind::Secret,
                &id.mesh,
                &builtin_ca_cert_secret(&id.mesh, &backend.name),
            )
            .ok_or("no CA")?;
            secrets.identity = Some((format!("certificate by {ca}"), "key".to_owned()));
            secrets.mesh_ca = Some(ca);
        }
        let dataplane = self.world.get(&id.key()).ok_or("no dataplane")?;
        for other in ikada_policy::gateway::cross_mesh::trusted_meshes(&self.world, dataplane) {
            let backend = self
                .world
                .mesh(other)
                .and_then(|m| m.view::<Mesh>()?.enabled_backend());
            let mesh_ca = backend.and_then(|backend| {
                text(
                    Kind::Secret,
                    other,
                    &builtin_ca_cert_secret(other, &backend.name),
                )
            });
            secrets.meshes.insert(
                other.to_owned(),
                ProxySecrets {
                    mesh_ca: mesh_ca.map(|ca| format!("{other}: {ca}")),
                    ..ProxySecrets::default()
                },
            );
        }
        if let Selected::Identity(identity, terms) =
            selected_identity(&self.world, mesh, dataplane, &self.settings.zone, true)
        {
            let spec = &terms.spec;
            let ca = text(
                Kind::Secret,
                &id.mesh,
                &format!("{}-root-ca", identity.name()),
            )
            .ok_or("no CA of the identity")?;
            let name = spec
                .spiffe_id(identity, dataplane, &self.settings.zone)
                .map_err(|error| error.to_string())?;
            secrets.identity = Some((format!("certificate of {name} by {ca}"), "key".to_owned()));
        }
        if self.proxies.get(id).is_some_and(|p| p.0.admin_port != 0) {
            let ca = text(Kind::GlobalSecret, "", "envoy-admin-ca").ok_or("no CA for the admin")?;
            secrets.admin_server = Some((format!("certificate by {ca}"), "key".to_owned()));
            secrets.admin_ca = Some(ca);
        }
        Ok(secrets)
    }

    fn generate(
        &self,
        id: &ProxyId,
        shared: &Memo,
    ) -> Option<(Snapshot, Outcome, Option<Assignments>)> {
        let dataplane = self.world.get(&id.key())?;
        let metadata = &self.proxies[id].0;
        let admin = metadata.admin_port != 0;
        let secrets = match self.secrets(id) {
            Ok(secrets) => secrets,
            Err(e) => return Some((Err(e), Outcome::failed(admin), None)),
        };
        let context = ProxyContext {
            world: &self.world,
            dataplane,
            metadata,
            settings: &self.settings,
            secrets: &secrets,
            include_shadow: false,
        };
        let Generation {
            resources,
            reach,
            assignments,
            call_template,
            ..
        } = generate_traced(&context, shared);
        let snapshot = resources
            .map(|all| {
                all.into_iter()
                    .chain(
                        call_template
                            .as_ref()
                            .map(ikada_envoy::listed::template_resource),
                    )
                    .map(|g| ((g.type_url, g.name), g.version))
                    .collect()
            })
            .map_err(|e| e.to_string());
        Some((snapshot, Outcome { reach, admin }, assignments))
    }

    fn regenerate(&mut self, id: &ProxyId) -> bool {
        let shared = self.shared.clone();
        self.assignments.remove(id);
        let (snapshot, outcome) = match self.generate(id, &shared) {
            Some((snapshot, outcome, assignments)) => {
                self.assignments
                    .extend(assignments.map(|a| (id.clone(), a)));
                (Some(snapshot), outcome)
            }
            None => (
                None,
                Outcome {
                    reach: Default::default(),
                    admin: false,
                },
            ),
        };
        self.planner.generated(id, &outcome);
        let Some(known) = self.proxies.get_mut(id) else {
            return false;
        };
        let changed = known.1 != snapshot;
        known.1 = snapshot;
        changed
    }

    /// Another Dataplane has changed, and nothing else: makes the endpoints anew that are others
    /// now. `None`: that is not all.
    fn renew(&mut self, id: &ProxyId) -> Option<bool> {
        let mut assignments = self.assignments.remove(id)?;
        let changed = assignments.renew(&self.world, &self.settings, &id.mesh, &self.shared)?;
        self.assignments.insert(id.clone(), assignments);
        let Some(Ok(known)) = self
            .proxies
            .get_mut(id)
            .and_then(|(_, snapshot)| snapshot.as_mut())
        else {
            return None;
        };
        let differs = changed
            .into_iter()
            .filter(|g| *known.get_mut(&(g.type_url, g.name.clone())).expect("known") != g.version)
            .collect::<Vec<_>>();
        let changed = !differs.is_empty();
        known.extend(
            differs
                .into_iter()
                .map(|g| ((g.type_url, g.name), g.version)),
        );
        self.renewed += 1;
        Some(changed)
    }

    pub fn connect(&mut self, id: ProxyId, metadata: ProxyMetadata) {
        self.settle();
        self.proxies.insert(id.clone(), (metadata, None));
        self.regenerate(&id);
    }

    pub fn disconnect(&mut self, id: &ProxyId) {
        self.proxies.remove(id);
        self.planner.forget(id);
    }

    /// Plans and generates: who was woken, and whether that changed anything.
    pub fn settle(&mut self) -> Vec<(ProxyId, bool)> {
        // Whether more than other Dataplanes may have changed for it.
        let mut woken: BTreeMap<ProxyId, bool> = BTreeMap::new();
        for (key, ids) in self.planner.advance(self.world.clone()) {
            for id in ids {
                let more = !ikada_xds_planner::has_only_endpoints(&key, &id);
                *woken.entry(id).or_default() |= more;
            }
        }
        let one = |(id, more): (ProxyId, bool)| {
            let renewed = if more { None } else { self.renew(&id) };
            (id.clone(), renewed.unwrap_or_else(|| self.regenerate(&id)))
        };
        woken.into_iter().map(one).collect()
    }

    /// Gives a name new addresses, which are separated by spaces.
    pub fn resolve(&mut self, name: &str, ip: Option<&str>) -> Vec<(ProxyId, bool)> {
        self.settle();
        let answer = ip.into_iter().flat_map(str::split_whitespace);
        match ikada_topology::HostAddresses::of(answer.flat_map(str::parse)) {
            Some(found) => {
                drop(Arc::make_mut(&mut self.settings.hosts).insert(name.to_owned(), found))
            }
            None => drop(Arc::make_mut(&mut self.settings.hosts).remove(name)),
        }
        let woken = self
            .planner
            .resolved(&std::iter::once(name.to_owned()).collect());
        woken
            .into_iter()
            .map(|id| (id.clone(), self.regenerate(&id)))
            .collect()
    }

    /// The first proxy that would be another if it were generated now, and how.
    pub fn difference(&self) -> Option<String> {
        let shared = Memo::default();
        self.proxies.iter().find_map(|(id, (_, known))| {
            let full = self.generate(id, &shared).map(|(s, _, _)| s);
            if *known == full {
                return None;
            }
            Some(match (known, &full) {
                (Some(Ok(known)), Some(Ok(full))) => {
                    let keys = known
                        .keys()
                        .chain(full.keys())
                        .filter(|k| known.get(*k) != full.get(*k));
                    format!("{id}: {:?}", keys.collect::<BTreeSet<_>>())
                }
                (known, full) => {
                    let short = |s: &Option<Snapshot>| {
                        s.as_ref()
                            .map(|s| s.as_ref().map(BTreeMap::len).map_err(Clone::clone))
                    };
                    format!(
                        "{id}: has {:?}, full generation gives {:?}",
                        short(known),
                        short(full)
                    )
                }
            })
        })
    }
}
