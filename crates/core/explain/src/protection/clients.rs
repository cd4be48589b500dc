//! The clients of a mesh, by the names in their certificates.

use super::{
    flaw::Flaw,
    generation::{Certificate, mesh_names},
    intent::{SPIFFE, TAG, Target, Who},
    survey::Survey,
};
use crate::reader::ChainView;
use ikada_model::{
    Kind, Resource,
    kinds::{
        mesh_identity::{MeshIdentity, ProviderType},
        mesh_trust::MeshTrustStatus,
    },
    labels::TRUST_OF_ZONE,
};
use ikada_policy::{gateway::cross_mesh::is_offered, identity::trusts};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    hash::{Hash, Hasher},
    sync::Arc,
};

/// How many clients stand for all that share a name or a prefix.
const SAMPLE: usize = 16;

/// One class of alike proxies.
#[derive(Clone)]
pub(super) struct Client<'w> {
    pub(super) proxy: &'w Arc<Resource>,
    /// The names in its certificate, or those that the mesh's CA would give it if it has none.
    pub(super) names: Vec<String>,
    /// If it has a MeshIdentity, the names that the mesh's CA would give it.
    pub(super) former_names: Vec<String>,
}

/// The positions of the clients that have each name.
#[derive(Default)]
struct Index(BTreeMap<String, Vec<usize>>);

impl Index {
    fn add(&mut self, names: &[String], position: usize) {
        for name in names {
            self.0.entry(name.clone()).or_default().push(position);
        }
    }

    fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = usize> + 'a {
        let rest = self.0.range(prefix.to_owned()..);
        rest.take_while(move |(name, _)| name.starts_with(prefix))
            .flat_map(|(_, positions)| positions.iter().copied())
    }

    /// At least the clients that `who` includes.
    fn candidates<'a>(&'a self, who: &'a Who) -> impl Iterator<Item = usize> + 'a {
        let names = who.texts().iter();
        let rarest = names.min_by_key(|name| self.0.get(*name).map_or(0, Vec::len));
        self.with_prefix(rarest.map_or(SPIFFE, String::as_str))
    }
}

#[derive(Default)]
pub(super) struct Clients<'w> {
    all: Vec<Client<'w>>,
    by_name: Index,
    by_former_name: Index,
}

impl<'w> Clients<'w> {
    pub(super) fn of(survey: &Survey<'w>) -> Self {
        let only = survey.only_clients.clone();
        let proxies = only.unwrap_or_else(|| survey.dataplanes().collect());
        Clients::among(survey, proxies)
    }

    /// If a survey has only new proxies as clients, a few others that `who` may include. They are
    /// the instances of the service that it names, or else the first of the mesh.
    pub(super) fn outside_of(survey: &Survey<'w>, who: &Who) -> Self {
        if survey.only_clients.is_none() {
            return Clients::default();
        }
        Clients::sample_of(survey, who)
    }

    fn sample_of(survey: &Survey<'w>, who: &Who) -> Self {
        let prefix = format!("{SPIFFE}{}/", survey.name());
        let mut names = who.texts().iter();
        let proxies = match names.find_map(|name| name.strip_prefix(prefix.as_str())) {
            Some(service) if !service.is_empty() => {
                let instances = survey.world.dataplanes_of_service(survey.name(), service);
                instances.take(SAMPLE).collect()
            }
            _ => survey.dataplanes().take(SAMPLE).collect(),
        };
        Clients::among(survey, proxies)
    }

    fn among(survey: &Survey<'w>, proxies: Vec<&'w Arc<Resource>>) -> Self {
        let mut clients = Clients::default();
        let mut classes = HashSet::new();
        let has_identities = survey.has(Kind::MeshIdentity);
        for proxy in proxies.into_iter().take_while(|_| survey.has_time()) {
            if !classes.insert(survey.client_class(proxy)) {
                continue;
            }
            let mut names = mesh_names(proxy);
            let mut former_names = Vec::new();
            if has_identities && let Certificate::OfIdentity { id, .. } = survey.certificate(proxy)
            {
                former_names = std::mem::replace(&mut names, vec![id]);
            }
            clients.push(Client {
                proxy,
                names,
                former_names,
            });
        }
        clients
    }

    fn push(&mut self, client: Client<'w>) {
        self.by_name.add(&client.names, self.all.len());
        self.by_former_name
            .add(&client.former_names, self.all.len());
        self.all.push(client);
    }

    pub(super) fn hash_names(&self, hasher: &mut impl Hasher) {
        for client in &self.all {
            (&client.names, &client.former_names).hash(hasher);
        }
    }

    fn has(&self, who: &Who) -> bool {
        self.by_name
            .candidates(who)
            .any(|at| who.includes(&self.all[at].names))
    }

    /// Some clients with a MeshIdentity that `who` would include if they had none.
    pub(super) fn renamed<'c>(&'c self, who: &'c Who) -> Vec<&'c Client<'w>> {
        self.all_renamed(who).take(SAMPLE).collect()
    }

    /// All such clients.
    pub(super) fn all_renamed<'c>(&'c self, who: &'c Who) -> impl Iterator<Item = &'c Client<'w>> {
        let candidates = self.by_former_name.candidates(who).map(|at| &self.all[at]);
        candidates.filter(|client| who.includes(&client.former_names))
    }

    /// [`Self::sample_for`], to be searched by each of a chain's denials.
    pub(super) fn indexed_sample_for(&self, chain: &ChainView) -> Clients<'w> {
        let mut sample = Clients::default();
        for client in self.sample_for(chain) {
            sample.push(client.clone());
        }
        sample
    }

    /// Some clients for each name that the permissions of a filter chain mention, and some others.
    /// Their number does not grow with the mesh.
    pub(super) fn sample_for(&self, chain: &ChainView) -> Vec<&Client<'w>> {
        let mut names = BTreeSet::from([SPIFFE]);
        let mentioned = chain.client_names().into_iter();
        names.extend(mentioned.filter(|name| name.starts_with(SPIFFE) || name.starts_with(TAG)));
        // A prefix must also yield clients that no other name singles out.
        let count = SAMPLE + names.len();
        let positions: BTreeSet<usize> = names
            .into_iter()
            .flat_map(|name| self.by_name.with_prefix(name).take(count))
            .collect();
        positions.into_iter().map(|at| &self.all[at]).collect()
    }
}

/// Why an item of a policy matches no client, if that is certain.
pub(super) fn why_unmatched(
    survey: &Survey<'_>,
    policy: &Resource,
    target: Target,
) -> Option<Flaw> {
    let Target { field, who, .. } = target;
    if who.texts().is_empty() || survey.only_clients.is_some() {
        return None;
    }
    // Most items name a service, and need no pass over all proxies.
    if !survey.knows_clients() && Clients::sample_of(survey, &who).has(&who) {
        return None;
    }

    let clients = survey.clients();
    if clients.all.is_empty() || survey.has_timed_out() || clients.has(&who) {
        return None;
    }
    let id = who
        .texts()
        .iter()
        .find_map(|name| name.strip_prefix(SPIFFE));
    let domain = id
        .and_then(|id| id.split('/').next())
        .unwrap_or(survey.name());
    if survey.is_from_global(policy) || has_unknown_clients(survey, domain) {
        None
    } else if clients.renamed(&who).is_empty() {
        Some(Flaw::NoClient { field })
    } else {
        // Such a denial is harmless while something else denies the client, which each port tells.
        (policy.kind() != Kind::MeshTrafficPermission).then_some(Flaw::ClientHasIdentity { field })
    }
}

/// Whether a trust domain may have clients that have no Dataplane here: those of other zones, of a
/// foreign CA, of SPIRE, or of a mesh that calls a `crossMesh` listener.
fn has_unknown_clients(survey: &Survey<'_>, domain: &str) -> bool {
    let is_issued_here = survey
        .clients()
        .has(&Who::Prefix(format!("{SPIFFE}{domain}/")));
    let mut of_domain = trusts(survey.world, survey.name())
        .filter(|(_, trust)| trust.trust_domain.starts_with(domain))
        .map(|(resource, _)| resource);
    let has_spire = survey
        .all(Kind::MeshIdentity)
        .filter_map(|identity| identity.view::<MeshIdentity>()?.provider.as_ref())
        .any(|provider| provider.kind == ProviderType::Spire);
    let is_of_mesh = domain == survey.name();
    if !is_of_mesh && survey.all(Kind::MeshGateway).any(|it| is_offered(it)) {
        return true;
    }
    if survey.is_from_global(survey.resource) {
        return is_of_mesh || is_issued_here || has_spire || of_domain.next().is_some();
    }
    let is_foreign = |trust: &Arc<Resource>| {
        let status: MeshTrustStatus = super::intent::read(trust.status.value());
        status.origin.is_none() && trust.label(TRUST_OF_ZONE).is_none()
    };
    !is_issued_here && !is_of_mesh && (has_spire || of_domain.any(is_foreign))
}
