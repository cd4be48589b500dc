//! Limits what one writer adds to the proxies of others, while it can still be told.
//!
//! A route is generated once for each port of its service. These rules count that product from the
//! specs alone. Generation measures the real cost, and leaves out what has come past them.

use crate::{Warning, WarningKind, pipeline::Draft};
use ikada_model::{
    JsonExt, Kind, Labels, MeshService, Resource, TargetRef, TargetRefKind, Violations,
};
use ikada_policy::{
    PolicySpec,
    budget::{self, Limits},
    resolve_target_ref,
    resource::ports,
    spec::{Item, is_shadow},
    writer::Writer,
};
use ikada_world::World;

/// This many route entries take about a quarter of a proxy's default budget.
const MAX_ENTRIES: usize = 32_768;
/// A match counts once more for each such weight of its rule's filters and backends.
const WEIGHT_PER_ENTRY: usize = 4096;
/// The write of a route with fewer entries does not read the other routes.
const FEW_ENTRIES: usize = 16;
/// A port that is left out still has a listener, so a namespace may have no more than these.
const MAX_PORTS: usize = 20_000;
/// This many ports without routes take about a quarter of a proxy's default budget.
const MANY_PORTS: usize = 5000;
/// The write of a service with no more ports does not read other resources.
const FEW_PORTS: usize = 2;
/// A count that takes more is given up.
const LIMITS: Limits = Limits {
    bytes: usize::MAX,
    steps: 1 << 20,
};

fn ports_of(service: &Resource) -> usize {
    let spec = service.view::<MeshService>();
    spec.map_or_else(|| ports(service).len(), |spec| spec.ports.len())
}

/// Returns the most ports that a reference means in one service. A missing service has one.
fn ports_of_target(world: &World, route: &Resource, target: &TargetRef) -> usize {
    if !target.section_name.is_empty() {
        return 1;
    }
    // Resolving a reference would search all services for a name in a namespace.
    let is_by_name = target.labels.is_empty() && !target.name.contains('_');
    let most = match target.kind.resource() {
        Some(kind) if is_by_name => {
            let namespace = Some(target.namespace.as_str()).filter(|given| !given.is_empty());
            let name = match namespace.unwrap_or(route.namespace()) {
                "" => target.name.clone(),
                namespace => format!("{}.{namespace}", target.name),
            };
            world
                .find(kind, route.mesh(), &name)
                .map(|one| ports_of(one))
        }
        _ => resolve_target_ref(world, route, target)
            .iter()
            .filter(|found| found.section.is_empty())
            .map(|found| ports_of(&found.resource))
            .max(),
    };
    most.unwrap_or_default().max(1)
}

/// The size of one `to` item.
struct Product {
    entries_per_port: usize,
    ports: usize,
}

impl Product {
    fn of(world: &World, route: &Resource, item: &Item) -> Product {
        let of_rules = item.conf["rules"].items().iter().map(|rule| {
            let per_match = 1 + budget::weight(&rule["default"]) / WEIGHT_PER_ENTRY;
            rule["matches"].items().len() * per_match
        });
        Product {
            entries_per_port: of_rules.sum(),
            ports: ports_of_target(world, route, &item.target_ref),
        }
    }

    fn entries(&self) -> usize {
        self.entries_per_port * self.ports
    }
}

fn products(world: &World, route: &Resource) -> Vec<Product> {
    let spec = route.view::<PolicySpec>().filter(|_| !is_shadow(route));
    spec.into_iter()
        .flat_map(|spec| &spec.to)
        .filter(|item| item.target_ref.kind != TargetRefKind::Mesh)
        .map(|item| Product::of(world, route, item))
        .collect()
}

fn entries(world: &World, route: &Resource) -> usize {
    products(world, route).iter().map(Product::entries).sum()
}

/// Says why a route is too large, alone or together with the others of its writer.
fn excess(world: &World, route: &Resource) -> Option<String> {
    let own = products(world, route);
    // The trial of a policy has already covered one port.
    let is_oversized = |one: &&Product| one.ports > 1 && one.entries() > MAX_ENTRIES;
    if let Some(product) = own.iter().find(is_oversized) {
        return Some(format!(
            "{} route entries on each of a service's {} ports exceed the limit of {MAX_ENTRIES}. \
             Choose a port with sectionName, or remove rules",
            product.entries_per_port, product.ports
        ));
    }
    let own: usize = own.iter().map(Product::entries).sum();
    let writer = Writer::of_shared_policy(route).filter(|_| own >= FEW_ENTRIES)?;
    let others = world
        .list_in(Kind::MeshHTTPRoute, route.mesh())
        .inspect(|_| budget::steps(1))
        .filter(|other| other.key != route.key)
        .filter(|other| Writer::of_shared_policy(other).as_ref() == Some(&writer));
    let total = own + others.map(|other| entries(world, other)).sum::<usize>();
    (total > MAX_ENTRIES).then(|| {
        format!(
            "the routes of {writer} have {total} entries on the ports of its services, and the \
             limit is {MAX_ENTRIES}. Choose ports with sectionName, or remove rules"
        )
    })
}

fn bounded(count: impl FnOnce() -> Option<String>) -> Option<String> {
    budget::run(LIMITS, count).ok()?
}

fn gains_ports(before: &World, service: &Resource) -> bool {
    let stored = before.get(&service.key).map_or(0, |one| ports_of(one));
    ports_of(service) > stored.max(FEW_PORTS)
}

/// Says that a service takes the ports of its writer beyond a number.
fn ports_beyond(world: &World, service: &Resource, most: usize) -> Option<String> {
    let writer = Writer::of(service)?;
    let others = [Kind::MeshService, Kind::MeshMultiZoneService]
        .into_iter()
        .flat_map(|kind| world.list_in(kind, service.mesh()))
        .filter(|other| other.namespace() == service.namespace() && other.key != service.key)
        .filter(|other| Writer::of(other).as_ref() == Some(&writer));
    let total = ports_of(service) + others.map(|other| ports_of(other)).sum::<usize>();
    (total > most).then(|| format!("the services of {writer} have more than {most} ports"))
}

/// Whether a resource of this kind counts towards the limits of its writer.
pub fn is_counted(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::MeshHTTPRoute | Kind::MeshService | Kind::MeshMultiZoneService
    )
}

/// Rejects a write that grows beyond a limit. A service is never rejected for its routes, because
/// the calls to a ClusterIP without a MeshService pass through.
pub(crate) fn check(draft: &Draft<'_>, out: &mut Violations) {
    if !is_counted(draft.key.kind) {
        return;
    }
    let world = draft.cx.world;
    let new = Resource::new(draft.key.clone(), draft.encoded().clone())
        .with_labels(Labels::clone(&draft.labels));
    if new.kind() == Kind::MeshHTTPRoute {
        let grows = |old: &Resource| {
            entries(world, &new) > entries(world, old)
                || Writer::of_shared_policy(&new) != Writer::of_shared_policy(old)
        };
        let count = || excess(world, &new).filter(|_| draft.current.is_none_or(grows));
        if let Some(why) = bounded(count) {
            out.add("spec.to", why);
        }
    } else if gains_ports(world, &new)
        && let Some(why) = ports_beyond(world, &new, MAX_PORTS)
    {
        out.add("spec.ports", why);
    }
}

/// Warns of a route that is stored although it is too large, and of a service that makes it so.
/// `before` is the world without the write, and `world` has the rest of its batch.
pub(crate) fn warnings(before: &World, world: &World, resource: &Resource) -> Vec<Warning> {
    let writer = Writer::of(resource);
    let why = match resource.kind() {
        Kind::MeshHTTPRoute => bounded(|| excess(world, resource)),
        kind if is_counted(kind) && gains_ports(before, resource) => {
            let after = world.clone().with_resource(resource.clone());
            let mut routes = world
                .list_in(Kind::MeshHTTPRoute, resource.mesh())
                .filter(|route| writer.is_none() || Writer::of_shared_policy(route) == writer)
                .filter(|route| route.spec.text().contains(resource.display_name()))
                .filter(|route| entries(&after, route) > entries(before, route));
            bounded(|| {
                routes.find_map(|route| Some(format!("{}: {}", route.key, excess(&after, route)?)))
            })
            .or_else(|| ports_beyond(world, resource, MANY_PORTS))
        }
        _ => None,
    };
    let message = why.map(|why| format!("{why}. Proxies may leave out the largest services"));
    if writer.is_some() {
        WarningKind::OverShare.of(message)
    } else {
        let sources = [Kind::MeshHTTPRoute, Kind::MeshService];
        WarningKind::OverShare.about(resource.mesh(), &sources, message)
    }
}
