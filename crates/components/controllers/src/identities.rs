//! MeshIdentities: their CAs, the MeshTrusts that are made for them, and their status.
//!
//! Whatever changes of an identity (whom it is for, what it calls them, who vouches) goes one way.
//! It is published first: names with the MeshServices, CAs with the MeshTrust and in the status as
//! `next`. When everybody who has a certificate has acknowledged that, it comes into use. Until
//! then proxies keep what they have. So a live mesh changes who vouches for it, and back, without a
//! refused connection.

use crate::plan::{Plan, later};
use ikada_ca::{external::External, identity_ca};
use ikada_model::{
    DataplaneInsight, Json, Key, Kind, Kri, Labels, Mesh, Resource, Timestamp,
    kinds::{
        mesh_identity::{
            Bundled, FAILURE, MeshIdentity, MeshIdentityStatus, MeshTrustCreation, ProviderType,
            READY, SPIFFE_ID_PROVIDER, Terms, in_use,
        },
        mesh_trust::{CaBundle, CaBundleType, MeshTrust, MeshTrustStatus, Origin, Pem},
        status::{Condition, Truth},
    },
    pem::certificates,
};
use ikada_pki::{Ca, PemPair, identity_ca, parse_chain, tls::check_member};
use ikada_policy::{
    budget,
    identity::{has_identities, notice, trusts},
};
use ikada_topology::is_from_global;
use ikada_world::{Expect, Op, Put, World, secrets};
use ikada_zone_state::zones::Peer;
use serde_json::json;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

/// Between what proxies are told of an identity and its first use lies at least so long: they have
/// the new names and CAs when they need them.
const HEAD_START: Duration = Duration::from_secs(1);
/// The same where the mesh has other zones, whose proxies acknowledge nothing here.
const HEAD_START_OF_ZONES: Duration = Duration::from_secs(5);
/// Proxies that do not take a configuration are not waited for longer than this.
const TRUST_TIMEOUT: Duration = Duration::from_secs(60);
/// Life of a certificate that nobody gets.
const TRIAL: Duration = Duration::from_secs(3600);
/// How often an identity that needs a CA checks whether the store is complete.
const COMPLETENESS_POLL: Duration = Duration::from_secs(1);

/// Why an identity is not ready: a word for programs and a text for people.
type Failure = (&'static str, String);

/// What the leader remembers of identities. A new leader begins anew: clocks of two nodes are not
/// compared.
#[derive(Default)]
pub struct Memory {
    /// The Secrets with Kuma's CA may still be on their way into the store.
    pub is_store_incomplete: bool,
    /// Since when everybody can know the next terms of an identity.
    told: HashMap<Key, (String, Instant)>,
    /// Trusted certificates, and a CA whose certificates are accepted by them.
    verified: HashMap<Key, (String, String)>,
}

/// One identity in a world.
struct Subject<'w> {
    world: &'w World,
    mesh: &'w Arc<Resource>,
    identity: &'w Arc<Resource>,
    spec: &'w MeshIdentity,
    /// Its trust domain.
    domain: String,
    now: (Timestamp, Instant),
}

fn condition(kind: &str, found: Result<&str, &Failure>, message: &str) -> Condition {
    let (status, reason, message) = match found {
        Ok(reason) => (Truth::True, reason, message),
        Err((reason, message)) => (Truth::False, *reason, message.as_str()),
    };
    Condition {
        kind: kind.to_owned(),
        status,
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

/// A Secret is, or was, part of the CA of an identity.
pub fn has_ca(world: &World, secret: &Key) -> bool {
    let mut identities = world
        .list_in(Kind::MeshIdentity, &secret.mesh)
        .filter_map(|r| Some((r, r.view::<MeshIdentity>()?)));
    identities.any(|(r, spec)| {
        [r.name(), r.display_name()]
            .into_iter()
            .flat_map(|name| spec.ca_secrets(name))
            .any(|name| *name == *secret.name)
    })
}

/// Adds what has to be written for the identities of a mesh. It comes after the MeshServices: a
/// proxy that knows the next terms of an identity knows the new names of its destinations. `now`:
/// for people, and for measuring.
pub fn plan(
    world: &World,
    (resource, mesh): (&Arc<Resource>, &Mesh),
    zone: &str,
    now: (Timestamp, Instant),
    memory: &mut Memory,
    plan: &mut Plan,
) {
    memory
        .told
        .retain(|identity, _| world.get(identity).is_some());
    memory
        .verified
        .retain(|identity, _| world.get(identity).is_some());
    for identity in world.list_in(Kind::MeshIdentity, resource.name()) {
        let Some(spec) = identity.view::<MeshIdentity>() else {
            continue;
        };
        let status = if has_identities(mesh) {
            let before = MeshIdentityStatus {
                in_use: in_use(identity),
                conditions: Vec::new(),
                ..MeshIdentityStatus::of(identity)
            };
            examine(
                world,
                (resource, mesh),
                (identity, spec),
                zone,
                now,
                memory,
                before,
                plan,
            )
        } else {
            let disabled = (
                "MeshServicesDisabled",
                "identities need meshServices.mode Exclusive of the mesh".to_owned(),
            );
            let conditions = vec![
                condition("DependenciesReady", Err(&disabled), ""),
                condition(READY, Err(&("PartiallyReady", disabled.1.clone())), ""),
            ];
            MeshIdentityStatus {
                conditions,
                ..MeshIdentityStatus::default()
            }
        };
        let status = Json::from_value(&json!(status));
        if identity.status != status {
            plan.ops.push(Op::Put(Put {
                status: Some(status),
                // It says since when its users want it like this.
                times: Some((identity.creation_time, identity.modification_time)),
                ..Put::replacing(identity, identity.spec.clone())
            }));
        }
    }
}

/// Why proxies cannot get certificates from the CA of an identity.
#[derive(Debug, thiserror::Error)]
enum CaError {
    #[error("{}", (.0).1)]
    Condition(Failure),
    #[error("the certificate of the CA has expired")]
    Expired,
    #[error("no MeshTrust has the trust domain {domain}")]
    NoTrust { domain: String },
    #[error(
        "by the MeshTrusts of {domain} proxies would not accept certificates of the CA: {cause}"
    )]
    NotTrusted {
        domain: String,
        cause: ikada_pki::Error,
    },
}

#[allow(clippy::too_many_arguments)]
fn examine(
    world: &World,
    (resource, mesh): (&Arc<Resource>, &Mesh),
    (identity, spec): (&Arc<Resource>, &MeshIdentity),
    zone: &str,
    now: (Timestamp, Instant),
    memory: &mut Memory,
    mut status: MeshIdentityStatus,
    plan: &mut Plan,
) -> MeshIdentityStatus {
    let failure = if status.in_use.is_some() {
        FAILURE
    } else {
        "PartiallyReady"
    };
    let domain = match spec.trust_domain(identity, zone) {
        Ok(domain) => domain,
        Err(e) => {
            let error = ("SpiffeIDProviderError", e.to_string());
            status.conditions = vec![
                condition(SPIFFE_ID_PROVIDER, Err(&error), ""),
                condition(READY, Err(&(failure, error.1.clone())), ""),
            ];
            return status;
        }
    };
    status.conditions.push(condition(
        SPIFFE_ID_PROVIDER,
        Ok("SpiffeIDProvided"),
        &spec.pattern(),
    ));
    let subject = Subject {
        world,
        mesh: resource,
        identity,
        spec,
        domain,
        now,
    };
    let conditions = &mut status.conditions;
    let ca = match &spec.provider {
        // Identities are only computed.
        None => Ok(String::new()),
        Some(provider) => match (provider.kind, &provider.bundled) {
            (ProviderType::Spire, _) => {
                conditions.push(condition(
                    "Provider",
                    Ok("ProviderInitialized"),
                    "certificates come from the SPIRE agents beside the proxies",
                ));
                Ok(String::new())
            }
            (ProviderType::Bundled, Some(bundled)) => {
                subject.bundled(bundled, memory, conditions, plan)
            }
            (ProviderType::Extension, _) if spec.external().is_some() => {
                subject.external(zone, conditions, plan)
            }
            _ => {
                let error = (
                    "ProviderNotFoundError",
                    "this control plane does not have the provider".to_owned(),
                );
                conditions.push(condition("Provider", Err(&error), ""));
                Err(CaError::Condition(error))
            }
        },
    };
    let in_use = ca.map(|ca| {
        subject.advance(
            Terms::new(spec, Some(&subject.domain), ca),
            &mut status,
            memory,
            plan,
        )
    });
    if in_use.is_err() {
        // Terms that were on their way are not wanted any more: their CA does not stay accepted.
        status.next = None;
        memory.told.remove(&identity.key);
    }
    let ready = match in_use {
        Ok(true) => Ok("Ready"),
        Ok(false)
            if status
                .next
                .as_ref()
                .is_some_and(|next| subject.awaits_global(next)) =>
        {
            Err((
                "PartiallyReady",
                format!(
                    "waits for a MeshTrust of the global control plane with the CA of {}",
                    subject.pattern()
                ),
            ))
        }
        // No names and counts of proxies: each of them would be a write, and a plan of the mesh.
        Ok(false) => Err((
            "PartiallyReady",
            format!(
                "the trust bundle for {} is being sent to the proxies; certificates are issued \
                 once all have ACKed it",
                subject.pattern()
            ),
        )),
        Err(why) => Err((failure, why.to_string())),
    };
    let message = if spec
        .selector
        .as_ref()
        .is_none_or(|it| it.dataplane.is_none())
    {
        "no proxy has the identity, because it has no selector.dataplane"
    } else if spec.provider.is_none() {
        "the identity has no provider, so it issues no certificate"
    } else if mesh.mtls_enabled() {
        "proxies have the identity, except those that lack a label or a token that is bound to \
         their workload; they keep certificates of the mesh's CA"
    } else {
        "proxies have the identity"
    };
    status
        .conditions
        .push(condition(READY, ready.as_ref().copied(), message));
    status
}

impl Subject<'_> {
    fn pattern(&self) -> String {
        format!("spiffe://{}", self.domain)
    }

    /// The global tells all zones to accept this CA.
    fn is_spread(&self, ca: &str) -> bool {
        trusts(self.world, self.identity.mesh()).any(|(r, t)| {
            is_from_global(r) && t.trust_domain == self.domain && t.authorities().contains(ca)
        })
    }

    /// Under a stock global, which passes nothing on, that is left to operators and not waited for.
    fn awaits_global(&self, terms: &Terms) -> bool {
        let is_ours =
            || Peer::read(self.world, None).is_some_and(|global| !global.cluster.is_empty());
        let is_new = in_use(self.identity)
            .is_none_or(|t| t.ca != terms.ca || t.domain_of_ca() != terms.domain_of_ca());
        let is_published = self.spec.external().is_some()
            || self
                .spec
                .bundled()
                .is_some_and(|b| b.mesh_trust_creation == MeshTrustCreation::Enabled);
        is_new
            && is_published
            && is_ours()
            && self.concerns_other_zones()
            && !self.is_spread(&terms.ca)
    }

    /// Proxies here may be talking to other zones with the certificates that they have.
    fn concerns_other_zones(&self) -> bool {
        self.insights().next().is_some()
            && self
                .world
                .list_in(Kind::MeshService, self.identity.mesh())
                .any(|r| is_from_global(r))
    }

    /// One step on the way of new terms: published, acknowledged, in use. True at its end.
    fn advance(
        &self,
        wanted: Terms,
        status: &mut MeshIdentityStatus,
        memory: &mut Memory,
        plan: &mut Plan,
    ) -> bool {
        if status.in_use.as_ref() == Some(&wanted) {
            memory.told.remove(&self.identity.key);
            status.next = None;
            let domain = status
                .former
                .as_ref()
                .and_then(Terms::domain_of_ca)
                .map(|d| format!("spiffe://{d}/"));
            if !domain.is_some_and(|d| {
                self.holders().any(|i| {
                    i.mtls
                        .as_ref()
                        .and_then(|m| m.spiffe_id.as_ref())
                        .is_some_and(|id| id.starts_with(&d))
                })
            }) {
                status.former = None;
            }
            return true;
        }
        if status.next.as_ref() != Some(&wanted) {
            // Names are published when all MeshServices are looked at.
            if plan.whole {
                status.next = Some(wanted);
            }
            return false;
        }
        if !self.is_known(&wanted, memory, plan) {
            return false;
        }
        let before = status.in_use.replace(wanted);
        // The MeshTrust has the CAs of one domain.
        let moved = |t: &Terms| t.domain_of_ca().is_some_and(|d| d != self.domain);
        status.former = before.filter(moved).or(status.former.take());
        status.next = None;
        true
    }

    /// The certificates of the CA, when proxies can have certificates of it and everybody is, or is
    /// about to be, told to accept them.
    fn bundled(
        &self,
        bundled: &Bundled,
        memory: &mut Memory,
        conditions: &mut Vec<Condition>,
        plan: &mut Plan,
    ) -> Result<String, CaError> {
        let ca = self.ca(bundled, memory, plan);
        conditions.push(condition(
            "Provider",
            ca.as_ref().map(|_| "ProviderInitialized"),
            "the CA can be used",
        ));
        let ca = ca.map_err(CaError::Condition)?;
        let all = trusts(self.world, self.identity.mesh())
            .inspect(|_| budget::steps(4))
            .filter(|(_, t)| t.trust_domain == self.domain);
        let mut trusted: String = all
            .map(|(_, t)| t.authorities())
            .inspect(|pems| budget::bytes(pems.len()))
            .collect();
        if bundled.mesh_trust_creation == MeshTrustCreation::Enabled {
            self.publish(&ca.cert_pem, conditions, plan)?;
            trusted.push_str(&ca.cert_pem);
        }
        // What was verified once ends all the same, and nothing in the world changes then.
        if let Some(end) = parse_chain(&ca.cert_pem)
            .unwrap_or_default()
            .iter()
            .map(|c| c.not_after)
            .min()
        {
            let left = end
                .duration_since(self.now.0.system_time())
                .map_err(|_| CaError::Expired)?;
            plan.run_again_at(later(self.now.0, left));
        }
        self.is_verified(&ca, trusted, memory)
            .inspect_err(|_| plan.run_again_at(later(self.now.0, TRUST_TIMEOUT)))?;
        Ok(ca.cert_pem)
    }

    /// The root of an external CA, once the leader has read it, and everybody is, or is about to
    /// be, told to accept it.
    fn external(
        &self,
        zone: &str,
        conditions: &mut Vec<Condition>,
        plan: &mut Plan,
    ) -> Result<String, CaError> {
        let root = match External::of_identity(self.identity, zone)
            .and_then(|external| external.roots(self.world))
            .map(|roots| roots.current())
        {
            Some(root)
                if parse_chain(&root).is_ok_and(|chain| chain.iter().all(|c| c.is_self_issued)) =>
            {
                Ok(root)
            }
            Some(_) => Err((
                "ProviderValidationError",
                "the chain of the external CA does not end in a root: import the root there"
                    .to_owned(),
            )),
            None => Err((
                "ProviderInitializationError",
                "the external CA has not answered yet, see `ikadactl check`".to_owned(),
            )),
        };
        conditions.push(condition(
            "Provider",
            root.as_ref().map(|_| "ProviderInitialized"),
            "the root of the external CA is known",
        ));
        let root = root.map_err(CaError::Condition)?;
        self.publish(&root, conditions, plan)?;
        Ok(root)
    }

    /// Whether proxies that trust these certificates accept what the CA issues.
    fn is_verified(
        &self,
        ca: &PemPair,
        trusted: String,
        memory: &mut Memory,
    ) -> Result<(), CaError> {
        if trusted.is_empty() {
            return Err(CaError::NoTrust {
                domain: self.domain.clone(),
            });
        }
        let about = (trusted, ca.cert_pem.clone());
        if memory.verified.get(&self.identity.key) == Some(&about) {
            return Ok(());
        }
        let now = self.now.0.system_time();
        let leaf = Ca::from_pair(ca).and_then(|ca| {
            ca.identity_certificate(&format!("{}/trial", self.pattern()), TRIAL, now)
        });
        let found = leaf.and_then(|leaf| check_member(&about.0, &leaf.chain_pem, now));
        found.map_err(|cause| CaError::NotTrusted {
            domain: self.domain.clone(),
            cause,
        })?;
        memory.verified.insert(self.identity.key.clone(), about);
        Ok(())
    }

    /// The CA that Kuma has generated on Kubernetes. Kuma names its Secrets by the identity's
    /// display name, which lacks the namespace or the hash of the stored name.
    fn kumas_ca(&self, bundled: &Bundled) -> Result<Option<PemPair>, Failure> {
        let mesh = self.identity.mesh();
        let name = self.identity.display_name();
        let names = self.spec.ca_secrets(name);
        let mut stored = names
            .iter()
            .filter_map(|name| self.world.find(Kind::Secret, mesh, name));
        if !stored.any(|secret| secret.kubernetes_uid().is_some()) {
            return Ok(None);
        }

        let key = Key::new(Kind::MeshIdentity, mesh, name);
        let as_in_kuma = Resource::new(key, self.identity.spec.clone());
        identity_ca::load(self.world, &as_in_kuma, self.spec, bundled)
            .and_then(|pair| identity_ca::check(&pair, bundled).map(|()| Some(pair)))
            .map_err(|error| {
                let why = format!("Kuma's CA cannot be used: {error}");
                ("ProviderInitializationError", why)
            })
    }

    /// Returns Kuma's CA if there is one, and otherwise generates one.
    fn first_ca(
        &self,
        bundled: &Bundled,
        memory: &Memory,
        plan: &mut Plan,
    ) -> Result<PemPair, Failure> {
        if let Some(pair) = self.kumas_ca(bundled)? {
            return Ok(pair);
        }
        if memory.is_store_incomplete {
            plan.run_again_at(later(self.now.0, COMPLETENESS_POLL));
            let why = "no CA is created until the zone has read its Kubernetes cluster";
            return Err(("ProviderInitializationError", why.to_owned()));
        }
        identity_ca(&self.domain, self.now.0.system_time())
            .map_err(|e| ("ProviderInitializationError", e.to_string()))
    }

    /// The CA, made when it is to be made and is not there.
    fn ca(&self, bundled: &Bundled, memory: &Memory, plan: &mut Plan) -> Result<PemPair, Failure> {
        let keys = identity_ca::secrets(self.identity, self.spec);
        if bundled.makes_ca() && keys.iter().any(|k| self.world.get(k).is_none()) {
            // Who may write an identity may not write Secrets.
            let mut stored = keys.iter().filter_map(|k| self.world.get(k));
            if let Some(other) = stored.find(|s| s.owner.as_ref() != Some(&self.identity.key)) {
                let why = format!(
                    "{} is in the place of the CA that is to be made, and is not of this \
                     identity: delete it, or take another name",
                    other.key
                );
                return Err(("ProviderInitializationError", why));
            }
            let pair = self.first_ca(bundled, memory, plan)?;
            for (key, pem) in keys.into_iter().zip([&pair.cert_pem, &pair.key_pem]) {
                let expect = self
                    .world
                    .get(&key)
                    .map_or(Expect::Absent, |r| Expect::Version(r.version));
                let owner = Some(self.identity.key.clone());
                plan.ops.push(Op::Put(Put {
                    owner,
                    expect,
                    ..Put::new(key, Labels::new(), secrets::spec(pem.as_bytes()))
                }));
            }
            return Ok(PemPair {
                cert_pem: certificates(&pair.cert_pem),
                ..pair
            });
        }
        let pair = identity_ca::load(self.world, self.identity, self.spec, bundled)
            .map_err(|e| ("ProviderInitializationError", e.to_string()))?;
        identity_ca::check(&pair, bundled)
            .map_err(|e| ("ProviderValidationError", e.to_string()))?;
        Ok(pair)
    }

    /// Puts a CA into the identity's MeshTrust, and reports that as a condition.
    fn publish(
        &self,
        ca: &str,
        conditions: &mut Vec<Condition>,
        plan: &mut Plan,
    ) -> Result<(), CaError> {
        let made = self.trust(ca, plan);
        conditions.push(condition(
            "MeshTrustCreated",
            made.as_ref().map(|()| "MeshTrustCreated"),
            "proxies have been sent the trust bundle",
        ));
        made.map_err(CaError::Condition)
    }

    /// Has the MeshTrust of the identity, which has its name, tell of these certificates.
    fn trust(&self, ca: &str, plan: &mut Plan) -> Result<(), Failure> {
        let kri = Some(Kri::of(self.identity).to_string());
        let key = Key::new(Kind::MeshTrust, self.identity.mesh(), self.identity.name());
        let stored = self.world.get(&key);
        if stored.is_some_and(|r| is_from_global(r)) {
            let why = format!(
                "{key} is of the global control plane: rename it there, or set meshTrustCreation \
                 to Disabled"
            );
            return if self.is_spread(ca) {
                Ok(())
            } else {
                Err(("MeshTrustCreationError", why))
            };
        }
        let mut trust = MeshTrust::default();
        if let Some(resource) = stored {
            let status: MeshTrustStatus =
                serde_json::from_value(resource.status.parsed()).unwrap_or_default();
            match resource.view::<MeshTrust>() {
                Some(known) if known.trust_domain == self.domain => trust = known.clone(),
                _ if status.origin.is_some_and(|o| o.kri == kri) => {}
                _ => {
                    return Err((
                        "MeshTrustCreationError",
                        format!("{key} is of another trust domain"),
                    ));
                }
            }
        }
        // A write would be undone from the custom resource, such as the one that Kuma has left.
        // This zone's proxies also get the CA from the identity's status.
        if stored.is_some_and(|r| r.kubernetes_uid().is_some()) {
            return Ok(());
        }
        // What an earlier version copied along with the certificates does not stay.
        let is_clean = trust.pems().all(|pem| !pem.contains("PRIVATE KEY"));
        let has_ca = trust.authorities().contains(ca);
        if has_ca && is_clean {
            return Ok(());
        }
        for pem in trust
            .ca_bundles
            .iter_mut()
            .flatten()
            .filter_map(|b| b.pem.as_mut())
            .filter(|p| p.value.contains("PRIVATE KEY"))
        {
            pem.value = certificates(&pem.value);
        }
        trust.trust_domain.clone_from(&self.domain);
        if !has_ca {
            // Certificates of an earlier CA stay good until they end.
            trust.ca_bundles.get_or_insert_default().push(CaBundle {
                kind: CaBundleType::Pem,
                pem: Some(Pem {
                    value: ca.to_owned(),
                }),
            });
        }
        let status = MeshTrustStatus {
            origin: Some(Origin { kri }),
        };
        plan.ops.push(Op::Put(Put {
            status: Some(Json::from_value(&json!(status))),
            // It outlives the identity: its certificates are in use until proxies have others.
            owner: Some(self.mesh.key.clone()),
            expect: stored.map_or(Expect::Absent, |r| Expect::Version(r.version)),
            ..Put::new(
                key,
                stored.map(|r| r.labels.clone()).unwrap_or_default(),
                Json::from_value(&json!(trust)),
            )
        }));
        Ok(())
    }

    /// Of proxies with a certificate. One that is away from the control plane still shows it to
    /// others.
    fn holders(&self) -> impl Iterator<Item = &DataplaneInsight> {
        let all = self
            .world
            .list_in(Kind::DataplaneInsight, self.identity.mesh())
            .filter_map(|r| r.view::<DataplaneInsight>());
        all.inspect(|_| budget::steps(2))
            .filter(|i| i.has_certificate())
    }

    /// Of those that can acknowledge something.
    fn insights(&self) -> impl Iterator<Item = &DataplaneInsight> {
        self.holders().filter(|i| i.is_online())
    }

    /// Everybody who has a certificate knows the next terms, as far as they can be waited for.
    fn is_known(&self, terms: &Terms, memory: &mut Memory, plan: &mut Plan) -> bool {
        let (at, now) = self.now;
        let notice = notice(terms);
        let has_zones = self.concerns_other_zones();
        if self.awaits_global(terms) {
            // However long it takes: other zones would refuse its certificates.
            memory.told.remove(&self.identity.key);
            return false;
        }
        let told = memory
            .told
            .entry(self.identity.key.clone())
            .or_insert_with(|| (notice.clone(), now));
        if told.0 != notice {
            *told = (notice.clone(), now);
        }
        let age = now.saturating_duration_since(told.1);
        let knows = |i: &DataplaneInsight| {
            i.mtls
                .as_ref()
                .is_some_and(|m| m.notices.iter().any(|n| **n == *notice))
        };
        let head_start = if has_zones {
            HEAD_START_OF_ZONES
        } else {
            HEAD_START
        };
        let end = if age < head_start {
            head_start
        } else {
            TRUST_TIMEOUT
        };
        if age >= TRUST_TIMEOUT || (age >= head_start && self.insights().all(knows)) {
            return true;
        }
        plan.run_again_at(later(at, end - age));
        false
    }
}

#[cfg(test)]
mod tests;
