//! Compares who may call what.

use super::{
    ResourcePair,
    clients::MeshClients,
    formula::{Formula, Input, Test},
    guards::{self, Access, Guard, IndexedGuard, ODD_PATHS, foreign_filters},
    is_patch,
};
use crate::{
    matchers::Holds,
    path::example_path,
    reader::{ListenerView, is_inbound, listener_at},
    zone::{Zone, service_name},
};
use ikada_api_types::explain::{ChangedRequest, PermissionChange, Verdict};
use ikada_envoy::{Generated, partial::fingerprint, type_urls};
use ikada_model::{
    Dataplane, JsonExt, Kind, Resource, dataplane::Inbound,
    kinds::external_service::ExternalService, labels::TAG_SERVICE,
};
use ikada_world::Change;
use serde_json::Value;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    rc::Rc,
    time::Instant,
};

const MAX_PERMISSIONS: usize = 50_000;
/// The most paths that are tried as examples.
const MAX_PATHS: usize = 64;
/// The last part of the SPIFFE ID of a client that no policy names.
const UNNAMED: &str = "(any other client)";
const WITHOUT_CERTIFICATE: &str = "(a client without a certificate)";
const WITH_ODD_PATH: &str = "(any allowed client)";
const LIMIT_REACHED: &str =
    "Some clients were not compared, because the answer reached its limit of time or size.";
const OUTSIDE: &str = "(addresses outside of the mesh)";

/// A service behind a guard.
struct Server<'a> {
    mesh: &'a str,
    service: &'a str,
    /// The proxy and its port.
    inbound: String,
}

/// The mesh, the client and the service, with the verdicts before and after the change.
type Call = (String, String, String, Verdict, Verdict);

pub(super) struct Permissions<'a> {
    zones: &'a [[Zone; 2]],
    deadline: Instant,
    /// Only policies change, so every certificate keeps its names.
    keeps_names: bool,
    /// The paths that the changed permissions name.
    paths: Vec<String>,
    clients: HashMap<String, Rc<MeshClients>>,
    /// The fingerprints of the meshes, the services and the guards that have been compared.
    compared: HashSet<u64>,
    examples: HashMap<[Formula; 2], Option<ChangedRequest>>,
    found: BTreeMap<Call, PermissionChange>,
    /// Why other permissions may change too.
    pub(super) unknown: BTreeSet<String>,
}

impl<'a> Permissions<'a> {
    pub(super) fn new(
        zones: &'a [[Zone; 2]],
        changes: &[Change],
        keeps_names: bool,
        deadline: Instant,
    ) -> Self {
        let [mut old, mut new] = [BTreeSet::new(), BTreeSet::new()];
        for change in changes.iter().filter(|change| {
            change
                .key()
                .is_some_and(|key| key.kind == Kind::MeshTrafficPermission)
        }) {
            for (paths, side) in [(&mut old, &change.before), (&mut new, &change.after)] {
                if let Some(policy) = side
                    .as_ref()
                    .filter(|it| it.spec.text().contains("\"path\""))
                {
                    add_paths(paths, &policy.spec.parsed());
                }
            }
        }
        let named = old
            .symmetric_difference(&new)
            .chain(old.intersection(&new))
            .take(MAX_PATHS / 2);
        let paths = named
            .flat_map(|path| [path.clone(), format!("{}/x", path.trim_end_matches('/'))])
            .chain(["/".to_owned()])
            .collect();
        let (clients, compared, examples, found, unknown) = Default::default();
        Permissions {
            zones,
            deadline,
            keeps_names,
            paths,
            clients,
            compared,
            examples,
            found,
            unknown,
        }
    }

    pub(super) fn finish(self) -> (Vec<PermissionChange>, BTreeSet<String>) {
        (self.found.into_values().collect(), self.unknown)
    }

    fn clients(&mut self, mesh: &str) -> Rc<MeshClients> {
        let entry = self.clients.entry(mesh.to_owned());
        let read = || Rc::new(MeshClients::of(self.zones, mesh, self.keeps_names));
        Rc::clone(entry.or_insert_with(read))
    }

    /// Compares what one proxy allows. `sides` are its resource before and after the change, and
    /// `changed` its Envoy resources that differ.
    pub(super) fn compare(
        &mut self,
        zones: &[Zone; 2],
        sides: [&Resource; 2],
        configurations: [&[Generated]; 2],
        changed: &[ResourcePair<'_>],
    ) {
        let [stored, proxy] = sides;
        let is_egress = proxy.kind() == Kind::ZoneEgress
            || proxy
                .view::<Dataplane>()
                .is_some_and(|it| !it.networking.listeners.is_empty());
        let has_patches = zones.iter().any(|zone| {
            Kind::all()
                .filter(|kind| is_patch(*kind))
                .any(|kind| zone.world.list(kind).next().is_some())
        });
        let is_changed_listener = |pair: &&ResourcePair<'_>| pair.type_url == type_urls::LISTENER;
        let asks_opa = |pair: &ResourcePair<'_>| {
            pair.sides
                .map(|side| side.and_then(crate::why::opa::fingerprint))
        };
        if changed
            .iter()
            .filter(is_changed_listener)
            .map(asks_opa)
            .any(|[old, new]| old != new)
        {
            self.unknown.insert(
                "An OPA policy changes. Ikada cannot list what it allows; ask `ikadactl why` \
                 about single requests."
                    .to_owned(),
            );
        }
        if proxy
            .view::<Dataplane>()
            .is_some_and(Dataplane::is_builtin_gateway)
        {
            self.compare_gateway(proxy, changed);
        }
        // An unchanged listener can decide differently only about a client whose certificate
        // changes.
        let are_renamed = !self.keeps_names
            && (proxy.kind() != Kind::Dataplane || self.clients(proxy.mesh()).are_renamed);
        if are_renamed
            || changed
                .iter()
                .filter(is_changed_listener)
                .any(|pair| is_inbound(pair.name))
        {
            self.compare_inbounds(stored, proxy, configurations);
        }
        if is_egress && (are_renamed || !changed.is_empty()) {
            self.compare_egress(&zones[1], proxy, configurations);
        }
        for pair in changed
            .iter()
            .filter(is_changed_listener)
            .filter(|_| has_patches)
        {
            let [Some(old), Some(new)] = pair
                .sides
                .map(|side| side.map(|listener| self.read(proxy, listener)))
            else {
                continue;
            };
            let access = |listener: &ListenerView| {
                listener
                    .chains
                    .iter()
                    .map(|it| Access::of(it).allows)
                    .collect::<Vec<_>>()
            };
            let foreign = [foreign_filters(&old), foreign_filters(&new)];

            if foreign[0] != foreign[1]
                || ((new.is_outbound || !foreign[1].is_empty()) && access(&old) != access(&new))
            {
                let name = foreign
                    .iter()
                    .flatten()
                    .map(|filter| filter.name.as_str())
                    .find(|name| !name.is_empty())
                    .unwrap_or("RBAC");
                self.unknown.insert(format!(
                    "A patch adds the filter {name} to a listener that changes. Ikada cannot tell \
                     what it allows."
                ));
            }
        }
        self.compare_outside(zones, proxy, configurations, changed);
    }

    /// The clients of a `crossMesh` listener are in other meshes, which the scope may not include.
    fn compare_gateway(&mut self, proxy: &Resource, changed: &[ResourcePair<'_>]) {
        for pair in changed
            .iter()
            .filter(|it| it.type_url == type_urls::LISTENER)
        {
            let [Some(old), Some(new)] = pair.sides else {
                continue;
            };
            let [old, new] = [old, new].map(|listener| {
                let chains = self.read(proxy, listener).chains;
                let guarded = chains.iter().filter(|it| it.rbac_rules().next().is_some());
                Vec::from_iter(guarded.map(|chain| Access::of(chain).allows))
            });

            if old != new {
                self.unknown.insert(format!(
                    "The permissions of a crossMesh listener of {} change. Ask `ikadactl why` \
                     about its clients.",
                    proxy.name()
                ));
            }
        }
    }

    fn read(&mut self, proxy: &Resource, listener: &Generated) -> ListenerView {
        let read = ListenerView::read(listener);
        self.unknown.extend(
            read.is_none()
                .then(|| format!("A listener of {} is too large to read.", proxy.name())),
        );
        read.unwrap_or_default()
    }

    fn compare_inbounds(
        &mut self,
        stored: &Resource,
        proxy: &Resource,
        configurations: [&[Generated]; 2],
    ) {
        let Some((earlier, dataplane)) = stored.view::<Dataplane>().zip(proxy.view::<Dataplane>())
        else {
            return;
        };
        let [old, new] = configurations.map(|resources| {
            let inbounds = resources.iter().filter(|resource| {
                resource.type_url == type_urls::LISTENER && is_inbound(&resource.name)
            });
            inbounds
                .map(|listener| self.read(proxy, listener))
                .collect::<Vec<_>>()
        });
        let guard = |listeners: &[ListenerView], of: &Dataplane, inbound: &Inbound| {
            let found = listener_at(
                listeners,
                of.networking.inbound_address(inbound),
                inbound.port,
            );
            Guard::of_inbound(found.unwrap_or(&ListenerView::default()))
        };
        for inbound in &dataplane.networking.inbound {
            let all = || earlier.networking.inbound.iter();
            let same = all()
                .find(|other| (other.port, &other.address) == (inbound.port, &inbound.address));
            let Some(former) =
                same.or_else(|| all().find(|other| other.service() == inbound.service()))
            else {
                continue;
            };
            let service = inbound
                .service()
                .map_or_else(|| service_name(proxy), str::to_owned);
            let server = Server {
                mesh: proxy.mesh(),
                service: &service,
                inbound: format!("{}:{}", proxy.name(), inbound.port),
            };
            self.compare_guards(
                &server,
                [
                    guard(&old, earlier, former),
                    guard(&new, dataplane, inbound),
                ],
            );
        }
    }

    fn compare_egress(&mut self, zone: &Zone, proxy: &Resource, configurations: [&[Generated]; 2]) {
        let [old, new] = configurations.map(|resources| {
            let all = resources.iter().filter(|resource| {
                resource.type_url == type_urls::LISTENER && !guards::is_passthrough(&resource.name)
            });
            all.filter(|listener| !listener.name.starts_with("outbound:"))
                .map(|listener| self.read(proxy, listener))
                .collect::<Vec<_>>()
        });
        let mut old: BTreeMap<_, _> = old.iter().flat_map(Guard::of_egress).collect();
        for listener in &new {
            let inbound = format!("{}:{}", proxy.name(), listener.port);
            for (server_name, (service, guard)) in Guard::of_egress(listener) {
                let Some((_, former)) = old.remove(server_name) else {
                    continue;
                };
                // A ZoneEgress serves all meshes, and each server name contains that of its mesh.
                let is_named = |mesh: &&str| {
                    [
                        format!(".{mesh}."),
                        format!("mesh={mesh}}}"),
                        format!("mesh={mesh},"),
                    ]
                    .iter()
                    .any(|it| server_name.contains(it))
                };
                let meshes = zone.world.list(Kind::Mesh).map(|mesh| mesh.name());
                for mesh in meshes.filter(|mesh| {
                    *mesh == proxy.mesh() || (proxy.mesh().is_empty() && is_named(mesh))
                }) {
                    self.compare_guards(
                        &Server {
                            mesh,
                            service,
                            inbound: inbound.clone(),
                        },
                        [former.clone(), guard.clone()],
                    );
                }
            }
        }
    }

    /// A client's own proxy decides about the calls that leave the mesh without an egress.
    pub(super) fn compare_outside(
        &mut self,
        [before, after]: &[Zone; 2],
        proxy: &Resource,
        configurations: [&[Generated]; 2],
        changed: &[ResourcePair<'_>],
    ) {
        let mut add = |service: &str, verdicts: [Verdict; 2]| {
            self.add(
                &Server {
                    mesh: proxy.mesh(),
                    service,
                    inbound: service.to_owned(),
                },
                (&service_name(proxy), proxy.name()),
                verdicts,
                None,
            );
        };
        let kept = after
            .world
            .list_in(Kind::ExternalService, proxy.mesh())
            .filter(|service| before.world.get(&service.key).is_some());
        for service in
            kept.filter_map(|service| service.view::<ExternalService>()?.tags.get(TAG_SERVICE))
        {
            if changed
                .iter()
                .any(|pair| guards::service_of(pair.name) == service.as_str())
                && let [Some(old), Some(new)] =
                    configurations.map(|resources| guards::reaches(resources, service))
                && old != new
            {
                add(
                    service,
                    [old, new].map(|allows| verdict(&Formula::Known(allows))),
                );
            }
        }
        if changed.iter().any(|pair| guards::is_passthrough(pair.name)) {
            let open = configurations.map(guards::passed_through);
            if open[0] != open[1] {
                add(
                    OUTSIDE,
                    open.map(|open| {
                        if open.is_empty() {
                            Verdict::Denied
                        } else {
                            Verdict::Depends
                        }
                    }),
                );
            }
        }
    }

    fn compare_guards(&mut self, server: &Server<'_>, guards: [Guard; 2]) {
        let is_same = guards[0] == guards[1];
        if (is_same && self.keeps_names)
            || !self
                .compared
                .insert(fingerprint((server.mesh, server.service, &guards)))
        {
            return;
        }
        let clients = self.clients(server.mesh);
        let indexed = guards.each_ref().map(IndexedGuard::new);
        let mut is_changed = self.compare_clients(server, &indexed, &clients);

        // Clients of other zones, and those that have not started yet, have no Dataplane here.
        let unnamed = format!("spiffe://{}/{UNNAMED}", server.mesh);

        let (absent, others): (Vec<_>, Vec<_>) = named_clients(&guards)
            .into_iter()
            .partition(|names| !clients.has_name(&names[0]) && !names[0].ends_with('/'));
        for (names, is_fallback) in absent.into_iter().map(|names| (names, false)).chain(
            others
                .into_iter()
                .chain([vec![]])
                .map(|names| (names, true)),
        ) {
            // The clients that stand for many are listed only if nothing else shows the change.
            if !(is_fallback && is_changed) {
                let label = if names.is_empty() {
                    UNNAMED.to_owned()
                } else {
                    names.join(",")
                };
                let id = names
                    .first()
                    .is_none_or(|name| !name.starts_with("spiffe://"))
                    .then(|| unnamed.clone());
                let names: Vec<String> = id.into_iter().chain(names).collect();
                is_changed |= self.compare_client(server, &indexed, (&label, ""), [&names, &names]);
            }
        }
        if !is_changed {
            self.compare_client(server, &indexed, (WITHOUT_CERTIFICATE, ""), [&[], &[]]);
        }
        // A rule about paths makes the proxy redirect or reject some of them, also for the clients
        // that it does not name.
        let is_open = |guard: &Guard| {
            [&guard.with_certificate, &guard.without]
                .into_iter()
                .flatten()
                .any(|it| it.allows != Formula::Known(false))
        };
        if let Some(at) =
            (0..ODD_PATHS.len()).find(|at| guards[0].passes[*at] != guards[1].passes[*at])
            && guards.iter().all(is_open)
        {
            let example = ChangedRequest {
                method: "GET".to_owned(),
                path: ODD_PATHS[at].to_owned(),
                allowed: guards[1].passes[at],
            };
            let verdicts = guards.each_ref().map(|guard| {
                if guard.passes[at] {
                    Verdict::Allowed
                } else {
                    Verdict::Depends
                }
            });
            self.add(server, (WITH_ODD_PATH, ""), verdicts, Some(example));
        }
    }

    /// Whether any client with a Dataplane may send other requests after the change.
    fn compare_clients(
        &mut self,
        server: &Server<'_>,
        guards: &[IndexedGuard<'_>; 2],
        clients: &MeshClients,
    ) -> bool {
        let [old, new] = guards.each_ref().map(|it| it.guard);
        let is_same = old == new;
        if is_same && !clients.are_renamed {
            return false;
        }
        let Some(classes) = clients.classes([old, new], self.deadline) else {
            self.unknown.insert(LIMIT_REACHED.to_owned());
            return false;
        };

        let mut is_changed = false;
        for class in classes.iter() {
            let members = class.map(|at| &clients.all[at]);
            for client in members.filter(|client| !is_same || client.is_renamed()) {
                let names = client.names.each_ref().map(Vec::as_slice);
                if !self.compare_client(server, guards, (&client.service, &client.proxy), names) {
                    break;
                }
                is_changed = true;
            }
        }
        is_changed
    }

    /// Whether the client may send other requests after the change. `client` has the name of its
    /// service and of its proxy.
    fn compare_client(
        &mut self,
        server: &Server<'_>,
        guards: &[IndexedGuard<'_>; 2],
        client: (&str, &str),
        names: [&[String]; 2],
    ) -> bool {
        ikada_policy::deadline::check();
        if self.found.len() >= MAX_PERMISSIONS || Instant::now() >= self.deadline {
            self.unknown.insert(LIMIT_REACHED.to_owned());
            return false;
        }
        let old = guards[0].access(names[0]);
        let new = guards[1].access(names[1]);
        if old == new {
            return false;
        }
        let formulas = [old.allows, new.allows];
        let verdicts = formulas.each_ref().map(verdict);
        let paths = &self.paths;
        let deadline = self.deadline;
        let example = verdicts.contains(&Verdict::Depends).then(|| {
            self.examples
                .entry(formulas)
                .or_insert_with_key(|it| example(it, paths, deadline))
                .clone()
        });
        let is_permissive = guards
            .iter()
            .any(|it| it.guard.with_certificate.is_some() && it.guard.without.is_some());
        self.add(server, client, verdicts, example.flatten())
            .permissive |= is_permissive;
        true
    }

    fn add(
        &mut self,
        server: &Server<'_>,
        (client, proxy): (&str, &str),
        [before, after]: [Verdict; 2],
        example: Option<ChangedRequest>,
    ) -> &mut PermissionChange {
        let mesh = server.mesh.to_owned();
        let client = client.to_owned();
        let service = server.service.to_owned();
        let client_proxy = proxy.to_owned();
        let inbound = server.inbound.clone();
        let call = (mesh.clone(), client.clone(), service.clone(), before, after);
        self.found.entry(call).or_insert(PermissionChange {
            mesh,
            client,
            service,
            before,
            after,
            client_proxy,
            inbound,
            example,
            permissive: false,
        })
    }
}

fn verdict(allows: &Formula) -> Verdict {
    match allows {
        Formula::Known(true) => Verdict::Allowed,
        Formula::Known(false) => Verdict::Denied,
        _ => Verdict::Depends,
    }
}

/// The names that the guards look for in certificates, alone and in the combinations in which they
/// look for them. A SPIFFE ID comes first.
fn named_clients(guards: &[Guard; 2]) -> BTreeSet<Vec<String>> {
    let mut all = BTreeSet::new();
    for access in guards
        .iter()
        .filter_map(|guard| guard.with_certificate.as_ref())
    {
        access.allows.visit(&mut |tests| {
            let of_names = tests.iter().filter(|test| test.is_about_names());
            let names: BTreeSet<&str> = of_names
                .map(|test| test.text.trim_matches(','))
                .filter(|name| !name.is_empty())
                .collect();
            all.extend((!names.is_empty()).then(|| {
                names
                    .into_iter()
                    .rev()
                    .map(str::to_owned)
                    .collect::<Vec<_>>()
            }));
        });
    }
    all
}

/// Adds a request path for each path that the spec of a permission has.
fn add_paths(paths: &mut BTreeSet<String>, spec: &Value) {
    paths.extend(spec["path"]["value"].as_str().map(example_path));
    let parts = spec
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.values())
        .chain(spec.items());
    parts.for_each(|part| add_paths(paths, part));
}

/// A request that only one of the formulas allows.
fn example(formulas: &[Formula; 2], paths: &[String], deadline: Instant) -> Option<ChangedRequest> {
    let is_about =
        |test: &Test, header: &str| matches!(&test.input, Input::Header(name) if name == header);
    let mut methods = vec!["GET".to_owned(), "POST".to_owned(), "DELETE".to_owned()];
    for formula in formulas {
        formula.visit(&mut |tests| {
            methods.extend(
                tests
                    .iter()
                    .filter(|test| is_about(test, ":method"))
                    .map(|test| test.text.clone()),
            )
        });
    }
    // A denial also has a regular expression for methods with small letters.
    methods.retain(|method| !method.contains('['));
    methods.push("post".to_owned());

    paths
        .iter()
        .take_while(|_| Instant::now() < deadline)
        .find_map(|path| {
            let results: RefCell<HashMap<Test, Holds>> = RefCell::default();
            let of_path = |test: &Test| {
                is_about(test, ":path").then(|| {
                    *results
                        .borrow_mut()
                        .entry(test.clone())
                        .or_insert_with(|| test.holds_for(path))
                })?
            };
            let left = formulas.each_ref().map(|formula| formula.given(&of_path));
            methods.iter().find_map(|method| {
                match left.each_ref().map(|it| {
                    it.given(&|test| is_about(test, ":method").then(|| test.holds_for(method))?)
                }) {
                    [Formula::Known(old), Formula::Known(new)] if old != new => {
                        Some(ChangedRequest {
                            method: method.clone(),
                            path: path.clone(),
                            allowed: new,
                        })
                    }
                    _ => None,
                }
            })
        })
}
