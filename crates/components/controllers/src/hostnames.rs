//! Host names of services from HostnameGenerators.

use ikada_model::{
    Kind, Labels, Resource, Timestamp,
    hostname::{HostnameError, expand, selects},
    kinds::status::{Address, AddressOrigin, Condition, GeneratorRef, GeneratorStatus, Truth},
    labels,
};
use ikada_policy::budget;
use ikada_world::World;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// The generators in the order in which they are applied: those of the zone first, then by age,
/// then by name.
pub fn generators(world: &World) -> Vec<&Arc<Resource>> {
    let mut all: Vec<_> = world.list(Kind::HostnameGenerator).collect();
    all.sort_by_key(|g| {
        (
            g.label(labels::ORIGIN) != Some("zone"),
            g.creation_time,
            g.key.name.clone(),
        )
    });
    all
}

/// Field of a generator's selector for services of a kind.
fn selector_field(kind: Kind) -> &'static str {
    match kind {
        Kind::MeshExternalService => "meshExternalService",
        Kind::MeshMultiZoneService => "meshMultiZoneService",
        _ => "meshService",
    }
}

/// What generators make of one service: a host name, or why there is none.
#[derive(Debug, PartialEq, Eq)]
pub struct NameRequest {
    since: Timestamp,
    names: Vec<(String, Result<String, HostnameError>)>,
}

/// The approximate bytes of one name, here and in the status of its service.
fn weight((generator, name): &(String, Result<String, HostnameError>)) -> usize {
    let length = name
        .as_ref()
        .map_or_else(|error| error.to_string().len(), String::len);
    2048 + 4 * (generator.len() + length)
}

impl NameRequest {
    /// `since`: when the service was made, which decides who gets a name that several want.
    pub fn new(
        generators: &[&Arc<Resource>],
        service: &Resource,
        labels: &Labels,
        since: Timestamp,
    ) -> Self {
        let selecting = generators.iter().filter(|g| {
            budget::steps(16 + g.spec.text().len() / 64);
            selects(g, selector_field(service.kind()), labels)
        });
        let name_by = |generator: &&Arc<Resource>| {
            let template = generator
                .spec
                .value()
                .get("template")
                .and_then(Value::as_str)
                .unwrap_or("");
            budget::steps(64 + template.len());
            let name = (
                generator.name().to_owned(),
                expand(template, service, labels),
            );
            budget::bytes(weight(&name));
            name
        };
        NameRequest {
            since,
            names: budget::for_kind(Kind::HostnameGenerator, || selecting.map(name_by).collect()),
        }
    }

    fn weight(&self) -> usize {
        self.names.iter().map(weight).sum()
    }

    /// The names that could be generated.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter_map(|(_, name)| name.as_ref().ok())
    }
}

/// Who has which host name among the services of one kind in one mesh: the oldest that wants it.
#[derive(Debug, Default)]
pub struct Names {
    requests: HashMap<Arc<str>, NameRequest>,
    by_host: BTreeMap<String, BTreeSet<(Timestamp, Arc<str>)>>,
    /// The approximate bytes that it holds.
    pub weight: usize,
}

impl Names {
    /// What a service wants from now on; `None` when it is gone. Gives whose status may be another
    /// by it.
    pub fn set(&mut self, service: &Arc<str>, request: Option<NameRequest>) -> BTreeSet<Arc<str>> {
        let mut concerned = BTreeSet::new();
        if self.requests.get(service) == request.as_ref() {
            return concerned;
        }
        concerned.insert(service.clone());
        let before = self.requests.remove(service);
        let hosts: BTreeSet<&String> = before
            .iter()
            .chain(&request)
            .flat_map(NameRequest::hosts)
            .collect();
        let wanted: BTreeSet<&String> = request.iter().flat_map(NameRequest::hosts).collect();
        self.weight = self.weight + request.as_ref().map_or(0, NameRequest::weight)
            - before.as_ref().map_or(0, NameRequest::weight);
        for host in hosts {
            let claims = self.by_host.entry(host.clone()).or_default();
            let owner = claims.first().cloned();
            if let Some(before) = &before {
                claims.remove(&(before.since, service.clone()));
            }
            if let Some(request) = request.as_ref().filter(|_| wanted.contains(host)) {
                claims.insert((request.since, service.clone()));
            }
            // The others are told whose name it is.
            if claims.first() != owner.as_ref() {
                budget::for_kind(Kind::HostnameGenerator, || budget::steps(claims.len()));
                concerned.extend(claims.iter().map(|(_, name)| name.clone()));
            }
            if claims.is_empty() {
                self.by_host.remove(host);
            }
        }
        self.requests.extend(request.map(|w| (service.clone(), w)));
        concerned
    }

    /// `status.addresses` and `status.hostnameGenerators` of a service.
    pub fn status(&self, kind: Kind, service: &str) -> (Vec<Address>, Vec<GeneratorStatus>) {
        let mut addresses = Vec::new();
        let mut conditions = Vec::new();
        for (generator, name) in self.requests.get(service).iter().flat_map(|w| &w.names) {
            let reference = GeneratorRef {
                core_name: generator.clone(),
            };
            let owner = |host: &String| {
                self.by_host
                    .get(host)
                    .and_then(BTreeSet::first)
                    .map(|(_, name)| name)
            };
            let (status, reason, message) = match name {
                Err(e) => (Truth::False, "TemplateError", e.to_string()),
                Ok(host) => match owner(host).filter(|o| &***o != service) {
                    // Kuma names the one that lost.
                    Some(_) => (
                        Truth::False,
                        "Collision",
                        format!("Hostname collision with {kind}List: {service}"),
                    ),
                    None => {
                        let origin = AddressOrigin::HostnameGenerator;
                        addresses.push(Address {
                            hostname: host.clone(),
                            origin,
                            hostname_generator_ref: Some(reference.clone()),
                        });
                        (Truth::True, "Generated", String::new())
                    }
                },
            };
            let condition = Condition {
                kind: "Generated".into(),
                status,
                reason: reason.into(),
                message,
            };
            conditions.push(GeneratorStatus {
                hostname_generator_ref: reference,
                conditions: vec![condition],
            });
        }
        (addresses, conditions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key};
    use serde_json::json;

    fn generator(name: &str, template: &str, wanted: Value) -> Arc<Resource> {
        let spec =
            json!({"selector": {"meshService": {"matchLabels": wanted}}, "template": template});
        Arc::new(Resource::new(
            Key::new(Kind::HostnameGenerator, "", name),
            Json::from_value(&spec),
        ))
    }

    #[test]
    fn template_selector_and_collision() {
        let l: Labels = [
            (labels::ORIGIN.to_owned(), "zone".to_owned()),
            (labels::ZONE.to_owned(), "east".to_owned()),
        ]
        .into();
        let g1 = generator(
            "g1",
            "{{ .DisplayName }}.svc.{{ .Zone }}.local",
            json!({"kuma.io/origin": "zone"}),
        );
        let g2 = generator("g2", "fixed", json!({}));
        let g3 = generator("g3", "{{ label \"nope\" }}", json!({}));
        let g4 = generator("g4", "never", json!({"kuma.io/origin": "global"}));
        let all = [&g1, &g2, &g3, &g4];
        let request = |name: &str, since: u64| {
            let service = Resource::new(Key::new(Kind::MeshService, "m", name), Json::default());
            Some(NameRequest::new(
                &all,
                &service,
                &l,
                Timestamp::from_millis(since),
            ))
        };
        let mut names = Names::default();
        let named = |names: &Names, of: &str| {
            let (addresses, conditions) = names.status(Kind::MeshService, of);
            let reasons: Vec<_> = conditions
                .into_iter()
                .flat_map(|c| c.conditions)
                .map(|c| c.reason)
                .collect();
            (
                addresses
                    .into_iter()
                    .map(|a| a.hostname)
                    .collect::<Vec<_>>(),
                reasons,
            )
        };
        let web: Arc<str> = "web".into();
        let other: Arc<str> = "other".into();
        assert_eq!(
            names.set(&other, request("other", 2)),
            [other.clone()].into()
        );
        assert_eq!(
            named(&names, "other"),
            (
                vec!["other.svc.east.local".into(), "fixed".into()],
                ["Generated", "Generated", "TemplateError"]
                    .map(String::from)
                    .into()
            )
        );
        assert_eq!(
            names.set(&web, request("web", 1)),
            [web.clone(), other.clone()].into(),
            "the older one takes a name"
        );
        assert_eq!(named(&names, "web").0, ["web.svc.east.local", "fixed"]);
        assert_eq!(
            named(&names, "other"),
            (
                vec!["other.svc.east.local".into()],
                ["Generated", "Collision", "TemplateError"]
                    .map(String::from)
                    .into()
            )
        );
        assert!(
            names.set(&web, request("web", 1)).is_empty(),
            "nothing is new"
        );
        assert_eq!(names.set(&web, None), [web, other].into());
        assert_eq!(named(&names, "other").0, ["other.svc.east.local", "fixed"]);
        assert!(named(&names, "web").0.is_empty());
    }
}
