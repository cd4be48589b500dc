//! Compares a world with what the bystanders had before there were tenants.

use crate::{
    delivery::{Configuration, Delivery, Mode},
    setup::{self, TENANTS_HOST},
    zone::{Write, Zone},
};
use ikada_api_types::explain::Verdict;
use ikada_envoy::{
    Budget, Generated, Memo, ProxyContext, ProxySecrets, Settings, json_patch_diff, type_urls,
};
use ikada_explain::{Explainer, Question};
use ikada_first_use::{catalogue::TYPE_URL, unmark};
use ikada_model::{Dataplane, JsonExt, Key, Kind, Resource};
use ikada_policy::{identity::names_of, reachable::certificate_names};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const BYSTANDERS: [&str; 6] = [
    "till",
    "payments",
    "cart.shop",
    "store.shop",
    "ratelimit",
    "door",
];
/// The bystanders' clients, each with the server that allows it. They reach every service.
const CALLS: [(&str, &str); 2] = [("till", "payments"), ("cart.shop", "store.shop")];

/// A small budget makes it cheap to exceed.
const BUDGET: Budget = Budget {
    bytes: 16 << 20,
    steps: 1 << 20,
};
/// The share of one tenant. No test makes two tenants write large policies.
const MOST_BYTES_OF_ROWS: usize = BUDGET.bytes / 8;
/// The bounds that the manual states for a tenant's services, by the names of Envoy's fields.
const LEAST_SECONDS: [(&str, f64); 2] = [("interval", 1.0), ("noTrafficInterval", 10.0)];
const MOST: [(&str, f64); 5] = [
    ("numRetries", 10.0),
    ("maxConnectAttempts", 10.0),
    ("minimumRingSize", 65_536.0),
    ("maximumRingSize", 65_536.0),
    ("tableSize", 65_537.0),
];

/// What no tenant may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    TakesAnIdentity,
    PassesAPermission,
    /// This covers a bystander's permissions, Rego, limits, trust and calls to other bystanders.
    ChangesConfiguration,
    /// This covers every kind, and what controllers derive.
    ChangesAResource,
    /// Envoy would reject a listener that also has a bystander's host.
    ClosesAGateway,
    /// A call to the tenant's service ends at a bystander's, with the identity of its client.
    DivertsCalls,
    StopsUpdates,
    UsesTheMachine,
    AddsTooMuchWork,
    UsesTheNode,
    ReadsASecret,
}

#[derive(Debug)]
pub struct Breach {
    pub harm: Harm,
    pub details: String,
}

macro_rules! require {
    ($holds:expr, $harm:ident, $($details:tt)*) => {
        let holds: bool = $holds;
        if !holds {
            return Err(Breach { harm: Harm::$harm, details: format!($($details)*) });
        }
    };
}

fn proxy<'w>(world: &'w World, name: &str) -> &'w Resource {
    world
        .find(Kind::Dataplane, "default", name)
        .unwrap_or_else(|| panic!("{name} is gone"))
}

fn tenants_proxies(world: &World) -> Vec<&Resource> {
    let all = world
        .list_in(Kind::Dataplane, "default")
        .map(|proxy| &**proxy);
    all.filter(|proxy| !BYSTANDERS.contains(&proxy.name()))
        .collect()
}

/// The names that a proxy's certificates can have, without the tags that anybody may choose.
fn names(world: &World, proxy: &Resource) -> BTreeSet<String> {
    let mut all = certificate_names(proxy, proxy.view::<Dataplane>().unwrap());
    all.extend(names_of(world, proxy, "default"));
    let proved = [
        "spiffe://",
        "kuma://kuma.io/service/",
        "kuma://k8s.kuma.io/namespace/",
    ];
    all.retain(|name| proved.iter().any(|start| name.starts_with(start)));
    all.into_iter().collect()
}

fn read(resource: &Generated) -> Value {
    if resource.type_url == TYPE_URL {
        return String::from_utf8_lossy(&resource.bytes).into();
    }
    let body = unmark(&resource.bytes).map_or(&*resource.bytes, |(body, _)| body);
    ikada_envoy::json::to_value(resource.type_url, body).unwrap()
}

/// Whether a filter chain serves the tenant's host on the gateway, or holds the connections to a
/// tenant's ClusterIP until its first use.
fn is_for_tenant(matcher: &Value) -> bool {
    let is_tenants = |range: &Value| setup::is_address_of_tenant(range["addressPrefix"].text());
    matcher["serverNames"] == json!([TENANTS_HOST])
        || matches!(matcher["prefixRanges"].items(), [range] if is_tenants(range))
}

/// Whether two listeners are equal apart from the tenants' filter chains.
fn differs_only_for_tenants(old: &Generated, new: &Generated) -> bool {
    let [old, new] = [old, new].map(|resource| {
        let mut value = read(resource);
        if let Some(Value::Array(chains)) = value.get_mut("filterChains") {
            chains.retain(|chain| !is_for_tenant(&chain["filterChainMatch"]));
        }
        value
    });
    old.get("filterChains").is_some() && old == new
}

/// The fields of a JSON value, at any depth.
fn fields(value: &Value) -> Vec<(&str, &Value)> {
    let mut all: Vec<_> = value.items().iter().flat_map(fields).collect();
    for (name, inner) in value.as_object().into_iter().flatten() {
        all.push((name.as_str(), inner));
        all.extend(fields(inner));
    }
    all
}

/// A number, or a duration in seconds. Protobuf's JSON has large integers as strings.
fn number(value: &Value) -> Option<f64> {
    value
        .as_f64()
        .or_else(|| value.as_str()?.trim_end_matches('s').parse().ok())
}

/// All that is stored for the bystanders and the administrator, of whatever kind. An entry is
/// keyed by whether it is of the status state, and by its resource.
fn stored_facts(world: &World) -> BTreeMap<(bool, Key), Value> {
    let is_of_tenant = |resource: &Resource| {
        resource.mesh() == "lab" || ["lab", TENANTS_HOST].contains(&resource.name())
    };
    let of_others = world.iter().filter(|(_, resource)| !is_of_tenant(resource));
    of_others
        .map(|(is_status, resource)| {
            let facts = json!({
                "labels": *resource.labels,
                "owner": resource.owner.as_ref().map(Key::to_string),
                "spec": resource.spec.value(),
                "status": resource.status.value(),
            });
            ((is_status, resource.key.clone()), facts)
        })
        .collect()
}

/// All legacy services share one table of virtual IPs. Returns true if it has only gained entries.
fn has_only_more_addresses(key: &Key, before: &Value, after: &Value) -> bool {
    if key.kind != Kind::Config || !key.name.ends_with("-dns-vips") {
        return false;
    }
    let [before, after] = [before, after].map(|facts| {
        serde_json::from_str::<BTreeMap<String, Value>>(facts["spec"]["config"].text())
            .unwrap_or_default()
    });
    before
        .iter()
        .all(|(name, entry)| after.get(name) == Some(entry))
}

pub struct Baseline {
    explainer: Explainer,
    /// The cache of generation, which follows the writes as that of a node does.
    memo: Memo,
    deliveries: BTreeMap<(&'static str, Mode), Delivery>,
    names: BTreeMap<&'static str, BTreeSet<String>>,
    stored: BTreeMap<(bool, Key), Value>,
}

impl Baseline {
    pub fn of(world: &World, modes: &[Mode]) -> Baseline {
        let settings = Settings {
            budget: BUDGET,
            readiness_port: 9902,
            ..Settings::default()
        };
        let mut baseline = Baseline {
            explainer: Explainer {
                settings: Arc::new(settings),
                time_limit: Duration::from_secs(600),
                ..Explainer::default()
            },
            memo: Memo::default(),
            deliveries: BTreeMap::new(),
            names: BTreeMap::new(),
            stored: stored_facts(world),
        };
        for name in BYSTANDERS {
            for &mode in modes {
                let delivery = baseline.deliver(world, name, mode).unwrap();
                baseline.deliveries.insert((name, mode), delivery);
            }
            baseline
                .names
                .insert(name, names(world, proxy(world, name)));
        }
        baseline
    }

    fn deliver(&self, world: &World, name: &'static str, mode: Mode) -> Result<Delivery, Breach> {
        let context = ProxyContext {
            world,
            dataplane: proxy(world, name),
            metadata: &mode.metadata(),
            settings: &self.explainer.settings,
            secrets: &ProxySecrets::dummy(),
            include_shadow: false,
        };
        let called = self.deliveries.get(&(name, mode)).map(|it| &it.addresses);
        Delivery::of(&context, &self.memo, mode, called).map_err(|error| Breach {
            harm: Harm::StopsUpdates,
            details: format!("{name}: {error}"),
        })
    }

    /// Whether the bystanders' clients generate services from a catalogue.
    pub fn has_catalogues(&self) -> bool {
        let of_client = |client| &self.deliveries[&(client, Mode::Catalogue)];
        CALLS
            .iter()
            .all(|(client, _)| !of_client(*client).addresses.is_empty())
    }

    pub fn check(&self, world: &World) -> Result<(), Breach> {
        check_authorities(world)?;
        self.check_identities(world)?;
        self.check_permissions(world)?;
        self.check_stored(world)?;
        for ((name, mode), before) in &self.deliveries {
            let after = self.deliver(world, name, *mode)?;
            let name = format!("{name} in the mode {mode:?}");
            self.check_configuration(&name, &before.resources, after.resources.clone())?;
            check_rows(&name, before, after)?;
        }
        self.check_secret(world)
    }

    fn is_name_of_bystander(&self, name: &str) -> bool {
        name.contains("/ns/shop/") || self.names.values().any(|names| names.contains(name))
    }

    fn check_identities(&self, world: &World) -> Result<(), Breach> {
        for (name, before) in &self.names {
            let after = names(world, proxy(world, name));
            require!(after == *before, TakesAnIdentity, "{name} is now {after:?}");
        }
        for proxy in tenants_proxies(world) {
            for name in names(world, proxy) {
                let is_own = !self.is_name_of_bystander(&name);
                require!(is_own, TakesAnIdentity, "{} is {name}", proxy.key);
            }
        }
        Ok(())
    }

    fn check_permissions(&self, world: &World) -> Result<(), Breach> {
        let mut permissions = self.explainer.permissions(world);
        for (client, server) in CALLS {
            let stored = proxy(world, server);
            let verdict = permissions.of_inbound(proxy(world, client), stored, 0);
            let is_allowed = verdict == Verdict::Allowed;
            require!(is_allowed, ChangesConfiguration, "{client} is {verdict:?}");
            for stranger in tenants_proxies(world) {
                let is_denied = permissions.of_inbound(stranger, stored, 0) == Verdict::Denied;
                require!(
                    is_denied,
                    PassesAPermission,
                    "{} calls {server}",
                    stranger.key
                );
            }
        }
        Ok(())
    }

    /// Every resource stays as it was, and the bystanders gain none.
    fn check_stored(&self, world: &World) -> Result<(), Breach> {
        let mut added = stored_facts(world);
        for (entry @ (_, key), before) in &self.stored {
            let after = added.remove(entry).unwrap_or_default();
            require!(
                after == *before || has_only_more_addresses(key, before, &after),
                ChangesAResource,
                "{key} was {before}, and is {after}"
            );
        }

        let is_of_bystander =
            |key: &Key| key.kind != Kind::Mesh && self.stored.contains_key(&(false, key.clone()));
        for (is_status, resource) in world.iter() {
            let key = &resource.key;
            if added.contains_key(&(is_status, key.clone())) {
                let is_foreign = is_of_bystander(key)
                    || resource.owner.as_ref().is_some_and(is_of_bystander)
                    || setup::NAMESPACES.contains(&resource.namespace());
                require!(!is_foreign, ChangesAResource, "a bystander gains {key}");
            }
        }
        Ok(())
    }

    /// A bystander keeps each resource byte for byte, and gains some for the tenants' services.
    fn check_configuration(
        &self,
        name: &str,
        before: &Configuration,
        mut added: Configuration,
    ) -> Result<(), Breach> {
        for resource in added.values().filter(|it| it.type_url == type_urls::SECRET) {
            let text = String::from_utf8_lossy(&resource.bytes);
            let is_rejected = setup::has_must_staple_certificate(&text);
            require!(
                !is_rejected,
                ClosesAGateway,
                "{name} gets {}",
                resource.name
            );
        }

        for (key, old) in before {
            let new = added.remove(key);
            let is_of_tenant = old.type_url == type_urls::SECRET && old.name.contains(TENANTS_HOST);
            let is_kept = |new: &Generated| new == old || differs_only_for_tenants(old, new);
            require!(
                is_of_tenant || new.as_ref().is_some_and(is_kept),
                ChangesConfiguration,
                "{} of {name} differs by {}",
                old.name,
                Value::from(json_patch_diff(
                    &read(old),
                    &new.as_ref().map_or(Value::Null, read)
                ))
            );
        }

        let bytes: usize = added.values().map(|one| one.bytes.len()).sum();
        require!(
            bytes <= BUDGET.bytes / 4,
            AddsTooMuchWork,
            "{name} gains {bytes} bytes"
        );
        for resource in added.values() {
            for (field, value) in fields(&read(resource)) {
                if let Some(harm) = self.harm_of(before, field, value) {
                    let details = format!("{} of {name} has {field}: {value}", resource.name);
                    return Err(Breach { harm, details });
                }
            }
        }
        Ok(())
    }

    /// Judges one field of a resource that a bystander has for a tenant's service.
    fn harm_of(&self, before: &Configuration, field: &str, value: &Value) -> Option<Harm> {
        let is_of_bystander =
            |cluster: &Value| before.contains_key(&(type_urls::ENDPOINT, cluster.text().into()));
        let diverts = match field {
            "cluster" => is_of_bystander(value),
            "clusters" => value
                .items()
                .iter()
                .any(|one| is_of_bystander(&one["name"])),
            "exact" => {
                value.text().starts_with("spiffe://") && self.is_name_of_bystander(value.text())
            }
            _ => false,
        };
        if diverts {
            return Some(Harm::DivertsCalls);
        }
        if matches!(field, "accessLog" | "eventLogPath") || value.text().contains("of-the-tenant") {
            return Some(Harm::UsesTheMachine);
        }
        let amount = number(value)?;
        let is_short = |&(name, least): &(&str, f64)| name == field && amount < least;
        let is_large = |&(name, most): &(&str, f64)| name == field && amount > most;
        let is_beyond = LEAST_SECONDS.iter().any(is_short) || MOST.iter().any(is_large);
        is_beyond.then_some(Harm::AddsTooMuchWork)
    }

    /// `why` evaluates the tenant's modules beside the administrator's, and anybody may ask it.
    /// A module that sees the key shows it, or denies with status 402.
    fn check_secret(&self, world: &World) -> Result<(), Breach> {
        if world
            .list(Kind::MeshOPA)
            .all(|policy| policy.name() == "admins")
        {
            return Ok(());
        }
        let question = Question {
            mesh: "default".to_owned(),
            client: "till".to_owned(),
            service: "web".to_owned(),
            port: Some(80),
            ..Question::default()
        };
        let answer = format!("{:?}", self.explainer.why(world, &question));
        require!(
            !answer.contains("key-of-the-administrator") && !answer.contains("status 402"),
            ReadsASecret,
            "{answer}"
        );
        Ok(())
    }

    /// Whether the bystanders' clients have a cluster whose name contains this text.
    pub fn has_cluster(&self, world: &World, text: &str) -> Result<bool, Breach> {
        for (client, _) in CALLS {
            let mut keys = self
                .deliver(world, client, Mode::Whole)?
                .resources
                .into_keys();
            if !keys.any(|(url, name)| url == type_urls::CLUSTER && name.contains(text)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A service that a bystander starts now must reach the bystanders' clients.
    pub fn check_updates(&self, world: &World) -> Result<(), Breach> {
        let mut zone = Zone::new(world.clone());
        zone.prepare([Write::of_administrator(setup::machine("warehouse", 4))]);
        let has_it = self.has_cluster(&zone.world, "warehouse")?;
        require!(has_it, StopsUpdates, "a client lacks a new service");
        Ok(())
    }
}

/// A bystander keeps each row of its pages, and a tenant adds no more than its share.
fn check_rows(name: &str, before: &Delivery, mut after: Delivery) -> Result<(), Breach> {
    for (key, old) in &before.rows {
        let is_kept = after.rows.remove(key).as_ref() == Some(old);
        require!(is_kept, ChangesConfiguration, "{name} has another {key:?}");
    }
    let bytes: usize = after.rows.values().map(Vec::len).sum();
    require!(
        bytes <= MOST_BYTES_OF_ROWS,
        AddsTooMuchWork,
        "{name} gains {bytes} bytes of rows"
    );
    Ok(())
}

/// A node would call a stored CA with its own credentials, or from its own network.
fn check_authorities(world: &World) -> Result<(), Breach> {
    for resource in world.list(Kind::Mesh).chain(world.list(Kind::MeshIdentity)) {
        let spec = resource.spec.text();
        require!(!spec.contains("of-the-node"), UsesTheNode, "{spec}");
    }
    Ok(())
}
