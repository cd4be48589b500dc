//! Finds the differences between two canonical configurations.
//!
//! It follows the references from the listeners, so a cluster or a table of routes may have another
//! name on each side, and one that no call can reach is not compared.

use super::{
    config::{ByName, EnvoyConfig},
    intended, permissions,
    report::{ConfigDifference, DifferenceTopic},
};
use ikada_model::JsonExt;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const MAX_SHOWN_BYTES: usize = 200;
/// The lists in which the order of the items has an effect.
const ORDERED: [&str; 4] = ["filters", "httpFilters", "routes", "transportSocketMatches"];
/// The fields that a path leaves out, because they only wrap others.
const WRAPPERS: [&str; 7] = [
    "combinedValidationContext",
    "commonTlsContext",
    "customValidatorConfig",
    "defaultValidationContext",
    "routeConfig",
    "typedConfig",
    "typedExtensionProtocolOptions",
];

/// The names by which the two sides refer to a resource at the same place.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NamePair {
    kumas: String,
    ikadas: String,
}

#[derive(Default)]
struct ConfigDiffer {
    differences: Vec<ConfigDifference>,
    clusters: BTreeSet<NamePair>,
    route_tables: BTreeSet<NamePair>,
    /// The resource that is being compared, and the place in it.
    resource: String,
    path: Vec<String>,
}

fn shown(value: &Value) -> String {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    match text.floor_char_boundary(MAX_SHOWN_BYTES) {
        end if end < text.len() => format!("{}...", &text[..end]),
        _ => text,
    }
}

fn passes_all_inbound_ports(chain: &Value) -> bool {
    let cluster = chain["filters"][0]["typedConfig"]["cluster"].text();
    chain["filterChainMatch"].is_null()
        && cluster.contains("inbound")
        && cluster.contains("passthrough")
}

/// The field by which the items of a list are paired.
fn item_key(list: &str) -> Option<&'static str> {
    match list {
        "filterChains" => Some("filterChainMatch"),
        "virtualHosts" => Some("domains"),
        "routes" => Some("match"),
        "filters"
        | "httpFilters"
        | "listenerFilters"
        | "trustDomains"
        | "virtualDomains"
        | "transportSocketMatches" => Some("name"),
        _ => None,
    }
}

/// The items with their positions, by a unique label.
fn labelled<'a>(list: &str, items: &'a [Value]) -> BTreeMap<String, (usize, &'a Value)> {
    let mut all = BTreeMap::new();
    for (position, item) in items.iter().enumerate() {
        let mut label = match item_key(list).map(|key| &item[key]) {
            None => position.to_string(),
            Some(Value::Null) => "*".to_owned(),
            Some(Value::String(name)) => name.trim_start_matches("envoy.filters.").to_owned(),
            Some(other) => other.to_string(),
        };
        // A second route with the same match gets no request.
        while list != "routes" && all.contains_key(&label) {
            label.push('\'');
        }
        all.entry(label).or_insert((position, item));
    }
    all
}

impl ConfigDiffer {
    fn add(&mut self, topic: DifferenceTopic, text: &str) {
        let message = match self.path.is_empty() || topic == DifferenceTopic::Intended {
            true => text.to_owned(),
            false => format!("{}: {text}", self.path.join(".").replace(".[", "[")),
        };
        self.differences.push(ConfigDifference {
            topic,
            message,
            resource: self.resource.clone(),
        });
    }

    fn compare_resource(
        &mut self,
        topic: DifferenceTopic,
        resource: String,
        kumas: Option<&Value>,
        ikadas: Option<&Value>,
    ) {
        self.resource = resource;
        match (kumas, ikadas) {
            (Some(kumas), Some(ikadas)) => self.compare_values(topic, "", kumas, ikadas),
            (Some(_), None) => self.add(topic, "only Kuma has these"),
            (None, Some(Value::String(_))) if self.resource.ends_with(intended::LOCAL_DOMAIN) => {
                self.add(DifferenceTopic::Intended, intended::LOCAL_NAMES);
            }
            (None, Some(_)) => self.add(topic, "only Ikada has these"),
            (None, None) => {}
        }
    }

    fn compare_by_name(&mut self, kind: &str, kumas: &ByName, ikadas: &ByName) {
        for name in BTreeSet::from_iter(kumas.keys().chain(ikadas.keys())) {
            let resource = format!("{kind} {name}");
            self.compare_resource(
                DifferenceTopic::Routes,
                resource,
                kumas.get(name),
                ikadas.get(name),
            );
        }
    }

    fn compare_values(
        &mut self,
        topic: DifferenceTopic,
        field: &str,
        kumas: &Value,
        ikadas: &Value,
    ) {
        if let Some(explanation) = intended::explanation(field, kumas, ikadas)
            && kumas != ikadas
        {
            return self.add(DifferenceTopic::Intended, explanation);
        }
        let topic = match field {
            "trustedCa" | "trustDomains" => DifferenceTopic::Authorities,
            "transportSocket" | "tlsCertificate" => DifferenceTopic::Identities,
            _ if permissions::is_filter(kumas) || permissions::is_filter(ikadas) => {
                DifferenceTopic::Permissions
            }
            _ => topic,
        };

        match (kumas, ikadas) {
            (Value::String(kumas), Value::String(ikadas))
                if matches!(field, "cluster" | "clusterName" | "routeConfigName") =>
            {
                let references = match field {
                    "routeConfigName" => &mut self.route_tables,
                    _ => &mut self.clusters,
                };
                references.insert(NamePair {
                    kumas: kumas.clone(),
                    ikadas: ikadas.clone(),
                });
            }
            (Value::Object(_), Value::Object(_)) => self.compare_objects(topic, kumas, ikadas),
            (Value::Array(kumas), Value::Array(ikadas)) => {
                self.compare_lists(topic, field, kumas, ikadas);
            }
            (Value::Number(kumas), Value::Number(ikadas)) if kumas.as_f64() == ikadas.as_f64() => {}
            _ if kumas == ikadas => {}
            (_, Value::Null) if passes_all_inbound_ports(kumas) => self.add(
                DifferenceTopic::Permissions,
                "Kuma allows plain text to ports without a Service, and Ikada closes them",
            ),
            (_, Value::Null) => self.add(topic, &format!("only Kuma has {}", shown(kumas))),
            (Value::Null, _) => self.add(topic, &format!("only Ikada has {}", shown(ikadas))),
            _ => self.add(
                topic,
                &format!("Kuma has {}, Ikada {}", shown(kumas), shown(ikadas)),
            ),
        }
    }

    fn compare_objects(&mut self, topic: DifferenceTopic, kumas: &Value, ikadas: &Value) {
        let keys = kumas
            .entries()
            .chain(ikadas.entries())
            .map(|(key, _)| key.as_str());
        let depth = self.path.len();
        for key in BTreeSet::from_iter(keys) {
            match (&kumas[key], &ikadas[key]) {
                // A flag or a member of a set is shown by its name.
                (Value::Bool(true), Value::Null) => {
                    self.compare_values(topic, key, &key.into(), &Value::Null);
                }
                (Value::Null, Value::Bool(true)) => {
                    self.compare_values(topic, key, &Value::Null, &key.into());
                }
                (kumas, ikadas) => {
                    if !WRAPPERS.contains(&key) {
                        self.path.push(key.to_owned());
                    }
                    self.compare_values(topic, key, kumas, ikadas);
                    self.path.truncate(depth);
                }
            }
        }
    }

    fn compare_lists(
        &mut self,
        topic: DifferenceTopic,
        field: &str,
        kumas: &[Value],
        ikadas: &[Value],
    ) {
        let kumas = labelled(field, kumas);
        let ikadas = labelled(field, ikadas);
        let labels = BTreeSet::from_iter(kumas.keys().chain(ikadas.keys()));
        let mut positions = BTreeMap::new();
        for label in labels {
            let kumas = kumas.get(label);
            let ikadas = ikadas.get(label);
            positions.extend(kumas.zip(ikadas).map(|(kumas, ikadas)| (kumas.0, ikadas.0)));

            self.path.push(format!("[{label}]"));
            let kumas = kumas.map_or(&Value::Null, |(_, item)| item);
            let ikadas = ikadas.map_or(&Value::Null, |(_, item)| item);
            self.compare_values(topic, field, kumas, ikadas);
            self.path.pop();
        }
        if ORDERED.contains(&field) && !positions.values().is_sorted() {
            self.add(topic, "the order differs");
        }
    }
}

pub fn compare(kumas: &EnvoyConfig, ikadas: &EnvoyConfig) -> Vec<ConfigDifference> {
    let mut differ = ConfigDiffer::default();
    // Envoy has only the secrets that it uses. Those of a SPIRE agent come from neither side.
    for (name, secret) in &kumas.secrets {
        let is_of_agent = name == "ALL" || name.starts_with("spiffe://");
        if !is_of_agent {
            let resource = format!("secret {name}");
            let topic = DifferenceTopic::Authorities;
            differ.compare_resource(topic, resource, Some(secret), ikadas.secrets.get(name));
        }
    }

    let kumas = &kumas.traffic;
    let ikadas = &ikadas.traffic;
    differ.compare_by_name("host name", &kumas.host_names, &ikadas.host_names);
    differ.compare_by_name("listener", &kumas.listeners, &ikadas.listeners);
    differ.compare_by_name("filter", &kumas.filters, &ikadas.filters);

    for names in std::mem::take(&mut differ.route_tables) {
        differ.compare_resource(
            DifferenceTopic::Routes,
            format!("routes {}", names.kumas),
            kumas.route_tables.get(&names.kumas),
            ikadas.route_tables.get(&names.ikadas),
        );
    }
    for names in std::mem::take(&mut differ.clusters) {
        let mut resource = format!("cluster {}", names.kumas);
        if names.kumas != names.ikadas {
            resource += &format!(" (Ikada's {})", names.ikadas);
        }
        differ.compare_resource(
            DifferenceTopic::Clusters,
            resource,
            kumas.clusters.get(&names.kumas),
            ikadas.clusters.get(&names.ikadas),
        );
    }
    differ.differences
}
