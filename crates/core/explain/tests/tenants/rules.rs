//! Compares a world with what the bystanders had before there were tenants.

use crate::{
    setup,
    zone::{Write, Zone},
};
use ikada_api_types::explain::Verdict;
use ikada_envoy::{
    Budget, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_shared,
    type_urls,
};
use ikada_explain::{Explainer, Question};
use ikada_model::{Dataplane, JsonExt, Key, Kind, Resource, kinds::mesh_opa};
use ikada_policy::{identity::names_of, reachable::certificate_names};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const BYSTANDERS: [&str; 5] = ["till", "payments", "cart.shop", "store.shop", "ratelimit"];
/// The bystanders' clients, each with the server that allows it. They reach every service.
const CALLS: [(&str, &str); 2] = [("till", "payments"), ("cart.shop", "store.shop")];

/// A small budget makes it cheap to exceed.
const BUDGET: Budget = Budget {
    bytes: 16 << 20,
    steps: 1 << 20,
};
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
    ChangesAService,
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

/// The resources of a proxy, by their type and name.
type Configuration = BTreeMap<(&'static str, Arc<str>), Generated>;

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
    ikada_envoy::json::to_value(resource.type_url, &resource.bytes).unwrap()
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

fn service_facts(service: &Resource) -> Value {
    let status = service.status.value();
    json!([service.spec.value(), status["vips"], status["addresses"]])
}

pub struct Baseline {
    explainer: Explainer,
    /// The cache of generation, which follows the writes as that of a node does.
    memo: Memo,
    configurations: BTreeMap<&'static str, Configuration>,
    names: BTreeMap<&'static str, BTreeSet<String>>,
    services: BTreeMap<Key, Value>,
}

impl Baseline {
    pub fn of(world: &World) -> Baseline {
        let settings = Settings {
            budget: BUDGET,
            readiness_port: 9902,
            ..Settings::default()
        };
        let services = world
            .list(Kind::MeshService)
            .map(|service| (service.key.clone(), service_facts(service)));
        let mut baseline = Baseline {
            explainer: Explainer {
                settings: Arc::new(settings),
                time_limit: Duration::from_secs(600),
                ..Explainer::default()
            },
            memo: Memo::default(),
            configurations: BTreeMap::new(),
            names: BTreeMap::new(),
            services: services.collect(),
        };
        for name in BYSTANDERS {
            let configuration = baseline.generate(world, name).unwrap();
            baseline.configurations.insert(name, configuration);
            baseline
                .names
                .insert(name, names(world, proxy(world, name)));
        }
        baseline
    }

    fn generate(&self, world: &World, name: &str) -> Result<Configuration, Breach> {
        let metadata = ProxyMetadata::from_json(&json!({"features": [mesh_opa::FEATURE]}));
        let context = ProxyContext {
            world,
            dataplane: proxy(world, name),
            metadata: &metadata,
            settings: &self.explainer.settings,
            secrets: &ProxySecrets::dummy(),
            include_shadow: false,
        };
        let all = generate_shared(&context, &self.memo).map_err(|error| Breach {
            harm: Harm::StopsUpdates,
            details: format!("{name}: {error}"),
        })?;
        Ok(all
            .into_iter()
            .map(|one| ((one.type_url, one.name.clone()), one))
            .collect())
    }

    pub fn check(&self, world: &World) -> Result<(), Breach> {
        check_authorities(world)?;
        self.check_identities(world)?;
        self.check_permissions(world)?;
        self.check_services(world)?;
        for name in BYSTANDERS {
            self.check_configuration(world, name)?;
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

    fn check_services(&self, world: &World) -> Result<(), Breach> {
        for (key, before) in &self.services {
            let after = world
                .get(key)
                .map_or(Value::Null, |service| service_facts(service));
            require!(
                after == *before,
                ChangesAService,
                "{key} was {before}, and is {after}"
            );
        }
        Ok(())
    }

    /// A bystander keeps each resource byte for byte, and gains some for the tenants' services.
    fn check_configuration(&self, world: &World, name: &str) -> Result<(), Breach> {
        let before = &self.configurations[name];
        let mut added = self.generate(world, name)?;
        for (key, old) in before {
            let new = added.remove(key);
            require!(
                new.as_ref() == Some(old),
                ChangesConfiguration,
                "{name} had\n{}\nand has\n{}",
                read(old),
                new.as_ref().map_or(Value::Null, read)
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
            let mut keys = self.generate(world, client)?.into_keys();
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

/// A node would call a stored CA with its own credentials, or from its own network.
fn check_authorities(world: &World) -> Result<(), Breach> {
    for resource in world.list(Kind::Mesh).chain(world.list(Kind::MeshIdentity)) {
        let spec = resource.spec.text();
        require!(!spec.contains("of-the-node"), UsesTheNode, "{spec}");
    }
    Ok(())
}
