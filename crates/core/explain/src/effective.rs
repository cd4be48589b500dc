//! The ports of a proxy, and the source of each value that configures them.

use crate::{Explainer, reader::ProxyConfig, zone::Zone};
use ikada_api_types::effective::{
    EffectiveConfig, EffectiveSection, EffectiveSetting, NamedResource, OverriddenSetting,
    PortRole, ProxyPort, ProxyPorts, TrafficCondition,
};
use ikada_envoy::{
    GenerateError,
    ports::{self, Condition, Port, PortQuery, Role, Section},
};
use ikada_model::{Kind, Kri, Resource};
use ikada_policy::{
    budget, find_by_kri,
    provenance::{Source, attribute},
};
use ikada_world::World;
use serde_json::json;
use std::{collections::BTreeSet, sync::Arc};

/// Why the ports or the configuration of a proxy cannot be shown.
#[derive(Debug, thiserror::Error)]
pub enum EffectiveError {
    /// A global has the Dataplane, but no zone has synced it.
    #[error("the Dataplane belongs to no zone")]
    NoZone,
    /// The proxy has no such port.
    #[error("the proxy has no inbound or outbound named {0:?}")]
    NoPort(String),
    /// The resources do not allow a configuration.
    #[error("the proxy's configuration cannot be generated: {0}")]
    Generation(#[from] GenerateError),
    /// The answer would exceed the budget of one proxy.
    #[error("the answer needs {0}: shorten the lists of the proxy's policies")]
    TooLarge(String),
}

pub(crate) fn named(resource: &Resource) -> NamedResource {
    NamedResource {
        r#type: resource.kind().name().to_owned(),
        mesh: resource.mesh().to_owned(),
        name: resource.name().to_owned(),
        display_name: resource.display_name().to_owned(),
        zone: Some(resource.zone().to_owned()).filter(|zone| !zone.is_empty()),
    }
}

/// Names a zone's resources as this control plane stores them. On a global those are other names.
#[derive(Clone, Copy)]
struct StoredNames<'w> {
    global: Option<&'w World>,
}

impl StoredNames<'_> {
    fn of(self, resource: &Resource) -> NamedResource {
        let stored = self
            .global
            .and_then(|global| find_by_kri(global, &Kri::of(resource)));
        named(stored.map_or(resource, |stored| &**stored))
    }

    fn of_source(self, source: &Source) -> Option<NamedResource> {
        let Source::Resource(resource) = source else {
            return None;
        };
        budget::bytes(size_of::<NamedResource>() + 3 * resource.name().len());
        Some(self.of(resource))
    }

    fn sources(self, section: &Section) -> Vec<NamedResource> {
        let mut seen = BTreeSet::new();
        section
            .layers
            .iter()
            .filter_map(|layer| self.of_source(&layer.source))
            .filter(|source| seen.insert(source.name.clone()))
            .collect()
    }

    fn section(self, section: &Section) -> EffectiveSection {
        let settings = attribute(&section.layers).into_iter().map(|found| {
            let overridden = found.overridden.into_iter();
            let overrides = overridden.map(|(source, value)| OverriddenSetting {
                path: found.path.clone(),
                value,
                source: self.of_source(&source),
            });
            let overrides = overrides.collect();
            EffectiveSetting {
                path: found.path,
                value: found.value,
                source: self.of_source(&found.source),
                overrides,
            }
        });
        let all = TrafficCondition::default();
        let when = match &section.condition {
            Condition::Always => all,
            Condition::Client(client) => TrafficCondition {
                client: Some(json!(client)),
                ..all
            },
            Condition::ClientTags(tags) => TrafficCondition {
                client_tags: Some(tags.clone()),
                ..all
            },
            Condition::Requests(matches) => TrafficCondition {
                requests: Some(matches.clone()),
                ..all
            },
            Condition::Forwarded => TrafficCondition {
                forwarded: Some(true),
                ..all
            },
        };
        let kind = section.kind.name().to_owned();
        let note = section.note.map(str::to_owned);
        EffectiveSection {
            kind,
            when,
            settings: settings.collect(),
            sources: self.sources(section),
            note,
        }
    }

    fn port(self, port: Port, configuration: &ProxyConfig) -> ProxyPort {
        let role = match port.role {
            Role::Inbound => PortRole::Inbound,
            Role::ZoneIngress => PortRole::ZoneIngress,
            Role::ZoneEgress => PortRole::ZoneEgress,
            Role::GatewayListener => PortRole::GatewayListener,
            Role::Outbound => PortRole::Outbound,
            Role::GatewayBackend => PortRole::GatewayBackend,
        };
        let names = if role == PortRole::GatewayBackend {
            configuration.names_of_cluster(&port.name)
        } else {
            configuration.names_of_listener(&port.name)
        };
        ProxyPort {
            role,
            protocol: port.protocol().to_owned(),
            destination: port
                .destination
                .as_ref()
                .map(|(resource, _)| self.of(resource)),
            destination_port: port.destination.as_ref().map(|(_, port)| *port),
            tls: if matches!(role, PortRole::Outbound | PortRole::GatewayBackend) {
                names.originates_tls
            } else {
                names.terminates_tls
            },
            clusters: names.clusters.into_iter().collect(),
            route_configurations: names.route_configurations.into_iter().collect(),
            stat_prefixes: names.stat_prefixes.into_iter().collect(),
            name: port.name,
            address: port.address.address,
            port: port.address.port,
            service: port.service,
            tags: port.tags,
        }
    }
}

impl Explainer {
    /// The zone of a Dataplane, and the Dataplane as that zone has it.
    fn locate(
        &self,
        world: &World,
        proxy: &Resource,
    ) -> Result<(Zone, Arc<Resource>), EffectiveError> {
        let zone = self.zone(world, self.zone_of(proxy));
        let own = zone
            .world
            .get(&self.key_in_zone(proxy))
            .cloned()
            .ok_or(EffectiveError::NoZone)?;
        Ok((zone, own))
    }

    /// Lists the inbounds and outbounds of a Dataplane, with the names that Envoy has for them.
    /// It lists those that a query selects, and generates only their services.
    pub fn port_page(
        &self,
        world: &World,
        proxy: &Resource,
        query: &PortQuery,
    ) -> Result<ProxyPorts, EffectiveError> {
        let (zone, proxy) = self.locate(world, proxy)?;
        let names = StoredNames {
            global: self.is_global.then_some(world),
        };
        let page = zone.with_context(&proxy, |context, memo| ports::page(context, memo, query))?;

        let is_selection = *query != PortQuery::default();
        let generated = if is_selection {
            let services = page.ports.iter().filter_map(Port::generated_service);
            zone.generate_with(&proxy, &services.collect())
        } else {
            zone.generate(&proxy)
        };

        let error = generated.as_ref().err().map(ToString::to_string);
        let configuration = ProxyConfig::new(generated.unwrap_or_default());
        let ports = page
            .ports
            .into_iter()
            .map(|port| names.port(port, &configuration))
            .collect();
        Ok(ProxyPorts {
            transparent: page.is_transparent,
            ports,
            total: is_selection.then_some(page.total),
            error,
        })
    }

    /// The effective configuration of the port with this name, or else of the Dataplane as a whole.
    pub fn effective(
        &self,
        world: &World,
        proxy: &Resource,
        port: Option<&str>,
    ) -> Result<EffectiveConfig, EffectiveError> {
        let (zone, proxy) = self.locate(world, proxy)?;
        let names = StoredNames {
            global: self.is_global.then_some(world),
        };
        let sections_of = |port: Option<&str>| -> Result<Vec<Section>, EffectiveError> {
            let found =
                zone.with_context(&proxy, |context, memo| ports::sections(context, memo, port))?;
            found.ok_or_else(|| EffectiveError::NoPort(port.unwrap_or_default().to_owned()))
        };
        let whole = sections_of(None)?;
        let of_port = port.map(|port| sections_of(Some(port))).transpose()?;
        let answer = budget::run(self.settings.budget, || {
            let patches = whole.iter().filter(|section| {
                matches!(section.kind, Kind::MeshProxyPatch | Kind::ProxyTemplate)
            });
            let sections = of_port
                .as_ref()
                .unwrap_or(&whole)
                .iter()
                .map(|section| names.section(section));
            EffectiveConfig {
                // A rule of a route says something even without values: its requests go to the
                // destination itself.
                sections: sections
                    .filter(|section| {
                        !section.settings.is_empty() || section.kind == Kind::MeshHTTPRoute.name()
                    })
                    .collect(),
                patched_by: patches.flat_map(|section| names.sources(section)).collect(),
            }
        });
        answer.map_err(|exceeded| EffectiveError::TooLarge(exceeded.limit.to_string()))
    }
}
