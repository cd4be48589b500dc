//! Tells which Dataplanes are alike for the protective resources.

use ikada_envoy::MISSING_EXTENSIONS_KEY;
use ikada_model::{
    Dataplane, Resource, Tags,
    kinds::{mesh_global_rate_limit, mesh_opa},
    labels::{DISPLAY_NAME, TAG_INSTANCE},
};
use memchr::memmem::Finder;
use std::{
    collections::HashSet,
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::{Arc, LazyLock},
};

pub(super) const SPIRE_FEATURE: &str = "feature-spire";

/// The parts of an insight that can change a protection. Parsing each insight would take too long.
static REPORTS: LazyLock<[Finder<'static>; 8]> = LazyLock::new(|| {
    [
        "\"features\"",
        mesh_opa::FEATURE,
        mesh_global_rate_limit::FEATURE,
        SPIRE_FEATURE,
        "feature-transparent-proxy-in-dataplane-metadata",
        "feature-bind-outbounds",
        "feature-unified-resource-naming",
        MISSING_EXTENSIONS_KEY,
    ]
    .map(Finder::new)
});

/// The key is random, so that nobody can choose a Dataplane that hides behind another.
pub(super) static HASH_KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The words in the specs of some resources. These cannot tell two proxies apart by a label, a name
/// or an address that they do not mention.
pub(super) struct Vocabulary<'w>(HashSet<&'w str>);

impl<'w> Vocabulary<'w> {
    pub(super) fn of(resources: impl Iterator<Item = &'w Arc<Resource>>) -> Self {
        let mut words = HashSet::new();
        for text in resources.map(|resource| resource.spec.text()) {
            words.extend(text.split(['"', '\\', '`', '[', ']']));
            words.extend(text.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c)));
        }
        Vocabulary(words)
    }

    fn add_tags(&self, tags: &Tags, hasher: &mut impl Hasher) {
        for (key, value) in tags {
            let is_interpreted =
                key.contains("kuma.io/") && ![DISPLAY_NAME, TAG_INSTANCE].contains(&key.as_str());
            if is_interpreted || self.0.contains(key.as_str()) {
                (key, value).hash(hasher);
            }
        }
        hasher.write_u8(0);
    }

    /// A hash that alike proxies share.
    pub(super) fn class(&self, proxy: &Resource, insight: Option<&Arc<Resource>>) -> u64 {
        let Some(dataplane) = proxy.view::<Dataplane>() else {
            return HASH_KEY.hash_one(&proxy.key);
        };
        let networking = &dataplane.networking;
        let hasher = &mut HASH_KEY.build_hasher();
        self.add_tags(&proxy.labels, hasher);
        proxy.kubernetes_uid().is_some().hash(hasher);
        self.0.get(proxy.display_name()).hash(hasher);
        self.0.get(networking.address.as_str()).hash(hasher);
        for inbound in &networking.inbound {
            (inbound.port, &inbound.name, &inbound.protocol).hash(hasher);
            self.0.get(inbound.address.as_str()).hash(hasher);
            self.add_tags(&inbound.tags, hasher);
        }
        for listener in &networking.listeners {
            (listener.port, &listener.name, &listener.kind).hash(hasher);
        }
        if let Some(gateway) = &networking.gateway {
            dataplane.is_builtin_gateway().hash(hasher);
            self.add_tags(&gateway.tags, hasher);
        }
        let redirection = networking.transparent_proxying.as_ref();
        redirection.map(|it| it.redirect_port_outbound).hash(hasher);
        if let Some(insight) = insight {
            for report in &*REPORTS {
                report
                    .find(insight.spec.text().as_bytes())
                    .is_some()
                    .hash(hasher);
            }
            super::site::has_mesh_certificate(insight).hash(hasher);
        }
        hasher.finish()
    }
}
