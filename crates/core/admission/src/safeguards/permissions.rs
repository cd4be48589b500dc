//! MeshTrafficPermissions as items about the names in a client's certificate, and what the items of
//! one inbound decide.

use ikada_model::{
    JsonExt, Kind, MatchType, Resource, kinds::mesh_traffic_permission::RequestMatch,
};
use ikada_policy::{
    PolicySpec,
    permission::denies,
    plain_text::is_address_item,
    reachable::{ItemClients, SPIFFE},
    spec::{is_shadow, tags_of},
};
use ikada_world::World;
use serde::Deserialize;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// An item of `from`, or of a list in `rules`.
pub(super) struct Item<'w> {
    pub(super) policy: &'w Resource,
    pub(super) clients: ItemClients,
    /// Its conditions on the server name and the request, if it has any.
    pub(super) condition: Option<RequestMatch>,
    pub(super) denies: bool,
    pub(super) is_from: bool,
}

/// A MeshTrafficPermission that proxies get.
pub(super) struct Permission<'w> {
    pub(super) policy: &'w Arc<Resource>,
    pub(super) spec: &'w PolicySpec,
    pub(super) items: Vec<Item<'w>>,
    /// It denies plain text from some address, which has an effect only with mTLS.
    denies_addresses: bool,
}

impl<'w> Permission<'w> {
    /// Those of a mesh, in the order of their names.
    pub(super) fn all(world: &'w World, mesh: &str) -> Vec<Self> {
        let policies = world.list_in(Kind::MeshTrafficPermission, mesh);
        policies.filter_map(Permission::new).collect()
    }

    pub(super) fn new(policy: &'w Arc<Resource>) -> Option<Self> {
        let spec = policy.view::<PolicySpec>().filter(|_| !is_shadow(policy))?;
        let mut items = Vec::new();
        for item in &spec.from {
            items.extend(tags_of(&item.target_ref).map(|tags| Item {
                policy,
                clients: ItemClients::with_tags(policy.mesh(), &tags),
                condition: None,
                denies: denies(&item.conf),
                is_from: true,
            }));
        }

        let mut denies_addresses = false;
        for conf in spec.rules.iter().map(|rule| rule.default.tree()) {
            denies_addresses |= conf["deny"].items().iter().any(is_address_item);
            for list in ["deny", "allow", "allowWithShadowDeny"] {
                for item in conf[list].items().iter().filter(|it| !is_address_item(it)) {
                    let item = RequestMatch::deserialize(item).unwrap_or_default();
                    items.extend(Item::of_rule(policy, item, list == "deny"));
                }
            }
        }
        Some(Permission {
            policy,
            spec,
            items,
            denies_addresses,
        })
    }

    pub(super) fn denies(&self) -> bool {
        self.denies_addresses || self.items.iter().any(|item| item.denies)
    }

    /// Whether it allows every call of a whole mesh or trust domain, and denies none.
    pub(super) fn allows_everyone(&self) -> bool {
        let is_wide = |item: &Item<'_>| match &item.clients {
            ItemClients::Named(names) => names.is_empty(),
            ItemClients::Prefix(prefix) => !prefix.trim_start_matches(SPIFFE).contains('/'),
        };
        let mut unconditional = self.items.iter().filter(|it| it.condition.is_none());
        !self.denies() && unconditional.any(is_wide)
    }
}

impl<'w> Item<'w> {
    /// An item that names no client denies everyone, or allows nobody.
    fn of_rule(policy: &'w Resource, mut item: RequestMatch, denies: bool) -> Option<Self> {
        let clients = match item.client.spiffe_id.take() {
            Some(id) if id.kind == MatchType::Prefix => ItemClients::Prefix(id.value),
            Some(id) => ItemClients::Named(vec![id.value]),
            None if denies || item.client.sni.is_some() => ItemClients::Named(Vec::new()),
            None => return None,
        };
        Some(Item {
            policy,
            clients,
            condition: Some(item).filter(|it| *it != RequestMatch::default()),
            denies,
            is_from: false,
        })
    }
}

/// The permissions of one inbound.
pub(super) struct InboundAccess<'p> {
    /// The weakest comes first.
    pub(super) items: Vec<&'p Item<'p>>,
    /// Only `rules` allow, and `from` denies only certificates of the mesh's CA.
    by_rules: bool,
    /// The positions of the items, by [`ItemClients::prefix`].
    by_prefix: HashMap<&'p str, Vec<usize>>,
    prefix_lengths: BTreeSet<usize>,
}

/// What an inbound does with one client.
pub(super) struct Verdict<'p> {
    /// The items that deny all or some of its calls.
    pub(super) denials: Vec<&'p Item<'p>>,
    /// Whether some calls are allowed, unless one of those denies them.
    pub(super) is_allowed: bool,
}

impl<'p> InboundAccess<'p> {
    /// `permissions` begin with the weakest.
    pub(super) fn new(permissions: &[&'p Permission<'p>], has_identity: bool) -> Self {
        let items: Vec<&Item<'_>> = permissions.iter().flat_map(|it| &it.items).collect();
        let mut by_prefix: HashMap<&str, Vec<usize>> = HashMap::new();
        for (position, item) in items.iter().enumerate() {
            by_prefix
                .entry(item.clients.prefix())
                .or_default()
                .push(position);
        }

        InboundAccess {
            items,
            by_rules: has_identity || permissions.iter().any(|it| !it.spec.rules.is_empty()),
            prefix_lengths: by_prefix.keys().map(|prefix| prefix.len()).collect(),
            by_prefix,
        }
    }

    /// In `rules` any denial wins. Of `from`, the last item about the client counts.
    pub(super) fn decide(&self, names: &[String], is_of_identity: bool) -> Verdict<'p> {
        let mut positions = BTreeSet::<usize>::new();
        for name in names {
            let prefixes = self.prefix_lengths.iter().filter_map(|it| name.get(..*it));
            positions.extend(prefixes.filter_map(|it| self.by_prefix.get(it)).flatten());
        }
        let (from, rules): (Vec<&Item<'_>>, Vec<_>) = positions
            .into_iter()
            .map(|position| self.items[position])
            .filter(|item| item.clients.includes(names))
            .partition(|item| item.is_from);

        let last = from.last().filter(|_| !(self.by_rules && is_of_identity));
        let is_allowed = if self.by_rules {
            rules.iter().any(|item| !item.denies)
        } else {
            last.is_some_and(|item| !item.denies)
        };
        let denials = rules.iter().chain(last).filter(|item| item.denies);
        Verdict {
            denials: denials.copied().collect(),
            is_allowed,
        }
    }
}
