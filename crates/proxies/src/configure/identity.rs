//! Certificates of workloads and of their admin listeners.
//!
//! A proxy that comes back, to this node or another, keeps its certificate: the version of the secret that it claims to have says when it was
//! issued and when it ends, under a code whose key all nodes derive from the CA's. The code covers proxy, CA, tags and mTLS settings, so what
//! was issued for anything else, and what nobody issued, is not recognised.

use crate::{
    Proxies, Proxy, State,
    configure::authorities::MeshCa,
    progress::insight::{MtlsInsight, Trust},
};
use ikada_envoy::ProxySecrets;
use ikada_model::{
    Dataplane, DataplaneInsight, Kind, Kri, Mesh, MeshService, Resource,
    kinds::{
        dataplane_insight::Certificate,
        mesh_identity::{MeshIdentity, ProviderType},
    },
    mesh::parse_lifetime,
};
use ikada_pki::{WorkloadCertificate, sha256};
use ikada_policy::identity::{Selected, has_identities, notices, selected_identity, trusts};
use ikada_world::World;
use ikada_xds::{Encoded, type_url};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// What a certificate was issued for: hash over mTLS settings, tags, services and CA. Another one needs another certificate.
type Subject = [u8; 32];

fn subject(mtls: &str, tags: &BTreeMap<String, BTreeSet<String>>, services: &BTreeSet<String>, ca: &str) -> Subject {
    let mut all = Vec::with_capacity(4096);
    let mut put = |part: &str| {
        all.extend_from_slice(&(part.len() as u64).to_be_bytes());
        all.extend_from_slice(part.as_bytes());
    };
    put(mtls);
    put(ca);
    put(&services.len().to_string());
    services.iter().for_each(|s| put(s));
    for (tag, values) in tags {
        put(tag);
        put(&values.len().to_string());
        values.iter().for_each(|v| put(v));
    }
    sha256(&all)
}

/// Shortest time between two certificates of a proxy, however short their life.
const SHORTEST_ROTATION: Duration = Duration::from_secs(1);
/// When a renewal that did not succeed is tried again (reference: `general.certGenerationBaseBackoff`).
pub(super) const RENEWAL_RETRY: Duration = Duration::from_secs(5);
/// How long a proxy that resumes may take to say which certificate it has, before it gets another one. Proxies ask for their secrets right
/// after the first request of a stream.
pub(crate) const CLAIM_WAIT: Duration = Duration::from_secs(2);

/// A proxy's own certificate.
pub struct Identity {
    subject: Subject,
    /// When it was made; it is valid from a moment before, against skewed clocks.
    at: SystemTime,
    not_after: SystemTime,
    secret: Secret,
    /// MeshIdentity and SPIFFE id, if it has one.
    name: Option<(String, String)>,
    /// The labels of the proxy give it another SPIFFE id, which others have to know first.
    renamed: Option<Renamed>,
}

/// Another SPIFFE id of a proxy.
struct Renamed {
    id: String,
    /// Since when it is wanted, ...
    since: SystemTime,
    /// ... and since when MeshServices have it.
    known: SystemTime,
}

/// Between the MeshServices having a SPIFFE id and its first use lies so long: clients know it then.
const HEAD_START: Duration = Duration::from_secs(1);
/// MeshServices that do not get it are not waited for longer than this.
const PATIENCE: Duration = Duration::from_secs(60);

/// The certificate's secret.
enum Secret {
    /// In no snapshot yet: chain and key, and the version.
    Issued(Box<(String, String, String)>),
    /// As proxies get it; held, when the proxy has it from before.
    Encoded(Arc<Encoded>),
    /// The proxy has it under this version, and no snapshot says so yet.
    Claimed(Box<str>),
}

/// When it has to be replaced: when 4/5 of the time from its issue to its end are over.
pub(super) fn renew_at(at: SystemTime, not_after: SystemTime) -> SystemTime {
    at + not_after.duration_since(at).unwrap_or_default().mul_f64(0.8).max(SHORTEST_ROTATION)
}

impl Identity {
    /// When it has to be replaced.
    pub fn renew_at(&self) -> SystemTime {
        renew_at(self.at, self.not_after)
    }
    #[cfg(test)]
    pub(crate) fn spiffe_id(&self) -> Option<&str> {
        self.name.as_ref().map(|(_, id)| id.as_str())
    }
    #[cfg(test)]
    pub(crate) fn subject(&self) -> &[u8] {
        &self.subject
    }
}

/// Versions of identity secrets begin so.
const MARK: &str = "identity1-";

fn millis(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).ok().and_then(|d| u64::try_from(d.as_millis()).ok()).unwrap_or(0)
}

fn code_parts<'a>(proxy: &'a Proxy, subject: &'a Subject, times: &'a [u8; 16]) -> [&'a [u8]; 4] {
    [proxy.id.mesh.as_bytes(), proxy.id.name.as_bytes(), subject, times]
}

fn times(at: u64, not_after: u64) -> [u8; 16] {
    (u128::from(at) << 64 | u128::from(not_after)).to_be_bytes()
}

/// The version of an identity secret on the wire: when it was issued, when it ends, and the code over that and what it was issued for.
fn mark(ca: &MeshCa, proxy: &Proxy, subject: &Subject, at: SystemTime, not_after: SystemTime) -> String {
    let (at, not_after) = (millis(at), millis(not_after));
    let code = ca.marks.code(&code_parts(proxy, subject, &times(at, not_after)));
    format!("{MARK}{at:x}-{not_after:x}-{code}")
}

/// Reads a version that a proxy claims to have. `None`: it is not one that was issued for just this, by this CA.
fn read_mark(ca: &MeshCa, proxy: &Proxy, subject: &Subject, mark: &str) -> Option<(SystemTime, SystemTime)> {
    let mut parts = mark.strip_prefix(MARK)?.split('-');
    let (at, not_after, code) = (parts.next()?, parts.next()?, parts.next()?);
    let number = |text: &str| u64::from_str_radix(text, 16).ok().filter(|n| format!("{n:x}") == text);
    let (at, not_after) = (number(at)?, number(not_after)?);
    let genuine = parts.next().is_none() && ca.marks.verify(&code_parts(proxy, subject, &times(at, not_after)), code);
    let instant = |ms: u64| UNIX_EPOCH.checked_add(Duration::from_millis(ms));
    genuine.then_some((instant(at)?, instant(not_after)?))
}

/// The version of its identity secret, among what a proxy says it has.
pub(crate) fn claimed_mark(has: &HashMap<String, String>) -> Option<&str> {
    has.values().map(String::as_str).find(|v| v.starts_with(MARK))
}

/// Whether it is the secret with the proxy's own certificate.
pub(crate) fn is_identity(type_url: &str, name: &str) -> bool {
    type_url == type_url::SECRET && ["identity_cert:secret:", "system_mtls_identity_", "kri_mid_"].iter().any(|p| name.starts_with(p))
}

/// Life of workload certificates of a backend.
pub(super) fn expiry(backend: &ikada_model::mesh::CaBackend) -> Duration {
    let text = backend.dp_cert.as_ref().and_then(|d| d.rotation.as_ref()).map(|r| r.expiration.as_str()).unwrap_or("");
    parse_lifetime(text).filter(|d| !d.is_zero()).unwrap_or(ikada_pki::DEFAULT_WORKLOAD_EXPIRY)
}

/// What a certificate says of a proxy.
enum Names {
    /// Of the mesh's CA.
    Services(BTreeSet<String>, BTreeMap<String, BTreeSet<String>>),
    /// Of a MeshIdentity.
    SpiffeId(String),
}

/// What the control plane does for the certificate of a proxy.
enum Issue {
    /// It issues one.
    Order(Order),
    /// An agent beside the proxy has it.
    Agent,
    /// The proxy keeps what it has, until others accept its CA; why.
    Kept(String),
}

/// Some MeshService lists a SPIFFE id, and not the one that comes after it.
fn lacks_name(world: &World, mesh: &str, old: &str, new: &str) -> bool {
    let mut services = world.list_in(Kind::MeshService, mesh).filter_map(|r| r.view::<MeshService>());
    services.any(|s| s.identities.iter().any(|i| i.value == old) && s.identities.iter().all(|i| i.value != new))
}

/// A certificate that a proxy should have.
struct Order {
    ca: Arc<MeshCa>,
    subject: Subject,
    names: Names,
    life: Duration,
}

impl Order {
    fn issue(&self, mesh: &str, now: SystemTime) -> Result<WorkloadCertificate, ikada_pki::Error> {
        match &self.names {
            Names::Services(services, tags) => self.ca.ca.workload_certificate(mesh, services, tags, self.life, now),
            Names::SpiffeId(id) => self.ca.ca.identity_certificate(id, self.life, now),
        }
    }
}

/// Identifiers of the MeshTrusts of a mesh.
fn trusted(world: &World, mesh: &str) -> Vec<String> {
    let mut all: Vec<String> = trusts(world, mesh).map(|(r, _)| Kri::of(r).to_string()).collect();
    all.sort_unstable();
    all
}

impl Proxies {
    /// The SPIFFE id for the next certificate of a proxy: the one that it has, while others do not know the new one.
    fn known_name(&self, world: &World, proxy: &Proxy, issuer: &str, new: String) -> String {
        let mut state = proxy.state.lock();
        let Some(identity) = &mut state.identity else { return new };
        let domain = |id: &str| id.split('/').nth(2).map(str::to_owned);
        let old = match &identity.name {
            Some((of, old)) if of == issuer && *old != new && domain(old) == domain(&new) => old.clone(),
            _ => {
                identity.renamed = None;
                return new;
            }
        };
        let now = SystemTime::now();
        if identity.renamed.as_ref().is_none_or(|r| r.id != new) {
            identity.renamed = Some(Renamed { id: new.clone(), since: now, known: now });
        }
        let Some(renamed) = &mut identity.renamed else { return new };
        if lacks_name(world, &proxy.id.mesh, &old, &new) {
            renamed.known = now;
        }
        let at = (renamed.known + HEAD_START).min(renamed.since + PATIENCE);
        if at <= now {
            return new;
        }
        self.configure.renewals.add(at, proxy);
        old
    }

    /// Who vouches for a proxy, if anybody, and the certificate that it should have from this control plane.
    fn trust(&self, world: &World, proxy: &Proxy, mesh: &Mesh, dataplane: &Resource) -> Result<Option<(Trust, Issue)>, String> {
        let of_mesh = &proxy.id.mesh;
        match selected_identity(world, mesh, dataplane, &self.options.zone, proxy.is_bound) {
            Selected::Identity(resource, terms) => {
                let identity = &terms.spec;
                let at = |e: String| format!("{}: {e}", resource.key);
                if identity.names_workload() && !proxy.is_bound {
                    return Err(at("it is made of the label kuma.io/workload, which the token of the proxy does not confirm".to_owned()));
                }
                let id = identity.spiffe_id(resource, dataplane, &self.options.zone).map_err(at)?;
                let issuer = Kri::of(resource).to_string();
                let mut trust = Trust { issuer, accepts: trusted(world, of_mesh), spiffe_id: Some(id.clone()), notices: notices(world, of_mesh) };
                if identity.provider.as_ref().is_some_and(|p| p.kind != ProviderType::Bundled) {
                    return Ok(Some((trust, Issue::Agent)));
                }
                // The CA may be another one by now.
                let written = resource.view::<MeshIdentity>().and_then(|spec| Some((spec, spec.bundled()?)));
                let known = written.ok_or_else(|| "its provider changes".to_owned()).and_then(|(spec, bundled)| {
                    let ca = self.configure.cas.of_identity(world, resource, spec, bundled)?;
                    let is_known = terms.ca.is_empty() || terms.ca == ca.cert_pem;
                    is_known.then_some((ca, bundled)).ok_or_else(|| "its CA has changed, and not all proxies trust the new one yet".to_owned())
                });
                let (ca, bundled) = match known {
                    Ok(known) => known,
                    Err(why) => {
                        let state = proxy.state.lock();
                        let name = state.identity.as_ref().and_then(|i| i.name.as_ref()).filter(|(of, _)| *of == trust.issuer);
                        trust.spiffe_id = name.map(|(_, id)| id.clone()).or(trust.spiffe_id);
                        return Ok(Some((trust, Issue::Kept(at(why)))));
                    }
                };
                let id = self.known_name(world, proxy, &trust.issuer, id);
                trust.spiffe_id = Some(id.clone());
                let given = bundled.certificate_parameters.as_ref().and_then(|p| p.expiry?.to_std());
                let life = given.filter(|d| !d.is_zero()).unwrap_or(ikada_pki::DEFAULT_WORKLOAD_EXPIRY);
                let what = format!("{} {id} {}", trust.issuer, life.as_nanos());
                let subject = subject(&what, &BTreeMap::new(), &BTreeSet::new(), &ca.cert_pem);
                Ok(Some((trust, Issue::Order(Order { ca, subject, names: Names::SpiffeId(id), life }))))
            }
            Selected::Awaited(resource) => Err(format!("{} is for this proxy and not ready, see its status", resource.key)),
            Selected::None => {
                let Some(backend) = mesh.enabled_backend() else { return Ok(None) };
                let Some(dp) = dataplane.view::<Dataplane>() else { return Err("the stored dataplane cannot be read".into()) };
                let ca = self.configure.cas.of_mesh(world, of_mesh, backend)?;
                let mtls = world.mesh(of_mesh).and_then(|m| m.spec.value().get("mtls")).map(ToString::to_string).unwrap_or_default();
                let (services, tags) = (dp.identities(&dataplane.labels), dp.tag_set());
                let subject = subject(&mtls, &tags, &services, &ca.cert_pem);
                let mut accepts: Vec<String> = mesh.mtls.iter().flat_map(|m| &m.backends).map(|b| b.name.clone()).collect();
                if has_identities(mesh) {
                    accepts.extend(trusted(world, of_mesh));
                }
                let notices = if has_identities(mesh) { notices(world, of_mesh) } else { Vec::new() };
                let trust = Trust { issuer: backend.name.clone(), accepts, spiffe_id: None, notices };
                Ok(Some((trust, Issue::Order(Order { ca, subject, names: Names::Services(services, tags), life: expiry(backend) }))))
            }
        }
    }

    /// The secrets of one proxy; issues what is missing or due. `mesh` and `dataplane` are of `world`.
    pub(crate) fn secrets(&self, world: &World, proxy: &Proxy, mesh: &Mesh, dataplane: &Resource) -> Result<ProxySecrets, String> {
        let mut secrets = ProxySecrets { unbound: !proxy.is_bound, ..ProxySecrets::default() };
        // Also for a proxy with a MeshIdentity: others may have certificates of them.
        let accepted = mesh.enabled_backend().map(|backend| self.configure.cas.accepted(world, &proxy.id.mesh, backend)).transpose()?;
        secrets.mesh_ca = accepted.as_ref().map(|a| a.pem.clone());
        // A broken CA of another mesh must not hold up this proxy.
        for name in ikada_policy::gateway::cross_mesh::trusted_meshes(world, dataplane) {
            let backend = world.mesh(name).and_then(|other| other.view::<Mesh>()?.enabled_backend());
            let mesh_ca = backend.and_then(|backend| self.configure.cas.accepted(world, name, backend).ok()).map(|other| other.pem.clone());
            secrets.meshes.insert(name.to_owned(), ProxySecrets { mesh_ca, ..ProxySecrets::default() });
        }
        match self.trust(world, proxy, mesh, dataplane)? {
            Some((mut trust, issue)) => {
                trust.accepts.extend(accepted.iter().flat_map(|a| a.of_rotation.iter().cloned()));
                let is_of_agent = matches!(issue, Issue::Agent);
                let mut state = proxy.state.lock();
                match issue {
                    Issue::Order(order) => {
                        self.fill(world, proxy, &mut state, &order)?;
                        if let (Some(identity), Names::SpiffeId(id)) = (&mut state.identity, order.names) {
                            identity.name = Some((trust.issuer.clone(), id));
                        }
                    }
                    Issue::Kept(why) => {
                        let issuer = state.identity.as_ref().and_then(|i| i.name.as_ref()).map(|(of, _)| of);
                        if issuer != Some(&trust.issuer) {
                            return Err(why);
                        }
                    }
                    Issue::Agent => {
                        state.identity = None;
                        let mtls = state.mtls.get_or_insert_with(|| MtlsInsight::new(told(world, proxy)));
                        (mtls.expiration, mtls.last_regeneration) = (None, None);
                    }
                }
                if let Some(mtls) = &mut state.mtls {
                    // A newcomer has nothing else.
                    if mtls.trust.issuer.is_empty() {
                        mtls.trust = trust.clone();
                        state.insight_dirty = true;
                        self.progress.insight_wake.notify_one();
                    }
                }
                // Of one that has yet to say which certificate it has, nothing is known.
                let news = (is_of_agent || state.identity.is_some()) && state.mtls.as_ref().is_some_and(|m| m.trust != trust);
                state.trust = news.then_some((None, trust));
                secrets.identity = match &state.identity {
                    Some(Identity { secret: Secret::Issued(issued), .. }) => Some((issued.0.clone(), issued.1.clone())),
                    // What is generated is replaced by what the proxy has.
                    _ => Some(Default::default()),
                };
            }
            None => {
                let mut state = proxy.state.lock();
                state.trust = None;
                if state.identity.take().is_some() || state.mtls.is_some() {
                    state.mtls = None;
                    state.insight_dirty = true;
                    self.progress.insight_wake.notify_one();
                }
            }
        }
        if proxy.metadata().admin_port != 0 {
            let ca = self.configure.cas.admin(world)?;
            // The listener gets its certificate when it is put into the snapshot, if the proxy does not have one.
            secrets.admin_server = Some(Default::default());
            secrets.admin_ca = Some(ca.cert_pem.clone());
        }
        Ok(secrets)
    }

    /// Gives a proxy the certificate that it should have, unless it has it: the one that it says it has, or a new one.
    fn fill(&self, world: &World, proxy: &Proxy, state: &mut State, order: &Order) -> Result<(), String> {
        let now = SystemTime::now();
        if state.identity.as_ref().is_some_and(|i| i.subject == order.subject && i.renew_at() > now) {
            return Ok(());
        }
        let (ca, subject) = (&order.ca, order.subject);
        let claim = state.claim.take();
        let kept =
            claim.and_then(|c| Some((read_mark(ca, proxy, &subject, &c)?, c))).filter(|((at, end), _)| *at <= now && renew_at(*at, *end) > now);
        let (identity, issued) = if let Some(((at, not_after), mark)) = kept {
            self.metrics.cert_kept(&proxy.id.mesh);
            (Identity { subject, at, not_after, secret: Secret::Claimed(mark), name: None, renamed: None }, false)
        } else if state.claim_until.is_some_and(|until| until > now) {
            // It will say soon what it has, and keeps that until then.
            state.identity = None;
            state.waits_for_claim = true;
            return Ok(());
        } else {
            let certificate = order
                .issue(&proxy.id.mesh, now)
                .inspect_err(|_| self.metrics.cert_generation_failure(&proxy.id.mesh))
                .map_err(|e| format!("cannot issue a certificate: {e}"))?;
            let mark = mark(ca, proxy, &subject, now, certificate.not_after);
            self.metrics.cert_generation(&proxy.id.mesh);
            let secret = Secret::Issued(Box::new((certificate.chain_pem, certificate.key_pem, mark)));
            (Identity { subject, at: now, not_after: certificate.not_after, secret, name: None, renamed: None }, true)
        };
        let mtls = state.mtls.get_or_insert_with(|| MtlsInsight::new(told(world, proxy)));
        mtls.expiration = Some(identity.not_after.into());
        mtls.last_regeneration = Some(identity.at.into());
        mtls.regenerations = mtls.regenerations.saturating_add(u32::from(issued));
        state.insight_dirty = true;
        self.configure.renewals.add(identity.renew_at(), proxy);
        state.identity = Some(identity);
        self.progress.insight_wake.notify_one();
        Ok(())
    }

    /// Has the insight tell who vouches for a proxy and whom it accepts, if that is something else now and the proxy has acknowledged it: the control
    /// plane lets certificates of an identity out when everybody accepts them.
    pub(crate) fn tell_trust(&self, proxy: &Proxy) {
        let acknowledged = proxy.sync.lock().acknowledged();
        let mut state = proxy.state.lock();
        let Some((_, trust)) = state.trust.take_if(|(of, _)| of.is_some() && *of == acknowledged) else { return };
        if let Some(mtls) = &mut state.mtls {
            mtls.trust = trust;
            state.insight_dirty = true;
            self.progress.insight_wake.notify_one();
        }
    }

    /// The identity secret as it goes into a snapshot, in the place of the generated one.
    pub(crate) fn identity_secret(&self, proxy: &Proxy, generated: &ikada_xds::Resource) -> Arc<Encoded> {
        let mut state = proxy.state.lock();
        let Some(identity) = state.identity.as_mut() else { return Encoded::undecided(&generated.name, generated.type_url) };
        let encoded = match &identity.secret {
            Secret::Issued(issued) => Encoded::marked(generated, &issued.2),
            Secret::Claimed(mark) => Encoded::held(&generated.name, generated.type_url, mark),
            Secret::Encoded(encoded) => encoded.clone(),
        };
        identity.secret = Secret::Encoded(encoded.clone());
        encoded
    }

    /// A stream says which secrets it has from before, or that it has none.
    pub(crate) fn on_claim(&self, proxy: &Proxy, has: &HashMap<String, String>) {
        let waited = {
            let mut state = proxy.state.lock();
            if state.identity.is_none() {
                state.claim = claimed_mark(has).map(Into::into);
            }
            state.claim_until = None;
            std::mem::take(&mut state.waits_for_claim)
        };
        if waited {
            self.mark([proxy.id.clone()]);
        }
    }

    /// The proxy does not have the certificates that it was believed to have: it gets others.
    pub(crate) fn on_missing(&self, proxy: &Proxy, type_url: &str) {
        {
            let mut state = proxy.state.lock();
            if type_url == type_url::SECRET {
                state.claim = None;
                state.claim_until = None;
                if state.identity.as_ref().is_some_and(|i| matches!(&i.secret, Secret::Encoded(e) if e.is_held())) {
                    state.identity = None;
                }
            } else {
                state.resumes = false;
                state.admin = None;
            }
        }
        self.mark([proxy.id.clone()]);
    }

    /// To be called after every generation, however it ended: a newcomer's turn is over, and a due certificate that was not replaced (the
    /// generation failed, or the dataplane is gone) is left alone for a while.
    pub(crate) fn after_generation(&self, proxy: &Proxy) {
        self.end_turn(proxy);
        let now = SystemTime::now();
        let mut state = proxy.state.lock();
        let due = state.identity.as_ref().is_some_and(|i| i.renew_at() <= now);
        state.renewal_retry = due.then(|| now + RENEWAL_RETRY);
        if let Some(at) = state.renewal_retry {
            self.configure.renewals.add(at, proxy);
        }
    }

    /// Marks proxies whose certificate is due, and says when the next one will be.
    pub(crate) fn mark_due_certificates(&self) -> Option<SystemTime> {
        let now = SystemTime::now();
        while let Some(proxy) = self.configure.renewals.due(now) {
            let state = proxy.state.lock();
            let renewal = state.identity.as_ref().map(|i| state.renewal_retry.map_or(i.renew_at(), |r| i.renew_at().max(r)));
            let renamed = state.identity.as_ref().and_then(|i| i.renamed.as_ref()).map(|r| (r.known + HEAD_START).min(r.since + PATIENCE));
            let waiting = state.claim_until.filter(|_| state.identity.is_none()).or(renamed).or(state.egress.renew_at());
            drop(state);
            match renewal.into_iter().chain(waiting).min() {
                Some(at) if at <= now => self.mark([proxy.id.clone()]),
                // What was noted is outdated.
                Some(at) => self.configure.renewals.add(at, &proxy),
                None => {}
            }
        }
        self.configure.renewals.next()
    }
}

/// What the insight tells of the proxy's certificates, as another stream or node left it.
fn told(world: &World, proxy: &Proxy) -> Option<Certificate> {
    world.get(&proxy.id.insight())?.view::<DataplaneInsight>()?.mtls.clone()
}

/// When to look at certificates next, in order: one time per stream, the earliest that was noted.
#[derive(Default)]
pub struct Renewals(Mutex<Due>);

#[derive(Default)]
struct Due {
    order: BTreeMap<(SystemTime, u64), Weak<Proxy>>,
    of: HashMap<u64, SystemTime>,
}

impl Renewals {
    /// Notes that something of a proxy is due then.
    pub(crate) fn add(&self, at: SystemTime, proxy: &Proxy) {
        let mut due = self.0.lock();
        match due.of.get(&proxy.stream_id).copied() {
            Some(earlier) if earlier <= at => return,
            Some(later) => drop(due.order.remove(&(later, proxy.stream_id))),
            None => {}
        }
        due.of.insert(proxy.stream_id, at);
        due.order.insert((at, proxy.stream_id), proxy.me.clone());
    }
    /// The stream ended.
    pub(crate) fn remove(&self, proxy: &Proxy) {
        let mut due = self.0.lock();
        if let Some(at) = due.of.remove(&proxy.stream_id) {
            due.order.remove(&(at, proxy.stream_id));
        }
    }
    fn due(&self, now: SystemTime) -> Option<Arc<Proxy>> {
        let mut due = self.0.lock();
        while let Some(first) = due.order.first_entry().filter(|e| e.key().0 <= now) {
            let ((_, stream), proxy) = first.remove_entry();
            due.of.remove(&stream);
            if let Some(proxy) = proxy.upgrade() {
                return Some(proxy);
            }
        }
        None
    }
    fn next(&self) -> Option<SystemTime> {
        self.0.lock().order.first_key_value().map(|((at, _), _)| *at)
    }
}
