//! Tells which Dataplanes are alike for the protective resources.

use super::{generation::has_mesh_certificate, survey::Survey};
use ikada_envoy::MISSING_EXTENSIONS_KEY;
use ikada_model::{
    Dataplane, Kind, Resource, Tags,
    dataplane::JoinState,
    forwarding::MESH_SCOPE_FEATURE,
    kinds::{mesh_global_rate_limit, mesh_opa},
    labels::{DISPLAY_NAME, TAG_INSTANCE},
};
use ikada_policy::{PolicySpec, Proxy, legacy};
use ikada_world::{ResourceTrait, SelectorTerm};
use memchr::memmem::Finder;
use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeSet, HashMap, HashSet},
    hash::{BuildHasher, Hash, Hasher, RandomState},
    rc::Rc,
    sync::{Arc, LazyLock},
};

pub(super) const SPIRE_FEATURE: &str = "feature-spire";

/// The parts of an insight that can change a protection. Parsing each insight would take too long.
static REPORTS: LazyLock<[Finder<'static>; 9]> = LazyLock::new(|| {
    [
        "\"features\"",
        mesh_opa::FEATURE,
        mesh_global_rate_limit::FEATURE,
        SPIRE_FEATURE,
        MESH_SCOPE_FEATURE,
        "feature-transparent-proxy-in-dataplane-metadata",
        "feature-bind-outbounds",
        "feature-unified-resource-naming",
        MISSING_EXTENSIONS_KEY,
    ]
    .map(Finder::new)
});

/// The key is random, so that nobody can choose a Dataplane that hides behind another.
pub(super) static HASH_KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The kinds whose specs can name a label, a proxy or an address outside of a `targetRef`.
const FREE_FORM_KINDS: [Kind; 7] = [
    Kind::MeshIdentity,
    Kind::MeshGateway,
    Kind::MeshProxyPatch,
    Kind::ProxyTemplate,
    Kind::MeshOPA,
    Kind::OPAPolicy,
    Kind::RateLimit,
];

/// The words in the specs of some resources. These cannot tell two proxies apart by a label, a name
/// or an address that they do not mention.
#[derive(Clone)]
struct SpecWords(Arc<HashSet<Box<str>>>);

impl SpecWords {
    fn of<'w>(resources: impl Iterator<Item = &'w Arc<Resource>>) -> Self {
        let mut words = HashSet::new();
        for text in resources.map(|resource| resource.spec.text()) {
            words.extend(text.split(['"', '\\', '`', '[', ']']));
            words.extend(text.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c)));
        }
        SpecWords(Arc::new(words.into_iter().map(Box::from).collect()))
    }
}

/// The names of the tags by which permissions tell clients apart.
#[derive(Clone)]
struct ClientTagNames(Arc<BTreeSet<String>>);

/// The names of the labels and tags in the selectors of some policies.
type SelectorNames<'w> = Rc<BTreeSet<&'w str>>;

/// What a survey has looked up to tell classes apart.
#[derive(Default)]
pub(super) struct ClassInputs<'w> {
    words: OnceCell<SpecWords>,
    client_tags: OnceCell<ClientTagNames>,
    by_term: RefCell<HashMap<SelectorTerm, Option<SelectorNames<'w>>>>,
}

impl<'w> Survey<'w> {
    /// A hash that proxies share which are alike as servers. It reads only the policies that may
    /// select this one.
    pub(super) fn class(&self, proxy: &Resource) -> u64 {
        let (terms, names): (Vec<_>, Vec<_>) = Proxy::new(self.world, proxy)
            .iter()
            .flat_map(Proxy::terms)
            .filter_map(|term| Some((term, self.selector_names(term)?)))
            .unzip();
        let is_limiter_client = self.indexed_kinds.contains(&Kind::MeshGlobalRateLimit);

        let shape = self.shape(proxy, &|name| {
            names.iter().any(|it| it.contains(name))
                || (is_limiter_client && self.client_tags().contains(name))
        });
        HASH_KEY.hash_one((terms, shape))
    }

    /// A hash that proxies share which no permission tells apart as clients.
    pub(super) fn client_class(&self, proxy: &Resource) -> u64 {
        self.shape(proxy, &|name| self.client_tags().contains(name))
    }

    /// It is `None` if nothing that protects or patches selects by this term.
    fn selector_names(&self, term: SelectorTerm) -> Option<SelectorNames<'w>> {
        let world = self.world;
        if world.stamp_of_policies(self.name(), term) == 0 {
            return None;
        }

        let mut by_term = self.class_inputs.by_term.borrow_mut();
        let names = by_term.entry(term).or_insert_with(|| {
            let kinds = self.indexed_kinds.iter();
            let mut policies = kinds
                .flat_map(|kind| world.selecting(*kind, self.name(), term))
                .peekable();
            policies.peek()?;

            let selectors = policies.flat_map(|policy| {
                let target = policy.view::<PolicySpec>().map(|spec| &spec.target_ref);
                let of_target = target.into_iter().flat_map(|it| [&it.labels, &it.tags]);
                of_target.chain(legacy::destinations(policy))
            });
            Some(Rc::new(
                selectors.flat_map(Tags::keys).map(String::as_str).collect(),
            ))
        });
        names.clone()
    }

    fn words(&self) -> &HashSet<Box<str>> {
        let words = self.class_inputs.words.get_or_init(|| {
            let resources = FREE_FORM_KINDS.into_iter().flat_map(|kind| self.all(kind));
            if self.rewrites_targets() {
                return SpecWords::of(resources.chain(self.protective()));
            }
            self.world
                .derived(&self.resource.key, || SpecWords::of(resources))
        });
        &words.0
    }

    fn client_tags(&self) -> &BTreeSet<String> {
        let names = self.class_inputs.client_tags.get_or_init(|| {
            self.world.derived(&self.resource.key, || {
                let kind = Kind::MeshTrafficPermission;
                let has_from =
                    self.world
                        .has_any_with(kind, self.name(), ResourceTrait::PermitsByFrom);
                let newer = has_from
                    .then(|| self.all(kind))
                    .into_iter()
                    .flatten()
                    .filter_map(|policy| policy.view::<PolicySpec>())
                    .flat_map(|spec| &spec.from)
                    .map(|item| &item.target_ref.tags);
                let older = self
                    .all(Kind::TrafficPermission)
                    .flat_map(|policy| legacy::sources(policy));
                let names: HashSet<&String> = newer.chain(older).flat_map(Tags::keys).collect();
                ClientTagNames(Arc::new(names.into_iter().cloned().collect()))
            })
        });
        &names.0
    }

    fn add_tags(&self, tags: &Tags, is_compared: &dyn Fn(&str) -> bool, hasher: &mut impl Hasher) {
        for (key, value) in tags {
            let is_interpreted =
                key.contains("kuma.io/") && ![DISPLAY_NAME, TAG_INSTANCE].contains(&key.as_str());
            if is_interpreted || is_compared(key) || self.words().contains(key.as_str()) {
                (key, value).hash(hasher);
            }
        }
        hasher.write_u8(0);
    }

    /// A hash of a proxy's ports and features, and of the labels and tags that can matter.
    fn shape(&self, proxy: &Resource, is_compared: &dyn Fn(&str) -> bool) -> u64 {
        let Some(dataplane) = proxy.view::<Dataplane>() else {
            return HASH_KEY.hash_one(&proxy.key);
        };
        let networking = &dataplane.networking;
        let hasher = &mut HASH_KEY.build_hasher();
        self.add_tags(&proxy.labels, is_compared, hasher);
        proxy.kubernetes_uid().is_some().hash(hasher);
        JoinState::of(&proxy.labels).to_string().hash(hasher);
        self.words().get(proxy.display_name()).hash(hasher);
        self.words().get(networking.address.as_str()).hash(hasher);
        for inbound in &networking.inbound {
            (inbound.port, &inbound.name, &inbound.protocol).hash(hasher);
            self.words().get(inbound.address.as_str()).hash(hasher);
            self.add_tags(&inbound.tags, is_compared, hasher);
        }
        for listener in &networking.listeners {
            (listener.port, &listener.name, &listener.kind).hash(hasher);
        }
        if let Some(gateway) = &networking.gateway {
            dataplane.is_builtin_gateway().hash(hasher);
            self.add_tags(&gateway.tags, is_compared, hasher);
        }
        let redirection = networking.transparent_proxying.as_ref();
        redirection.map(|it| it.redirect_port_outbound).hash(hasher);
        if let Some(insight) = self.insight(proxy) {
            for report in &*REPORTS {
                report
                    .find(insight.spec.text().as_bytes())
                    .is_some()
                    .hash(hasher);
            }
            has_mesh_certificate(insight).hash(hasher);
        }
        hasher.finish()
    }
}
