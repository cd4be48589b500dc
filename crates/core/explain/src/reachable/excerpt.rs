//! Generates a proxy with only the outbounds that may lead to some clusters, and estimates the size
//! of the others from a sample.
//!
//! However a proxy names a cluster, the name has the words of its service's name and namespace.
//! They are separated by underscores in statistics, and the last may be followed by a hash.

use super::size;
use ikada_api_types::reachable::ConfigSize;
use ikada_envoy::{
    Generated, Memo, ProxyContext,
    catalogue::Edition,
    partial::{self, ClientClass, DnsTable, ServiceNames, ServiceRules},
};
use ikada_model::Kind;
use ikada_policy::selection;
use ikada_traffic::stat_name;
use std::{
    collections::{BTreeSet, HashMap, HashSet, hash_map::Entry},
    sync::Arc,
};

/// The number of services from which the size of a service is estimated.
const SAMPLE_SERVICES: usize = 32;

/// A proxy's own resources, and at least the outbounds that lead to the called clusters.
pub(super) struct ConfigExcerpt {
    pub(super) resources: Vec<Generated>,
    /// The size with all outbounds.
    pub(super) whole_size: ConfigSize,
    pub(super) is_size_estimated: bool,
}

impl ConfigExcerpt {
    pub(super) fn of_whole(resources: Vec<Generated>) -> ConfigExcerpt {
        ConfigExcerpt {
            whole_size: size(&resources),
            is_size_estimated: false,
            resources,
        }
    }
}

/// What the excerpts of one zone's proxies share.
#[derive(Default)]
pub(super) struct ExcerptGenerator {
    editions: HashMap<Edition, EditionServices>,
}

impl ExcerptGenerator {
    /// The clusters have their names in statistics. It is `None` if the proxy must be generated
    /// whole.
    pub(super) fn generate(
        &mut self,
        context: &ProxyContext<'_>,
        memo: &Memo,
        clusters: &HashSet<String>,
    ) -> Option<ConfigExcerpt> {
        if may_be_patched_towards(context, clusters) {
            return None;
        }

        let class = ClientClass::of(context, memo)?;
        let edition = match self.editions.entry(class.edition.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(EditionServices::of(context, memo)?),
        };

        let words = words_of(clusters);
        let mut services = routed_towards(&class, &words)?;
        services.retain(|service| edition.names.all.contains(service));
        services.extend(edition.named_in(&words));

        let resources = partial::with_services(context, memo, &services, DnsTable::Omitted)?;
        let omitted = edition.names.all.len() - services.len();
        Some(ConfigExcerpt {
            whole_size: edition.whole_size(size(&resources), omitted),
            is_size_estimated: true,
            resources,
        })
    }
}

/// The services that all proxies of an edition have.
struct EditionServices {
    names: Arc<ServiceNames>,
    by_first_word: HashMap<String, Vec<String>>,
    dns_table_bytes: u64,
    /// The size of the outbounds of `sampled` services, in the first proxy that was asked about.
    sample: ConfigSize,
    sampled: usize,
}

impl EditionServices {
    fn of(context: &ProxyContext<'_>, memo: &Memo) -> Option<EditionServices> {
        let names = partial::service_names(context, memo)?;
        let mut by_first_word = HashMap::<_, Vec<_>>::new();
        for service in &names.all {
            let word = first_word(service).to_owned();
            by_first_word.entry(word).or_default().push(service.clone());
        }

        let size_with = |services: &BTreeSet<String>, dns| {
            partial::with_services(context, memo, services, dns).map(|all| size(&all))
        };
        let step = (names.all.len() / SAMPLE_SERVICES).max(1);
        let sample = names.all.iter().step_by(step).take(SAMPLE_SERVICES);
        let sample = BTreeSet::from_iter(sample.cloned());
        let own = size_with(&BTreeSet::new(), DnsTable::Omitted)?;
        let with_table = size_with(&BTreeSet::new(), DnsTable::Included)?;
        let with_sample = size_with(&sample, DnsTable::Omitted)?;

        Some(EditionServices {
            names,
            by_first_word,
            dns_table_bytes: with_table.bytes.saturating_sub(own.bytes),
            sample: ConfigSize {
                listeners: with_sample.listeners.saturating_sub(own.listeners),
                clusters: with_sample.clusters.saturating_sub(own.clusters),
                bytes: with_sample.bytes.saturating_sub(own.bytes),
            },
            sampled: sample.len(),
        })
    }

    /// The services whose names consist of these words.
    fn named_in(&self, words: &HashSet<&str>) -> impl Iterator<Item = String> {
        words
            .iter()
            .filter_map(|word| self.by_first_word.get(*word))
            .flatten()
            .filter(|service| service.split(is_separator).all(|it| words.contains(it)))
            .cloned()
    }

    /// Adds the DNS table and the omitted services to the size of an excerpt.
    fn whole_size(&self, excerpt: ConfigSize, omitted: usize) -> ConfigSize {
        let scaled = |sum: u64| (sum * omitted as u64).div_ceil(self.sampled.max(1) as u64);
        ConfigSize {
            listeners: excerpt.listeners + scaled(self.sample.listeners),
            clusters: excerpt.clusters + scaled(self.sample.clusters),
            bytes: excerpt.bytes + scaled(self.sample.bytes) + self.dns_table_bytes,
        }
    }
}

/// Whether [`stat_name`] has an underscore for this character.
fn is_separator(character: char) -> bool {
    !character.is_ascii_alphanumeric() && character != '-'
}

fn first_word(name: &str) -> &str {
    name.split(is_separator).next().unwrap_or(name)
}

/// The words of some clusters' names, with and without what may be a hash.
fn words_of(clusters: &HashSet<String>) -> HashSet<&str> {
    let mut words = HashSet::new();
    for word in clusters.iter().flat_map(|name| name.split(is_separator)) {
        words.insert(word);
        words.extend(word.rsplit_once('-').map(|(name, _)| name));
    }
    words
}

/// The services whose routes may lead to a cluster with these words. It is `None` if a route for
/// all services may.
fn routed_towards(class: &ClientClass, words: &HashSet<&str>) -> Option<BTreeSet<String>> {
    let may_lead = |rules: &ServiceRules| {
        let mut backends = rules.backends.iter();
        rules.has_unnamed_backend || backends.any(|name| words.contains(first_word(name)))
    };

    let mut services = BTreeSet::new();
    for summary in class.rules.iter().map(|rules| &rules.summary) {
        if !matches!(summary.kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute) {
            continue;
        }
        if may_lead(&summary.for_mesh) {
            return None;
        }

        let leading = summary.by_service.iter().filter(|(_, it)| may_lead(it));
        services.extend(leading.map(|(service, _)| service.clone()));
    }
    Some(services)
}

/// A patch that names a cluster can lead any listener there.
fn may_be_patched_towards(context: &ProxyContext<'_>, clusters: &HashSet<String>) -> bool {
    let world = context.world;
    let proxy = context.dataplane;
    world
        .list_in(Kind::MeshProxyPatch, proxy.mesh())
        .filter(|patch| !selection(world, proxy, patch).is_empty())
        .map(|patch| stat_name(patch.spec.text()))
        .any(|text| clusters.iter().any(|name| text.contains(name.as_str())))
}
