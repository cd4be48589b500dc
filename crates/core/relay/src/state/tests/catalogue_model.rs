//! Models of a generator and of a node with a catalogue. The pages and the directory are real.

use super::*;
use crate::{
    state::{generator::Generator, held::version_text},
    wire::SocketAddress,
};
use ikada_envoy::{
    Generated,
    catalogue::{Directory, ExpandError, Expansion},
};
use ikada_first_use::catalogue::{
    Addresses, MANIFEST, Manifest, Outbound, Page, Replica, Row, Table,
};
use std::hash::{DefaultHasher, Hash, Hasher};

pub const PASSTHROUGH: &str = "passthrough";
/// The generator fails with this mesh-wide policy, and with all greater ones.
pub const BAD_PATCH: u8 = 200;
/// This mesh-wide policy renames the passthrough listener.
pub const RENAMING: u8 = 50;
/// Envoy cannot hold the connections to this service.
pub const UNHELD: u8 = 255;
/// The number of steps in which the node delivers a change.
pub const PHASES: usize = 5;

/// A service, and its row.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Destination {
    /// The listener also uses the cluster of this service, if that exists.
    #[prost(uint32, tag = "1")]
    pub mirror: u32,
    #[prost(uint32, tag = "2")]
    pub endpoints: u32,
    #[prost(bool, tag = "3")]
    pub is_left_to_node: bool,
    #[prost(bool, tag = "4")]
    pub is_invalid: bool,
    #[prost(bool, tag = "5")]
    pub panics: bool,
    #[prost(bool, tag = "6")]
    pub is_cluster_ip: bool,
}

fn generated(type_url: &'static str, name: &str, body: Vec<u8>, variant: impl Hash) -> Generated {
    let mut hasher = DefaultHasher::new();
    (&body, variant).hash(&mut hasher);
    Generated {
        name: name.into(),
        type_url,
        version: hasher.finish(),
        bytes: body.into(),
    }
}

/// The resources of a service. Clusters and listeners depend on the mesh-wide `policy`.
fn outbound(
    n: u8,
    policy: u8,
    is_marked: bool,
    find: impl Fn(u8) -> Option<Destination>,
) -> Vec<Generated> {
    let own = find(n).unwrap();
    let finish = |body: Vec<u8>, needs: Needs| if is_marked { mark(&body, &needs) } else { body };
    let mut all = Vec::new();
    let mut clusters = Vec::new();
    for backend in [n, own.mirror as u8] {
        let Some(row) = find(backend) else { continue };
        let name = format!("c{backend}");
        let cluster = Cluster {
            eds: Some(EdsConfig::default()),
            ..Cluster::default()
        };
        let needs = Needs {
            secrets: vec![CA.to_owned()],
            ..Needs::default()
        };
        all.push(generated(
            CLUSTER,
            &name,
            finish(cluster.encode_to_vec(), needs),
            policy,
        ));
        all.push(generated(ENDPOINTS, &name, Vec::new(), row.endpoints));
        clusters.push(name);
    }
    let socket = Some(SocketAddress {
        ip: ip(n).to_string(),
        port: 80,
    });
    let listener = Listener {
        clusters: clusters.clone(),
        address: Some(Address { socket, pipe: None }),
        is_invalid: own.is_invalid,
    };
    let needs = Needs {
        addresses: vec![format!("{}:80", ip(n))],
        clusters,
        ..Needs::default()
    };
    all.push(generated(
        LISTENER,
        &format!("l{n}"),
        finish(listener.encode_to_vec(), needs),
        policy,
    ));
    all
}

fn passthrough(policy: u8) -> &'static str {
    if policy == RENAMING {
        "renamed"
    } else {
        PASSTHROUGH
    }
}

struct Model {
    policy: u8,
}

fn model(manifest: &Manifest) -> Box<dyn Generator> {
    Box::new(Model {
        policy: manifest.client[0],
    })
}

impl Generator for Model {
    fn hold_cluster_ips(
        &mut self,
        name: &str,
        listener: &[u8],
        directory: &Directory,
    ) -> Option<Generated> {
        let count = directory.ports().filter(|port| port.is_cluster_ip).count();
        (name == passthrough(self.policy) && count > 0)
            .then(|| generated(LISTENER, name, listener.to_vec(), count))
    }

    fn holds(&self, address: SocketAddr) -> bool {
        address.ip() != ip(UNHELD)
    }

    fn expand(&self, replica: &Replica, directory: &Directory, ip: IpAddr) -> Expansion {
        let find = |n: u8| {
            replica
                .rows::<Destination>(Table::Destinations, &n.to_string())
                .unwrap()
                .remove("")
        };
        let mut services = directory.services_at(ip);
        let n = services.first().unwrap().parse().unwrap();
        let own = find(n).unwrap();
        assert!(!own.panics, "the model of the generator panics on purpose");
        services.insert(own.mirror.to_string());
        let resources = match self.policy {
            BAD_PATCH.. => Err(ExpandError::Unreadable("the patch")),
            _ if own.is_left_to_node => Ok(Vec::new()),
            policy => Ok(outbound(n, policy, true, find)),
        };
        let left_to_node = Vec::from_iter(own.is_left_to_node.then_some(SocketAddr::new(ip, 80)));
        Expansion {
            services,
            resources,
            left_to_node,
        }
    }
}

/// What the node sends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    Catalogue,
    /// It also sends the reported services, which differ from the sidecar's.
    OtherGenerator,
    Marks,
    Unmarked,
    /// It sends marks, and does not know the catalogue.
    OldNode,
}

type Snapshot = BTreeMap<(&'static str, String), Resource>;

fn insert(snapshot: &mut Snapshot, one: Generated) {
    let resource = Resource {
        name: one.name.to_string(),
        version: version_text(one.version),
        resource: Some(Any {
            type_url: one.type_url.to_owned(),
            value: one.bytes,
        }),
    };
    snapshot.insert((one.type_url, resource.name.clone()), resource);
}

pub struct Bed {
    pub state: RelayState,
    pub(super) envoy: Envoy,
    server: ControlPlane,
    form: Form,
    pub services: BTreeMap<u8, Destination>,
    pub policy: u8,
    /// What the node has released of its target.
    snapshot: Snapshot,
    /// The listeners of the snapshot go with a catalogue, so an old node would not send them.
    omits_outbounds: bool,
    /// The clusters that Envoy's listeners use.
    used_clusters: BTreeMap<String, Vec<String>>,
    /// The services that have been deleted since Envoy got their listeners.
    deleted: BTreeSet<String>,
    /// The clusters and listeners that Envoy was sent.
    pub updates: Vec<String>,
    pub requests: Vec<Request>,
    /// The responses that wait for an Envoy that is paused.
    pub backlog: Option<Vec<Response>>,
}

impl Bed {
    pub fn new(form: Form, services: u8) -> Bed {
        let mut bed = Bed {
            state: RelayState::with_generator(
                BTreeSet::new(),
                SavedConfiguration::default(),
                model,
            ),
            envoy: Envoy::default(),
            server: ControlPlane::default(),
            form,
            services: (0..services).map(|n| (n, Destination::default())).collect(),
            policy: 0,
            snapshot: Snapshot::new(),
            omits_outbounds: false,
            used_clusters: BTreeMap::new(),
            deleted: BTreeSet::new(),
            updates: Vec::new(),
            requests: Vec::new(),
            backlog: None,
        };
        bed.snapshot = bed.target();
        bed.envoy.connect();
        bed.publish();
        bed.updates.clear();
        bed
    }

    /// What the node generates for a service.
    fn outbound(&self, n: u8) -> Vec<Generated> {
        let policy = self.policy + 100 * u8::from(self.form == Form::OtherGenerator);
        outbound(n, policy, self.form != Form::Unmarked, |n| {
            self.services.get(&n).copied()
        })
    }

    fn pages(&self) -> impl Iterator<Item = Generated> {
        let mut rows: BTreeMap<String, Vec<Row>> = BTreeMap::new();
        for (n, service) in &self.services {
            let outbound = Outbound {
                ip: ip(*n).to_string(),
                port: 80,
                is_cluster_ip: service.is_cluster_ip,
                ..Outbound::default()
            };
            let addresses = Addresses {
                names: vec![format!("s{n}.mesh")],
                outbounds: vec![outbound],
            };
            for (table, value) in [
                (Table::Addresses, addresses.encode_to_vec()),
                (Table::Destinations, service.encode_to_vec()),
            ] {
                let row = Row {
                    service: n.to_string(),
                    id: String::new(),
                    value: Some(value.into()),
                };
                rows.entry(table.page_of(&row.service))
                    .or_default()
                    .push(row);
            }
        }
        rows.into_iter().map(|(name, rows)| {
            let mut page = Page::empty(&name);
            page.change(rows).unwrap();
            generated(CATALOGUE, &name, page.whole().to_vec(), ())
        })
    }

    fn target(&self) -> Snapshot {
        let has_catalogue = matches!(self.form, Form::Catalogue | Form::OtherGenerator);
        let is_foreign = self.form == Form::OtherGenerator;
        let reported = self.state.report().services;
        // As the listener with the DNS names does, this one differs between the two forms.
        let mut all = vec![
            generated(
                LISTENER,
                passthrough(self.policy),
                Vec::new(),
                has_catalogue,
            ),
            generated(SECRET, CA, Vec::new(), ()),
        ];
        for (n, service) in &self.services {
            if !has_catalogue
                || service.is_left_to_node
                || (is_foreign && reported.contains(&n.to_string()))
            {
                all.extend(self.outbound(*n));
            }
        }
        if has_catalogue {
            let manifest = Manifest {
                generator: if is_foreign { "other" } else { GENERATOR }.to_owned(),
                secrets: vec![CA.to_owned()],
                maps_to_ipv6: true,
                client: vec![self.policy],
                ..Manifest::default()
            };
            all.push(generated(CATALOGUE, MANIFEST, manifest.encode_to_vec(), ()));
            all.extend(self.pages());
        }
        let mut snapshot = Snapshot::new();
        all.into_iter().for_each(|one| insert(&mut snapshot, one));
        snapshot
    }

    pub fn set_form(&mut self, form: Form) {
        if [self.form, form].contains(&Form::OldNode) {
            self.disconnect();
        }
        self.form = form;
    }

    pub fn edit(&mut self, n: u8, change: impl FnOnce(&mut Destination)) {
        change(self.services.entry(n).or_default());
        self.publish();
    }

    pub fn delete(&mut self, n: u8) {
        self.services.remove(&n);
        self.deleted.insert(n.to_string());
    }

    pub fn disconnect(&mut self) {
        self.server.stream = None;
        self.state.on_upstream_closed();
    }

    pub fn publish(&mut self) {
        self.publish_until(PHASES);
        self.deleted.clear();
    }

    /// Connects if need be, and delivers the first `phases` of a change in the order of a node.
    pub fn publish_until(&mut self, phases: usize) {
        if self.server.stream.is_none() {
            self.server.stream = Some(BTreeMap::new());
            self.state.on_upstream_opened(true);
            self.state.on_feature_known();
            if self.form != Form::OldNode {
                self.state.on_catalogue_known();
            }
        }
        let target = self.target();
        let has_manifest = target.contains_key(&(CATALOGUE, MANIFEST.to_owned()));
        let order: [(&[&str], bool); PHASES] = [
            (&[CATALOGUE], has_manifest),
            (&[CLUSTER, ENDPOINTS], false),
            (&[LISTENER], true),
            (&[CLUSTER, ENDPOINTS], true),
            (&[CATALOGUE], true),
        ];
        for (types, removes) in order.into_iter().take(phases) {
            self.snapshot
                .retain(|(type_url, _), _| !removes || !types.contains(type_url));
            if types.contains(&LISTENER) {
                self.omits_outbounds = has_manifest;
            }
            let released = target.clone().into_iter();
            self.snapshot
                .extend(released.filter(|((type_url, _), _)| types.contains(type_url)));
            self.settle();
        }
    }

    /// Sends the listeners ahead of their clusters, as a node does that has waited too long.
    pub fn publish_listeners(&mut self) {
        let mut listeners = self.target();
        listeners.retain(|(type_url, _), _| *type_url == LISTENER);
        self.snapshot.extend(listeners);
        self.settle();
    }

    pub fn load(&mut self, n: u8) {
        self.state.load(ip(n));
        self.settle();
    }

    /// Replaces the relay, which then has no stream to the control plane.
    pub fn reload(&mut self) {
        self.disconnect();
        let saved = SavedConfiguration::decode(&*self.state.save().encode_to_vec()).unwrap();
        self.state = RelayState::with_generator(self.state.in_use.clone(), saved, model);
        self.envoy.connect();
        self.settle();
    }

    pub fn crash_envoy(&mut self) {
        self.envoy = Envoy::default();
        self.used_clusters.clear();
        self.reload();
    }

    /// Gives Envoy a response, which must take nothing away that a request may need.
    pub fn deliver(&mut self, response: Response) {
        for name in &response.removed {
            let is_needed = match &*response.type_url {
                LISTENER => self.used_clusters.remove(name).is_some() && name != PASSTHROUGH,
                _ => self
                    .used_clusters
                    .values()
                    .flatten()
                    .any(|used| used == name),
            };
            assert!(
                !is_needed || self.deleted.contains(&name[1..]),
                "{name} is removed"
            );
        }
        for Resource {
            name,
            version,
            resource,
        } in &response.resources
        {
            if response.type_url == LISTENER {
                let listener = Listener::decode(resource.clone().unwrap().value).unwrap();
                // The order of listeners without a mark is up to the node.
                for cluster in self.state.listeners.get(name).unwrap().clusters() {
                    assert!(
                        self.envoy.of(ENDPOINTS).contains_key(cluster),
                        "{name} comes before {cluster}"
                    );
                }
                if !listener.is_invalid {
                    self.used_clusters.insert(name.clone(), listener.clusters);
                }
            } else if response.type_url != CLUSTER {
                continue;
            } else if self
                .envoy
                .of(CLUSTER)
                .get(name)
                .is_some_and(|old| old != version)
            {
                // A changed cluster warms until it gets its endpoints again.
                self.envoy.of(ENDPOINTS).remove(name);
                self.envoy.warming.insert(name.clone(), false);
            }
            self.updates.push(name.clone());
        }
        self.envoy.on_response(response);
    }

    fn respond(&mut self, type_url: &str) -> Option<Response> {
        if type_url == LISTENER && self.form == Form::OldNode && self.omits_outbounds {
            return None;
        }
        let of_type = self.snapshot.iter().filter(|((of, _), _)| *of == type_url);
        let all = of_type.map(|((_, name), resource)| (name.clone(), resource.clone()));
        let response = self.server.respond_with(type_url, all.collect())?;
        // A node repeats the endpoints of the clusters that it sends.
        if type_url == CLUSTER
            && let Some(endpoints) = self.server.stream.as_mut()?.get_mut(ENDPOINTS)
        {
            for cluster in &response.resources {
                endpoints.known.remove(&cluster.name);
            }
        }
        Some(response)
    }

    /// Delivers all messages.
    pub fn settle(&mut self) {
        for _ in 0..1000 {
            let output = self.state.poll();
            for response in output.to_envoy {
                match &mut self.backlog {
                    Some(backlog) => backlog.push(response),
                    None => self.deliver(response),
                }
            }
            for request in output.to_control_plane {
                self.requests.push(request.clone());
                self.server.on_request(request);
            }
            let mut types = [CATALOGUE, CLUSTER, ENDPOINTS, SECRET, LISTENER].into_iter();
            if let Some(request) = self.envoy.out.pop_front() {
                self.state.on_request(request);
            } else if let Some(response) = types.find_map(|type_url| self.respond(type_url)) {
                self.state.on_response(response);
            } else if !self.state.is_generating() {
                return;
            }
        }
        panic!("the messages do not end");
    }

    pub fn is_answered(&self) -> bool {
        self.server
            .stream
            .iter()
            .flatten()
            .all(|(_, own)| own.unanswered.is_none())
    }

    /// Takes the answers for the catalogue. An ACK is an empty string.
    pub fn answers(&mut self) -> Vec<String> {
        let answers = self
            .requests
            .drain(..)
            .filter(|one| one.type_url == CATALOGUE && !one.nonce.is_empty());
        answers
            .map(|one| one.error.unwrap_or_default().message)
            .collect()
    }

    /// Whether Envoy has a service as the node would generate it.
    pub fn is_current(&self, n: u8) -> bool {
        let is_there = |one: &Generated| {
            let versions = self.envoy.has.get(one.type_url);
            versions.and_then(|all| all.get(&*one.name)) == Some(&version_text(one.version))
        };
        self.outbound(n).iter().all(is_there)
    }

    pub fn progress(&self, n: u8) -> LoadProgress {
        self.state.progress(ip(n), Some(80))
    }
}
