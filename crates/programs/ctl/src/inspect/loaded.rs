//! `inspect dataplane --type loaded`: the outbounds that a proxy's Envoy has.

use crate::base::table;
use ikada_api_types::{
    effective::{PortRole, ProxyPort, ProxyPorts},
    loaded::LoadedListeners,
};
use ikada_model::escape::escape;
use std::collections::BTreeSet;

/// A table of the loaded outbounds, and what becomes of the others.
pub fn outbounds(ports: &ProxyPorts, loaded: &LoadedListeners) -> String {
    let active: BTreeSet<&String> = loaded.listeners.iter().collect();
    let all = || {
        ports
            .ports
            .iter()
            .filter(|port| port.role == PortRole::Outbound)
    };
    let row = |port: &ProxyPort| {
        vec![
            port.service.clone(),
            port.port.to_string(),
            port.protocol.clone(),
            port.name.clone(),
        ]
    };
    let mut rows: Vec<Vec<String>> = all()
        .filter(|port| active.contains(&port.name))
        .map(row)
        .collect();
    rows.sort();
    let mut mode = match &loaded.reason {
        Some(reason) => format!(
            "The proxy loads all services at once, because {}.",
            escape(reason)
        ),
        None if loaded.on_first_use => "The proxy loads each service at its first use.".to_owned(),
        None => "The proxy loads all services at once.".to_owned(),
    };
    if let Some(reason) = &loaded.no_catalogue {
        mode += &format!(
            "\nIt cannot use the catalogue, because {}. So the control plane generates all of its \
             outbounds.",
            escape(reason)
        );
    }

    let table = table::render(&["SERVICE", "PORT", "PROTOCOL", "LISTENER"], &rows);
    format!(
        "{table}\nEnvoy has {} of {} outbounds. {mode}\n",
        rows.len(),
        all().count()
    )
}
