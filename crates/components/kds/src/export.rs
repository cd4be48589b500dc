//! What becomes of a resource that leaves its cluster, and who gets it.

use crate::{
    item::Item,
    kuma::codec::EncodeError,
    rules::{Direction, attribute, has_flags, hashed_name, keeps_name, may_cross},
};
use bytes::Bytes;
use ikada_admission::synced;
use ikada_model::{Json, JsonExt, Key, Kind, Labels, Resource, kind::kds, labels};
use ikada_pki::token::{KeyScope, public_key_pem};
use ikada_world::{World, secrets};
use serde_json::Value;
use std::sync::OnceLock;

pub(crate) const HASH_SUFFIX: &str = "hash-suffix";
const MULTI_ZONE_SELECTOR: &str = "hg-mz-selector";
const PRODUCER_POLICIES: &str = "producer-policy-flow";
const OPTIONAL_TARGET: &str = "optional-top-level-target-ref";
/// What a receiver of this version understands.
pub(crate) const FEATURES: [&str; 5] = [
    "zone-token",
    HASH_SUFFIX,
    MULTI_ZONE_SELECTOR,
    PRODUCER_POLICIES,
    OPTIONAL_TARGET,
];

/// Which zones get a resource.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Audience {
    /// Where it came from.
    except: Option<String>,
    only: Option<String>,
    features: Vec<&'static str>,
}

impl Audience {
    pub fn includes(&self, zone: &str, features: &[&str]) -> bool {
        self.except.as_deref() != Some(zone)
            && self.only.as_deref().is_none_or(|only| only == zone)
            && self.features.iter().all(|needed| features.contains(needed))
    }

    pub fn is_from_a_zone(&self) -> bool {
        self.except.is_some()
    }
}

/// A resource as all receivers get it.
pub(crate) struct Entry {
    pub item: Item,
    /// Of what the receiver stores.
    pub fingerprint: u64,
    /// The entry of the log that wrote it.
    pub version: u64,
    pub audience: Audience,
    /// Encoded when the first receiver of that protocol needs it.
    pub for_kuma: OnceLock<Result<Bytes, EncodeError>>,
    pub for_ikada: OnceLock<Bytes>,
}

impl Entry {
    /// `spec` is the item's spec as a tree. `from_zone` is the zone that sends it to the global,
    /// which writes that name into the specs of proxies.
    pub fn new(
        item: Item,
        mut spec: Value,
        version: u64,
        audience: Audience,
        from_zone: Option<&str>,
    ) -> Entry {
        let kind = item.key.kind;
        let is_rewritten = from_zone.is_some_and(|zone| {
            attribute(kind, &mut spec, zone) || matches!(kind, Kind::ZoneIngress | Kind::ZoneEgress)
        });
        let fingerprint = if is_rewritten {
            Item {
                spec: Json::from_value(&spec),
                ..item.clone()
            }
            .fingerprint()
        } else {
            item.fingerprint()
        };
        Entry {
            item,
            fingerprint,
            version,
            audience,
            for_kuma: OnceLock::new(),
            for_ikada: OnceLock::new(),
        }
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.item == other.item && self.audience == other.audience
    }
}

impl Eq for Entry {}

/// Who sends.
pub(crate) struct Exporter {
    pub direction: Direction,
    /// Its name, if it is a zone.
    pub zone: String,
    /// Labels that begin like this stay at home.
    pub skip_prefixes: Vec<String>,
}

pub(crate) fn is_disabled(zone: &Resource) -> bool {
    zone.spec.value().get("enabled") == Some(&Value::Bool(false))
}

/// A policy of a Kubernetes namespace about services of that namespace alone: it holds for their
/// clients in all zones.
fn is_producer(r: &Resource, spec: &Value) -> bool {
    let is_own = |to: &Value| {
        let field = |name: &str| to["targetRef"][name].text();
        matches!(field("kind"), "MeshService" | "MeshHTTPRoute")
            && !field("name").is_empty()
            && ["", r.namespace()].contains(&field("namespace"))
    };
    r.label(labels::POLICY_ROLE) == Some("producer")
        && !r.namespace().is_empty()
        && ["from", "rules"]
            .iter()
            .all(|list| spec[list].as_array().is_none_or(Vec::is_empty))
        && spec["to"]
            .as_array()
            .is_some_and(|to| !to.is_empty() && to.iter().all(is_own))
}

fn audience(world: &World, r: &Resource, spec: &Value) -> Option<Audience> {
    let kind = r.kind();
    let mut audience = Audience::default();
    if kind.is_target_ref_policy() && spec["targetRef"].is_null() {
        audience.features.push(OPTIONAL_TARGET);
    }
    if kind == Kind::HostnameGenerator && !spec["selector"]["meshMultiZoneService"].is_null() {
        audience.features.push(MULTI_ZONE_SELECTOR);
    }
    if r.label(labels::ORIGIN)
        .is_none_or(|origin| origin == "global")
    {
        return has_flags(kind, kds::G2Z).then_some(audience);
    }
    let zone = r
        .label(labels::ZONE)
        .or_else(|| r.name().split('.').next())?;
    if !has_flags(kind, kds::SYNCED_ACROSS_ZONES)
        || world
            .find(Kind::Zone, "", zone)
            .is_some_and(|z| is_disabled(z))
    {
        return None;
    }
    if kind.is_target_ref_policy() {
        let target = is_producer(r, spec).then(|| &spec["targetRef"])?;
        audience.features.push(PRODUCER_POLICIES);
        audience.only = target["tags"][labels::ZONE]
            .as_str()
            .filter(|_| target["kind"] == "MeshSubset")
            .map(str::to_owned);
    }
    Some(Audience {
        except: Some(zone.to_owned()),
        ..audience
    })
}

/// Zones check zone tokens, and cannot issue them.
fn public_half(r: &Resource) -> Option<(Key, Value)> {
    let serial = r
        .name()
        .strip_prefix(&KeyScope::Zone.prefix())
        .filter(|_| r.kind() == Kind::GlobalSecret)?;
    let pem = public_key_pem(&secrets::data(r)?).ok()?;
    let name = format!("{}{serial}", KeyScope::Zone.public_prefix()?);
    Some((
        Key::new(Kind::GlobalSecret, "", &name),
        secrets::spec(pem.as_bytes()).parsed(),
    ))
}

/// The proxy of an insight: both have to get the same name.
fn subject<'a>(world: &'a World, r: &Resource) -> Option<&'a Resource> {
    let kind = match r.kind() {
        Kind::DataplaneInsight => Kind::Dataplane,
        Kind::ZoneIngressInsight => Kind::ZoneIngress,
        Kind::ZoneEgressInsight => Kind::ZoneEgress,
        _ => return None,
    };
    world
        .get(&Key {
            kind,
            ..r.key.clone()
        })
        .map(|proxy| &**proxy)
}

/// That counter grows while nothing happens.
fn drop_generations(insight: &mut Value) {
    for subscription in insight
        .get_mut("subscriptions")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        subscription.remove("generation");
    }
}

impl Exporter {
    fn labels(&self, world: &World, r: &Resource) -> Labels {
        let mut all = r.labels.clone();
        if let Some(proxy) = subject(world, r) {
            let naming = [labels::DISPLAY_NAME, labels::NAMESPACE].into_iter();
            all.extend(
                naming.filter_map(|name| Some((name.to_owned(), proxy.label(name)?.to_owned()))),
            );
        }
        all.retain(|name, _| {
            !self
                .skip_prefixes
                .iter()
                .any(|prefix| name.starts_with(prefix))
        });
        all.remove(labels::KUBERNETES_UID);
        all.insert(
            labels::ORIGIN.to_owned(),
            self.direction.origin().to_owned(),
        );
        if self.direction == Direction::ToGlobal {
            all.insert(labels::ZONE.to_owned(), self.zone.clone());
            all.remove(labels::GRACE_PERIOD);
        }
        all
    }

    /// `None`: it stays here.
    pub fn entry(&self, world: &World, r: &Resource) -> Option<Entry> {
        let kind = r.kind();
        let is_zone = self.direction == Direction::ToGlobal;
        if r.label(labels::KDS_SYNC) == Some("disabled")
            || (is_zone
                && r.label(labels::ORIGIN)
                    .is_some_and(|origin| origin != "zone"))
        {
            return None;
        }
        let (mut key, spec) = public_half(r)
            .or_else(|| may_cross(&r.key).then(|| (r.key.clone(), r.spec.parsed())))?;
        // What cannot be read goes as it is: the receiver refuses it, says why, and keeps what it
        // has.
        let mut spec = synced::canonical(kind, &spec).unwrap_or(spec);
        if kind.descriptor().insight {
            drop_generations(&mut spec);
        }
        let audience = if is_zone {
            Audience::default()
        } else {
            audience(world, r, &spec)?
        };
        let mut labels = self.labels(world, r);
        if key != r.key || !keeps_name(kind) {
            let shown = labels.entry(labels::DISPLAY_NAME.to_owned()).or_default();
            if shown.is_empty() {
                r.name().clone_into(shown);
            }
        }
        if !keeps_name(kind) {
            key.name = hashed_name(&key, &labels).into();
        }
        let status = self
            .direction
            .carries_status(kind)
            .then(|| Json::from_value(&world.status_of(r)));
        let item = Item {
            key,
            labels,
            spec: Json::from_value(&spec),
            status,
        };
        Some(Entry::new(
            item,
            spec,
            r.version,
            audience,
            is_zone.then_some(self.zone.as_str()),
        ))
    }
}
