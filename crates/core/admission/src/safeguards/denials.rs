//! Finds a denied client that gets in, because its new certificate has other names.

use super::{
    Harm,
    issuers::{Certificate, CertificateChange, Certificates, MeshChange},
    permissions::{InboundAccess, Item, Permission},
};
use ikada_model::{
    Mode, TargetRefKind,
    labels::{DISPLAY_NAME, ORIGIN, SEMANTICS, ZONE},
    mesh::{V2, V3},
};
use ikada_policy::{
    InboundKey, PolicyIndex, Proxy, order,
    reachable::{ItemClients, SPIFFE, TAG},
    spec::{Role, role},
};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// Ends the SPIFFE ID of an unknown client. No policy can name it, because an ID has no spaces.
const UNKNOWN: &str = "any other";

/// The names in a certificate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Names {
    all: Vec<String>,
    is_of_identity: bool,
}

/// A client whose certificate has other names after the write.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RenamedClient {
    old: Names,
    new: Names,
    /// If it does not run, and is only known from a denial: its position in [`Search::moves`].
    absent_in: Option<usize>,
}

/// The positions of certificates, by the beginning of any of their names.
struct NameIndex<'n>(Vec<(&'n str, usize)>);

impl<'n> NameIndex<'n> {
    fn new(certificates: impl Iterator<Item = &'n Names>) -> Self {
        let mut entries = Vec::new();
        for (position, names) in certificates.enumerate() {
            entries.extend(names.all.iter().map(|name| (name.as_str(), position)));
        }
        entries.sort_unstable();
        NameIndex(entries)
    }

    /// At least the certificates of these clients.
    fn candidates(&self, clients: &ItemClients) -> &[(&'n str, usize)] {
        let prefix = clients.prefix();
        let rest = &self.0[self.0.partition_point(|(name, _)| *name < prefix)..];
        &rest[..rest.partition_point(|(name, _)| name.starts_with(prefix))]
    }
}

/// The certificates of all proxies on one side of the write.
struct Running<'n> {
    all: &'n [Names],
    index: NameIndex<'n>,
}

impl<'n> Running<'n> {
    fn new(all: &'n [Names]) -> Self {
        let index = NameIndex::new(all.iter());
        Running { all, index }
    }

    fn has(&self, clients: &ItemClients) -> bool {
        let mut candidates = self.index.candidates(clients).iter();
        candidates.any(|(_, position)| clients.includes(&self.all[*position].all))
    }
}

/// How the IDs of one issuer begin.
struct IdSpace {
    prefix: String,
    is_of_identity: bool,
}

impl IdSpace {
    fn of(certificate: &Certificate, mesh: &str) -> Option<IdSpace> {
        let prefix = match certificate {
            Certificate::OfMesh => format!("{SPIFFE}{mesh}/"),
            Certificate::OfIdentity(prefix) => prefix.clone(),
            Certificate::None | Certificate::Withheld => return None,
        };
        Some(IdSpace {
            prefix,
            is_of_identity: certificate.is_of_identity(),
        })
    }

    fn contains(&self, clients: &ItemClients) -> bool {
        let name = clients.prefix();
        name.starts_with(&self.prefix) || (!self.is_of_identity && name.starts_with(TAG))
    }

    /// Whether an item names clients of this space. One that is in both belongs to the narrower.
    fn claims(&self, clients: &ItemClients, other: &IdSpace) -> bool {
        self.contains(clients)
            && !(other.contains(clients) && other.prefix.len() > self.prefix.len())
    }

    /// A certificate with these names, of a client that nothing else singles out.
    fn certificate(&self, names: &[String]) -> Names {
        let mut all = names.to_vec();
        if !all.iter().any(|name| name.starts_with(SPIFFE)) {
            all.push(format!("{}{UNKNOWN}", self.prefix));
        }
        Names {
            all,
            is_of_identity: self.is_of_identity,
        }
    }
}

/// The proxies of a zone that start later get their IDs from another space.
struct IdMove<'w> {
    zone: &'w str,
    old: IdSpace,
    new: IdSpace,
}

impl<'w> IdMove<'w> {
    fn of(absent: &CertificateChange<&'w str>, mesh: &str) -> Option<Self> {
        let old = IdSpace::of(&absent.before, mesh)?;
        let new = IdSpace::of(&absent.after, mesh)?;
        (absent.before != absent.after).then_some(IdMove {
            zone: absent.holder,
            old,
            new,
        })
    }

    fn renames(&self, clients: &ItemClients) -> bool {
        let zone_tag = format!("{TAG}{ZONE}/");
        let mut zones = clients.texts().iter();
        let is_elsewhere = zones.any(|name| {
            let zone = name.strip_prefix(&zone_tag);
            zone.is_some_and(|zone| zone != self.zone)
        });
        !is_elsewhere && self.old.claims(clients, &self.new)
    }
}

struct Search<'s> {
    change: &'s MeshChange<'s>,
    clients: &'s [RenamedClient],
    by_old_name: NameIndex<'s>,
    by_new_name: NameIndex<'s>,
    moves: &'s [IdMove<'s>],
    running_before: Running<'s>,
    running_after: Running<'s>,
}

impl Search<'_> {
    /// The clients that an inbound may deny before and allow after the write. It reads the shorter
    /// of the two lists, so a few denials or a few allows cost little among many clients.
    fn candidates(&self, access: &InboundAccess<'_>) -> BTreeSet<usize> {
        let mut denied = Vec::new();
        let mut allowed = Vec::new();
        for item in &access.items {
            if item.denies {
                denied.push(self.by_old_name.candidates(&item.clients));
            } else {
                allowed.push(self.by_new_name.candidates(&item.clients));
            }
        }

        let shorter = std::cmp::min_by_key(denied, allowed, |lists| {
            lists.iter().map(|list| list.len()).sum::<usize>()
        });
        let entries = shorter.into_iter().flatten();
        entries.map(|(_, position)| *position).collect()
    }

    /// The new ID of a client that does not run is unknown. So any denial counts as its repetition
    /// that is written for the new IDs, and matches no proxy either. One for the mesh's CA may
    /// match some, because a service or a tag stands for several workloads and zones.
    fn has_spare_denial(&self, access: &InboundAccess<'_>, ids: &IdMove<'_>) -> bool {
        access.items.iter().any(|item| {
            item.denies
                && ids.new.claims(&item.clients, &ids.old)
                && !(ids.new.is_of_identity && self.running_after.has(&item.clients))
        })
    }

    /// Describes a client that escapes a stored denial at this inbound.
    fn find_escape(&self, access: &InboundAccess<'_>) -> Option<String> {
        let mut has_spare = HashMap::new();
        for position in self.candidates(access) {
            let RenamedClient {
                old,
                new,
                absent_in,
            } = &self.clients[position];
            let after = access.decide(&new.all, new.is_of_identity);
            let is_void = |denial: &&Item<'_>| {
                let covers =
                    |it: &&Item<'_>| it.condition.is_none() || it.condition == denial.condition;
                // A denial that matches some proxies is judged by them.
                let is_guess = absent_in.is_some() && self.running_before.has(&denial.clients);
                !is_guess
                    && self.change.before.world.get(&denial.policy.key).is_some()
                    && !after.denials.iter().any(covers)
            };
            let before = access.decide(&old.all, old.is_of_identity);
            let void = before.denials.into_iter().find(is_void);
            let Some(denial) = void.filter(|_| after.is_allowed) else {
                continue;
            };

            if let Some(at) = *absent_in
                && *has_spare
                    .entry(at)
                    .or_insert_with(|| self.has_spare_denial(access, &self.moves[at]))
            {
                continue;
            }
            let id = |names: &Names| names.all.iter().max().cloned().unwrap_or_default();
            return Some(format!(
                "MeshTrafficPermission {:?} denies {}, which would be allowed as {}",
                denial.policy.name(),
                id(old).replace(UNKNOWN, "…"),
                id(new).replace(UNKNOWN, "…"),
            ));
        }
        None
    }
}

/// Whether a permission selects every proxy of its mesh.
fn is_mesh_wide(permission: &Permission<'_>, mode: Mode) -> bool {
    let target = &permission.spec.target_ref;
    let is_of_one_zone = mode == Mode::Global && permission.policy.label(ORIGIN) == Some("zone");
    target.kind == TargetRefKind::Mesh
        && target.proxy_types.as_ref().is_none_or(Vec::is_empty)
        && role(permission.policy) == Role::System
        && !is_of_one_zone
}

fn weakest_first<'p>(permissions: Vec<&'p Permission<'p>>) -> Vec<&'p Permission<'p>> {
    order::stable_sort(permissions, |a, b| {
        order::policies(
            (&**a.policy, &a.spec.target_ref),
            (&**b.policy, &b.spec.target_ref),
        )
    })
}

/// Asks one inbound of each class that has the same permissions. A denial that selects no proxy is
/// asked about together with the permissions that its servers will surely get.
fn search_inbounds<'p>(
    search: &Search<'_>,
    certificates: &Certificates<'_>,
    permissions: &'p [Permission<'p>],
    mesh_wide: &[&'p Permission<'p>],
) -> Option<String> {
    let world = search.change.after.world;
    let index = PolicyIndex::new(permissions.iter().map(|it| it.policy));
    let by_name: HashMap<&str, &Permission<'_>> = permissions
        .iter()
        .map(|it| (it.policy.name(), it))
        .collect();
    let mut classes = HashSet::new();
    let mut selecting = HashSet::new();

    for server in &certificates.proxies {
        let Some(proxy) = Proxy::new(world, server.holder) else {
            continue;
        };
        let mut by_inbound: BTreeMap<InboundKey, Vec<usize>> = BTreeMap::new();
        for (class, selection) in index.selections(world, &proxy) {
            for inbound in selection.inbounds {
                by_inbound.entry(inbound).or_default().push(class);
            }
        }

        let has_identity = server.after.is_of_identity();
        for (inbound, class) in by_inbound {
            if !classes.insert((class, has_identity)) {
                continue;
            }
            let selects = |it: &&Permission<'_>| {
                let selection = proxy.select(world, it.policy, it.spec);
                selection.is_ok_and(|it| it.inbounds.contains(&inbound))
            };
            let candidates = index.candidates(&proxy).into_iter();
            let own = candidates.filter_map(|policy| by_name.get(policy.name()).copied());
            let own = weakest_first(own.filter(selects).collect());
            selecting.extend(own.iter().map(|it| it.policy.name()));
            if let Some(escape) = search.find_escape(&InboundAccess::new(&own, has_identity)) {
                return Some(escape);
            }
        }
    }

    let mut by_target: BTreeMap<(String, &str), Vec<&Permission<'_>>> = BTreeMap::new();
    for permission in permissions {
        let target = serde_json::to_string(&permission.spec.target_ref).unwrap_or_default();
        let place = (target, permission.policy.namespace());
        by_target.entry(place).or_default().push(permission);
    }
    let is_idle = |it: &&Permission<'_>| it.denies() && !selecting.contains(it.policy.name());
    let has_identity = certificates
        .absent
        .iter()
        .all(|it| it.after.is_of_identity());
    let mut idle = by_target.into_values().filter(|it| it.iter().any(is_idle));
    idle.find_map(|mut all| {
        all.extend(mesh_wide);
        search.find_escape(&InboundAccess::new(&weakest_first(all), has_identity))
    })
}

/// The clients that denials name and that do not run now, such as a nightly job.
fn absent_clients(
    permissions: &[Permission<'_>],
    moves: &[IdMove<'_>],
    running: &Running<'_>,
) -> Vec<RenamedClient> {
    let items = permissions.iter().flat_map(|it| &it.items);
    let mut all = Vec::new();
    for denial in items.filter(|it| it.denies && !running.has(&it.clients)) {
        let renaming = moves.iter().enumerate();
        for (position, ids) in renaming.filter(|(_, ids)| ids.renames(&denial.clients)) {
            all.push(RenamedClient {
                old: ids.old.certificate(denial.clients.texts()),
                new: ids.new.certificate(&[]),
                absent_in: Some(position),
            });
        }
    }
    all
}

pub(super) fn find_harm(change: &MeshChange<'_>, certificates: &Certificates<'_>) -> Option<Harm> {
    let mode = change.settings.mode;
    let permissions = Permission::all(change.after.world, change.name());
    if !permissions.iter().any(Permission::denies) {
        return None;
    }

    let mut before = Vec::new();
    let mut after = Vec::new();
    let mut clients = BTreeSet::new();
    for proxy in &certificates.proxies {
        let [old, new] = [&proxy.before, &proxy.after].map(|certificate| Names {
            all: certificate.names(proxy.holder),
            is_of_identity: certificate.is_of_identity(),
        });
        if old != new && !old.all.is_empty() && !new.all.is_empty() {
            clients.insert(RenamedClient {
                old: old.clone(),
                new: new.clone(),
                absent_in: None,
            });
        }
        before.push(old);
        after.push(new);
    }

    // A zone of a global cannot tell a client that does not run from one of another zone.
    let mut moves = Vec::new();
    if !mode.is_federated() {
        let absent = certificates.absent.iter();
        moves.extend(absent.filter_map(|it| IdMove::of(it, change.name())));
    }
    let running_before = Running::new(&before);
    clients.extend(absent_clients(&permissions, &moves, &running_before));

    // Whom the whole mesh denies need not be asked about at each inbound.
    let mesh_wide = Vec::from_iter(permissions.iter().filter(|it| is_mesh_wide(it, mode)));
    let everywhere = InboundAccess::new(&mesh_wide, true);
    clients.retain(|client| {
        let verdict = everywhere.decide(&client.new.all, true);
        verdict.denials.iter().all(|it| it.condition.is_some())
    });
    if clients.is_empty() {
        return None;
    }

    let clients = Vec::from_iter(clients);
    let search = Search {
        change,
        clients: &clients,
        by_old_name: NameIndex::new(clients.iter().map(|client| &client.old)),
        by_new_name: NameIndex::new(clients.iter().map(|client| &client.new)),
        moves: &moves,
        running_before,
        running_after: Running::new(&after),
    };
    let escape = search_inbounds(&search, certificates, &permissions, &mesh_wide)?;

    let reason = "a denied client would be allowed, because its new certificate no longer matches \
                  the denial. First repeat the denial in `rules` with the client's new SPIFFE ID, \
                  or remove it";
    Some(Harm::new(&certificates.cause, "spec", reason).with_example(Some(escape)))
}

/// Only a mesh with the meanings of Kuma 3.0 gives each new Dataplane a display name. Unlike
/// the table's rule for this label, this one depends on the permissions after the whole write.
pub(super) fn of_lost_display_names(change: &MeshChange<'_>) -> Option<Harm> {
    let mesh = change.after.resource;
    if !change.before.mesh.is_v3() || mesh.label(SEMANTICS).is_some() {
        return None;
    }

    let permissions = Permission::all(change.after.world, change.name());
    let denial = permissions
        .iter()
        .find(|it| it.denies() && it.spec.target_ref.labels.contains_key(DISPLAY_NAME))?;
    let reason = format!(
        "without it, a denial that selects by display name would miss the proxies that register \
         from now on: keep {V3}, or confirm with {V2}"
    );
    let example = format!("MeshTrafficPermission {:?} does so", denial.policy.name());
    let field = format!("labels[{SEMANTICS:?}]");
    Some(Harm::new(&mesh.key, &field, reason).with_example(Some(example)))
}
