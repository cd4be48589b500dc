//! Checks that a proxy which is ready has a listener for each `--outbound`.

use super::args::Outbound;
use std::net::{Ipv4Addr, TcpListener};

/// The warning about an outbound whose port is still free. A connection to it would reach the
/// service, so this binds the port instead.
pub(super) fn warning(outbound: &Outbound) -> Option<String> {
    let Outbound {
        local_port,
        service,
        port,
    } = outbound;
    TcpListener::bind((Ipv4Addr::LOCALHOST, *local_port)).ok()?;
    let (place, name, advice) = match service.split_once('/') {
        Some((zone, name)) => (format!("zone {zone}"), name, String::new()),
        None => (
            "its zone".to_owned(),
            service.as_str(),
            format!(
                " For a service of another zone, join again with --outbound \
                 {local_port}:ZONE/{service}:{port}."
            ),
        ),
    };
    Some(format!(
        "Warning: the proxy does not listen on port {local_port} until {place} has a MeshService \
         {name} with the port {port}.{advice}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outbound_without_a_listener_names_the_form_for_other_zones() {
        let envoy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let outbound = |local_port| Outbound {
            local_port,
            service: "web".to_owned(),
            port: 8080,
        };
        assert_eq!(warning(&outbound(envoy.local_addr().unwrap().port())), None);
        // Port 0 is always free.
        assert!(
            warning(&outbound(0))
                .unwrap()
                .ends_with("--outbound 0:ZONE/web:8080.")
        );
    }
}
