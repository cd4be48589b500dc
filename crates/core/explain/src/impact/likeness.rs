//! Divides the proxies of a zone into groups, so that one can stand for the others.
//!
//! A label or a tag tells two proxies apart only if generation interprets it, or if some resource
//! mentions it. The fewer resources matter for a question, the larger the groups are.

use super::{
    INBOUND_KINDS,
    groups::{Group, reports_redirection, split},
    is_patch, is_policy,
};
use crate::zone::Zone;
use ikada_envoy::partial::fingerprint;
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, MeshService, Resource, Tags, TargetRefKind,
    dataplane::addresses::AddressRecord,
    labels::{self, ADDRESS_PREFIX, TAG_SERVICE},
    mesh_service::SelectorRule,
};
use ikada_policy::{PolicySpec, index::candidate_proxies};
use ikada_world::Change;
use serde_json::Value;
use std::{
    cell::OnceCell,
    collections::{HashMap, HashSet},
    hash::{BuildHasher, Hash, Hasher, RandomState},
    mem::discriminant,
    net::IpAddr,
    sync::{Arc, LazyLock},
};

/// The key is random, so that nobody can choose a Dataplane that hides behind another.
static HASH_KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Equal proxies differ in these labels.
const INSTANCE_NAMES: &[&str] = &[labels::DISPLAY_NAME, labels::KUBERNETES_UID];
/// An outbound at most repeats these, in logs, traces and headers.
const CLIENT_NAMES: &[&str] = &[
    labels::DISPLAY_NAME,
    labels::KUBERNETES_UID,
    labels::SERVICE_ACCOUNT,
    labels::SERVICE_NAME,
    labels::SERVICE_PORT,
    labels::TAG_INSTANCE,
    labels::WORKLOAD,
    TAG_SERVICE,
];

/// Whether the name of a label or a tag is one of Kuma's or Ikada's own.
fn is_interpreted(key: &str) -> bool {
    key.split_once('/')
        .is_some_and(|(domain, _)| domain.ends_with("kuma.io") || domain.ends_with("ikada.io"))
}

/// What some resources can tell proxies apart by.
#[derive(Default)]
struct MentionedTerms<'r> {
    /// The values that selectors have for each label or tag.
    values: HashMap<&'r str, HashSet<&'r str>>,
    /// Names and addresses of proxies, and the labels and tags of which any value may matter.
    words: HashSet<&'r str>,
}

impl<'r> MentionedTerms<'r> {
    fn add_selector(&mut self, selector: &'r Tags) {
        for (key, value) in selector {
            self.values.entry(key).or_default().insert(value);
        }
    }

    fn add_text(&mut self, text: &'r str) {
        let is_separator = |c: char| !c.is_alphanumeric() && !"._-".contains(c);
        self.words.extend(text.split(['"', '\\', '`']));
        self.words.extend(text.split(is_separator));
        self.words.remove("");
    }

    fn add_texts(&mut self, conf: &'r Value) {
        match conf {
            Value::String(text) => self.add_text(text),
            Value::Object(fields) => fields.values().for_each(|field| self.add_texts(field)),
            _ => conf.items().iter().for_each(|item| self.add_texts(item)),
        }
    }

    fn add_policy(&mut self, policy: &'r Resource) {
        let kind = policy.kind();
        let Some(spec) = policy.view::<PolicySpec>() else {
            return self.add_text(policy.spec.text());
        };

        let target = &spec.target_ref;
        self.add_selector(&target.labels);
        self.add_selector(&target.tags);
        match target.kind {
            _ if target.name.is_empty() => {}
            TargetRefKind::Dataplane => drop(self.words.insert(&target.name)),
            _ => drop(
                self.values
                    .entry(TAG_SERVICE)
                    .or_default()
                    .insert(&target.name),
            ),
        }

        // An affinity names labels, and a patch names listeners by their addresses.
        if matches!(kind, Kind::MeshLoadBalancingStrategy | Kind::MeshProxyPatch) {
            let confs = spec.to.iter().map(|item| &item.conf).chain(&spec.default);
            confs.for_each(|conf| self.add_texts(conf));
        }
    }

    /// The terms of some policies, and all others on which outbounds depend.
    fn of_zones(zones: &'r [Zone; 2], is_wanted: impl Fn(Kind) -> bool) -> Self {
        let mut terms = MentionedTerms::default();
        for kind in Kind::all().filter(|kind| is_policy(*kind) && is_wanted(*kind)) {
            in_either_world(zones, kind).for_each(|policy| terms.add_policy(policy));
        }

        for identity in in_either_world(zones, Kind::MeshIdentity) {
            terms.add_text(identity.spec.text());
            terms.add_text(identity.status.text());
        }

        let mut services = in_either_world(zones, Kind::MeshService);
        if services.any(|it| it.label(labels::TRAFFIC_DISTRIBUTION).is_some()) {
            terms
                .words
                .extend([labels::NODE_HOSTNAME, labels::NODE_ZONE]);
        }
        terms
    }

    /// The terms of all policies and services.
    fn of_everything(zones: &'r [Zone; 2]) -> Self {
        let mut terms = MentionedTerms::of_zones(zones, |_| true);
        for service in in_either_world(zones, Kind::MeshService) {
            match service.view::<MeshService>().map(|it| it.selector.rule()) {
                Some(SelectorRule::Tags(tags)) => terms.add_selector(tags),
                Some(SelectorRule::Labels(wanted)) => terms.add_selector(&wanted.match_labels),
                _ => {}
            }
        }
        terms
    }

    /// Of `own_names`, only the values that are mentioned count.
    fn hash_tags(&self, tags: &Tags, own_names: &[&str], hasher: &mut impl Hasher) {
        for (key, value) in tags {
            let key = key.as_str();
            let is_interpreted = is_interpreted(key) && !key.starts_with(ADDRESS_PREFIX);

            if (is_interpreted && !own_names.contains(&key)) || self.words.contains(key) {
                (key, Some(value)).hash(hasher);
            } else if let Some(values) = self.values.get(key) {
                (key, values.get(value.as_str())).hash(hasher);
            } else if is_interpreted {
                (key, None::<&str>).hash(hasher);
            }
        }
        hasher.write_u8(0);
    }

    /// Hashes what is known of a proxy's addresses. It is `None` if the proxy is singled out.
    fn hash_addresses(&self, proxy: &Resource, hasher: &mut impl Hasher) -> Option<IpAddr> {
        let address = &proxy.view::<Dataplane>()?.networking.address;
        let ip: IpAddr = address.parse().ok()?;
        let names = [proxy.name(), proxy.display_name(), address];
        if names.iter().any(|name| self.words.contains(name)) {
            return None;
        }

        (proxy.mesh(), ip.is_ipv4()).hash(hasher);
        for (recorded, is_proven) in AddressRecord::read(&proxy.labels).entries() {
            if self.words.contains(recorded.to_string().as_str()) {
                return None;
            }
            (recorded == ip, is_proven).hash(hasher);
        }
        Some(ip)
    }
}

/// The resources of a kind before and after the change. An unchanged one may come twice.
fn in_either_world(zones: &[Zone; 2], kind: Kind) -> impl Iterator<Item = &Arc<Resource>> {
    let [old, new] = zones.each_ref().map(|zone| zone.world.stamp(kind, ""));
    let differing = if old == new { &zones[1..] } else { &zones[..] };
    differing.iter().flat_map(move |zone| zone.world.list(kind))
}

/// It is `None` for a builtin gateway, and for any proxy that serves a zone.
fn sidecar_of(proxy: &Resource) -> Option<&Dataplane> {
    let dataplane = proxy.view::<Dataplane>();
    dataplane.filter(|it| !it.is_builtin_gateway() && it.networking.listeners.is_empty())
}

/// The proxies of one zone, for one change.
pub(super) struct ProxyLikeness<'a> {
    zones: &'a [Zone; 2],
    shows_content: &'a dyn Fn(&Key) -> bool,
    /// Whether the change may write a Dataplane.
    changes_proxies: bool,
    pub(super) has_patches: bool,
    all_terms: OnceCell<MentionedTerms<'a>>,
}

impl<'a> ProxyLikeness<'a> {
    pub(super) fn new(
        zones: &'a [Zone; 2],
        shows_content: &'a dyn Fn(&Key) -> bool,
        changes_proxies: bool,
    ) -> Self {
        let mut patches = Kind::all().filter(|kind| is_patch(*kind));
        ProxyLikeness {
            zones,
            shows_content,
            changes_proxies,
            has_patches: patches.any(|kind| in_either_world(zones, kind).next().is_some()),
            all_terms: OnceCell::new(),
        }
    }

    /// The groups of proxies whose configurations differ only in their own names and addresses.
    pub(super) fn equal(&self, proxies: Group<'a>) -> Vec<Group<'a>> {
        if proxies.len() == 1 {
            return vec![proxies];
        }
        split(proxies, |proxy| self.as_whole(proxy).ok_or(&proxy.key))
    }

    /// Whether [`Self::equal`] makes more groups than this of the proxies.
    pub(super) fn has_more_groups(&self, proxies: &[Group<'a>], limit: usize) -> bool {
        let mut groups = HashSet::new();
        proxies.iter().flatten().any(|proxy| {
            groups.insert(self.as_whole(proxy).ok_or(&proxy.key));
            groups.len() > limit
        })
    }

    /// The groups of proxies that the planner treats alike for these changes of policies.
    pub(super) fn for_planner(&self, proxies: Group<'a>, changes: &[Change]) -> Vec<Group<'a>> {
        let mut terms = MentionedTerms::default();
        let mut has_routes = false;
        for policy in changes
            .iter()
            .flat_map(|it| it.before.iter().chain(&it.after))
        {
            terms.add_policy(policy);
            has_routes |= policy.kind() == Kind::MeshHTTPRoute
                || policy.spec.text().contains("MeshHTTPRoute");
        }
        // A policy on a route selects what the route selects.
        if has_routes {
            let routes = in_either_world(self.zones, Kind::MeshHTTPRoute);
            routes.for_each(|route| terms.add_policy(route));
        }

        let selectable = self
            .selectable_proxies(changes, proxies.len())
            .filter(|_| !has_routes);
        split(proxies, |proxy| {
            let networking = &sidecar_of(proxy).ok_or(&proxy.key)?.networking;
            let is_redirected = networking.transparent_proxying.is_some()
                || reports_redirection(&self.zones[0].world, proxy);

            // What reaches a sidecar without selecting it depends on none of its labels.
            let client = match &selectable {
                Some(all) if !all.contains(&Arc::as_ptr(proxy)) => None,
                _ => Some(self.as_client(&terms, proxy).ok_or(&proxy.key)?),
            };
            Ok::<_, &Key>((proxy.mesh(), client, is_redirected))
        })
    }

    /// At least the Dataplanes that the changed policies select. It is `None` for a legacy policy,
    /// and if the search reaches the limit.
    fn selectable_proxies(
        &self,
        changes: &[Change],
        limit: usize,
    ) -> Option<HashSet<*const Resource>> {
        let mut found = Vec::new();
        for change in changes {
            for policy in change.before.iter().chain(&change.after) {
                let candidates = candidate_proxies(&self.zones[1].world, policy);
                found.extend(candidates.take(limit).map(Arc::as_ptr));
                if found.len() >= limit || !policy.kind().is_target_ref_policy() {
                    return None;
                }
            }
        }
        Some(HashSet::from_iter(found))
    }

    /// The groups of proxies that have the same client class for some kinds, if they have one. That
    /// does not hold for a proxy at the address of an outbound, or in a mesh with an
    /// ExternalService.
    pub(super) fn clients(
        &self,
        proxies: Group<'a>,
        has_kind: impl Fn(Kind) -> bool,
    ) -> Vec<Group<'a>> {
        let is_wanted = |kind| has_kind(kind) && !INBOUND_KINDS.contains(&kind);
        let terms = MentionedTerms::of_zones(self.zones, is_wanted);
        split(proxies, |proxy| {
            self.as_connected_client(&terms, proxy).ok_or(&proxy.key)
        })
    }

    /// Each of these hashes is `None` for a proxy that no other can stand for.
    fn as_whole(&self, proxy: &Resource) -> Option<u64> {
        let [before, after] = self.zones;
        if self.changes_proxies {
            let stored = before.world.get(&proxy.key);
            stored.filter(|it| it.spec == proxy.spec && it.labels == proxy.labels)?;
        }

        let terms = self
            .all_terms
            .get_or_init(|| MentionedTerms::of_everything(self.zones));
        let hasher = &mut self.hasher_for(terms, proxy, INSTANCE_NAMES)?;

        let address = &proxy.view::<Dataplane>()?.networking.address;
        let pieces = proxy.spec.text().split('"');
        pieces.for_each(|piece| (piece != address).then_some(piece).hash(hasher));
        (before.identities(proxy), after.identities(proxy)).hash(hasher);
        self.connection(proxy).hash(hasher);
        Some(hasher.finish())
    }

    fn as_client(&self, terms: &MentionedTerms<'_>, proxy: &Resource) -> Option<u64> {
        let networking = &sidecar_of(proxy)?.networking;

        let hasher = &mut self.hasher_for(terms, proxy, CLIENT_NAMES)?;
        (&networking.outbound, &networking.transparent_proxying).hash(hasher);
        (networking.inbound.len(), networking.gateway.is_some()).hash(hasher);
        for inbound in &networking.inbound {
            (inbound.port, inbound.service_port, &inbound.name).hash(hasher);
            (&inbound.protocol, discriminant(&inbound.state)).hash(hasher);
            for address in [&inbound.address, &inbound.service_address] {
                (*address != networking.address)
                    .then_some(address)
                    .hash(hasher);
            }
            terms.hash_tags(&inbound.tags, CLIENT_NAMES, hasher);
        }
        if let Some(gateway) = &networking.gateway {
            terms.hash_tags(&gateway.tags, CLIENT_NAMES, hasher);
        }
        Some(hasher.finish())
    }

    fn as_connected_client(&self, terms: &MentionedTerms<'_>, proxy: &Resource) -> Option<u64> {
        let client = self.as_client(terms, proxy)?;
        Some(fingerprint((client, self.connection(proxy))))
    }

    /// A hasher that has the addresses and the labels of a proxy.
    fn hasher_for(
        &self,
        terms: &MentionedTerms<'_>,
        proxy: &Resource,
        own_names: &[&str],
    ) -> Option<impl Hasher + use<>> {
        let mut hasher = HASH_KEY.build_hasher();
        let ip = terms.hash_addresses(proxy, &mut hasher)?;
        terms.hash_tags(&proxy.labels, own_names, &mut hasher);

        // The words of a patch have no IPv6 address.
        (ip.is_ipv4() || !self.has_patches).then_some(hasher)
    }

    fn connection(&self, proxy: &Resource) -> (u64, bool) {
        let reported = self.zones[1].metadata_without_names(proxy);
        (reported, (self.shows_content)(&proxy.key))
    }
}
