//! What becomes of a resource that leaves its cluster, and who gets it.

use super::{
    canonical::canonical,
    instances,
    item::Item,
    rules::{Direction, has_flags, hashed_name},
    tunnels,
    withheld::Withheld,
};
use crate::zones::{keeps_name, may_cross};
use ikada_model::{
    Json, JsonExt, Key, Kind, Labels, Resource, kind::kds, labels, policy::reach,
    release::OPTIONAL_TARGET,
};
use ikada_pki::token::{KeyScope, public_key_pem};
use ikada_world::{World, secrets};
use serde_json::Value;

/// The feature of a receiver that takes names with a hash.
pub const HASH_SUFFIX: &str = "hash-suffix";
const MULTI_ZONE_SELECTOR: &str = "hg-mz-selector";
const PRODUCER_POLICIES: &str = "producer-policy-flow";
/// What a receiver of this version understands.
pub const FEATURES: [&str; 5] = [
    "zone-token",
    HASH_SUFFIX,
    MULTI_ZONE_SELECTOR,
    PRODUCER_POLICIES,
    OPTIONAL_TARGET,
];

/// Which zones get a resource.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Audience {
    /// Where it came from.
    except: Option<String>,
    only: Option<String>,
    features: Vec<&'static str>,
}

impl Audience {
    /// Whether a zone with these features gets the resource.
    pub fn includes(&self, zone: &str, features: &[&str]) -> bool {
        self.except.as_deref() != Some(zone)
            && self.only.as_deref().is_none_or(|only| only == zone)
            && self.features.iter().all(|needed| features.contains(needed))
    }
}

/// A resource in the form in which it leaves.
pub struct Exported {
    /// What the receivers get.
    pub item: Item,
    /// The item's spec as a tree.
    pub spec: Value,
    /// Which zones get it from a global.
    pub audience: Audience,
}

/// Of the resources that get the same name on the other side, the one with the lowest rank is sent.
/// No zone takes the place of the global's own, and no label the place of a resource that has this
/// name.
pub fn rank(source: &Key, item: &Item, audience: &Audience) -> impl Ord + use<> {
    let shown = item.labels.get(labels::DISPLAY_NAME);
    let is_renamed = shown.is_some_and(|shown| **shown != *source.name);
    let is_from_a_zone = audience.except.is_some();
    (
        is_from_a_zone,
        *source != item.key,
        is_renamed,
        source.clone(),
    )
}

/// Who sends.
pub struct Exporter {
    /// Which way it sends.
    pub direction: Direction,
    /// Its name, if it is a zone.
    pub zone: String,
    /// Labels that begin like this stay at home.
    pub skip_prefixes: Vec<String>,
    /// What a zone keeps to itself. It is empty on a global.
    pub withheld: Withheld,
}

/// Whether a resource has the label that keeps it in its control plane.
pub fn is_kept_local(resource: &Resource) -> bool {
    resource.label(labels::KDS_SYNC) == Some("disabled")
}

/// Whether a Zone is disabled, so that no other zone gets its resources.
pub fn is_disabled(zone: &Resource) -> bool {
    zone.spec.value().get("enabled") == Some(&Value::Bool(false))
}

/// A policy of a Kubernetes namespace about services of that namespace alone: it holds for their
/// clients in all zones.
fn is_producer(r: &Resource, spec: &Value) -> bool {
    let is_own = |to: &Value| {
        let field = |name: &str| to["targetRef"][name].text();
        let is_by_labels = reach::are_labels_of_producer(r.namespace(), &to["targetRef"]["labels"]);
        matches!(field("kind"), "MeshService" | "MeshHTTPRoute")
            && (is_by_labels || !field("name").is_empty())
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
    /// The exporter of a global that leaves out the labels with these prefixes.
    pub fn of_global(skip_prefixes: &[String]) -> Exporter {
        Exporter {
            direction: Direction::ToZone,
            zone: String::new(),
            skip_prefixes: skip_prefixes.to_vec(),
            withheld: Withheld::default(),
        }
    }

    /// The exporter of the zone with this name, which keeps no policy to itself.
    pub fn of_zone(zone: &str) -> Exporter {
        Exporter {
            direction: Direction::ToGlobal,
            zone: zone.to_owned(),
            ..Exporter::of_global(&[])
        }
    }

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
        } else if r.kind() == Kind::MeshService {
            all.remove(labels::INSTANCES);
            if let Some(counts) = instances::counts(world, r) {
                all.insert(labels::INSTANCES.to_owned(), counts.to_string());
            }
        }
        all
    }

    /// `None`: it stays here.
    pub fn export(&self, world: &World, r: &Resource) -> Option<Exported> {
        let kind = r.kind();
        let is_zone = self.direction == Direction::ToGlobal;
        if !self.direction.carries(kind)
            || is_kept_local(r)
            || (is_zone
                && r.label(labels::ORIGIN)
                    .is_some_and(|origin| origin != "zone"))
        {
            return None;
        }
        let (mut key, mut spec) = public_half(r)
            .or_else(|| may_cross(&r.key).then(|| (r.key.clone(), r.spec.parsed())))?;
        self.withheld.note_in(r, &mut spec);
        // What cannot be read goes as it is: the receiver refuses it, says why, and keeps what it
        // has.
        let mut spec = canonical(kind, &spec).unwrap_or(spec);
        if kind.descriptor().insight {
            drop_generations(&mut spec);
        }
        if kind == Kind::ZoneIngress && !is_zone {
            tunnels::keep_only_key(world, r, &mut spec);
        }
        // Kuma does not confine a producer's labels to its namespace.
        if is_producer(r, &spec) {
            reach::pin_targets(r.namespace(), &mut spec);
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
        Some(Exported {
            item,
            spec,
            audience,
        })
    }
}
