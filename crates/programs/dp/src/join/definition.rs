//! Builds the Dataplane, ZoneIngress or ZoneEgress of a joining proxy.

use super::args::{Join, Outbound};
use anyhow::{anyhow, ensure};
use ikada_enroll::{ProxyRole, SidecarPort, Workload};
use ikada_model::{DecodeError, ProxyKind, decode, labels};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr};

pub fn kind(role: &ProxyRole) -> ProxyKind {
    match role {
        ProxyRole::Sidecar { .. } | ProxyRole::Gateway { .. } => ProxyKind::Dataplane,
        ProxyRole::Ingress { .. } => ProxyKind::Ingress,
        ProxyRole::Egress { .. } => ProxyKind::Egress,
    }
}

/// The name of the unit's instance and of the files.
pub fn instance(role: &ProxyRole) -> &str {
    match role {
        ProxyRole::Sidecar { workload, .. } | ProxyRole::Gateway { workload } => &workload.service,
        _ => kind(role).as_str(),
    }
}

pub fn check_flags(role: &ProxyRole, args: &Join) -> anyhow::Result<()> {
    let for_service = !args.service_port.is_empty()
        || args.service_address.is_some()
        || args.service_probe.is_some();
    let for_sidecar = args.transparent_proxy
        || !args.outbound.is_empty()
        || !args.application_unit.is_empty()
        || for_service;
    let is_sidecar = matches!(role, ProxyRole::Sidecar { .. });
    ensure!(
        is_sidecar || !for_sidecar,
        "this token is not for a sidecar, so --transparent-proxy, --outbound, --application-unit \
         and --service-… do not apply"
    );
    let ports = match role {
        ProxyRole::Sidecar { ports, .. } => ports.all(),
        _ => &[],
    };
    ensure!(
        args.service_port.is_empty() || args.service_port.len() == ports.len(),
        "give one --service-port for each port of the token, in this order: {}",
        Vec::from_iter(ports.iter().map(|it| it.port.to_string())).join(", ")
    );
    let is_grpc = matches!(ports, [only] if only.protocol == "grpc");
    ensure!(
        is_grpc || !args.rate_limit_service,
        "--rate-limit-service needs a token from `ikadactl enroll ratelimit --port PORT \
         --protocol grpc`"
    );
    let for_ingress = args.advertised_address.is_some() || args.advertised_port.is_some();
    ensure!(
        kind(role) == ProxyKind::Ingress || !for_ingress,
        "this token is not for a zone ingress, so --advertised-… does not apply"
    );
    Ok(())
}

fn tags(workload: &Workload) -> Value {
    let mut tags = json!(workload.tags);
    tags["kuma.io/service"] = json!(workload.service);
    tags
}

/// Builds the inbound for the port at this position in the token.
fn inbound(
    workload: &Workload,
    SidecarPort { port, protocol }: &SidecarPort,
    position: usize,
    args: &Join,
    address: IpAddr,
) -> anyhow::Result<Value> {
    let service_port = match args.service_port.get(position) {
        Some(given) => *given,
        // Envoy reaches the rate limit service on a Unix socket, so this port is never used. It
        // only has to differ from the inbound's.
        None if args.rate_limit_service => {
            if *port == 1 {
                2
            } else {
                1
            }
        }
        None => *port,
    };
    let mut inbound = json!({"port": port, "servicePort": service_port, "tags": tags(workload)});
    inbound["tags"]["kuma.io/protocol"] = json!(protocol);

    // The other ports may not have the path, or speak no HTTP.
    if let Some(probe) = &args.service_probe
        && (position == 0 || probe.get("http").is_none())
    {
        inbound["serviceProbe"] = probe.clone();
    }

    // Without redirection Envoy listens on the machine's address itself, and would forward to its
    // own port.
    let loopback = (!args.transparent_proxy).then_some(Ipv4Addr::LOCALHOST.into());
    if let Some(to) = args.service_address.or(loopback) {
        let is_loop = !args.transparent_proxy && to == address && service_port == *port;
        ensure!(
            !is_loop,
            "the proxy and the application cannot both listen on {to}:{port}: set --service-port"
        );
        inbound["serviceAddress"] = json!(to);
    }
    Ok(inbound)
}

fn outbound(outbound: &Outbound) -> Value {
    let mut backend = match outbound.service.split_once('/') {
        Some((zone, service)) => {
            json!({"labels": {"kuma.io/display-name": service, "kuma.io/zone": zone}})
        }
        None => json!({"name": outbound.service}),
    };
    backend["kind"] = json!("MeshService");
    backend["port"] = json!(outbound.port);
    json!({"port": outbound.local_port, "backendRef": backend})
}

/// `address` is the machine's address of now. It is written only if the operator has given it, so a
/// proxy follows an address that DHCP changes.
pub fn build(
    role: &ProxyRole,
    args: &Join,
    name: &str,
    address: IpAddr,
    admin_port: Option<u16>,
) -> anyhow::Result<Value> {
    let mut networking = match role {
        ProxyRole::Sidecar { workload, ports } => {
            let inbounds = ports.all().iter().enumerate();
            let inbounds: Vec<Value> = inbounds
                .map(|(position, port)| inbound(workload, port, position, args, address))
                .collect::<anyhow::Result<_>>()?;
            json!({"inbound": inbounds})
        }
        ProxyRole::Gateway { workload } => {
            json!({"gateway": {"type": "BUILTIN", "tags": tags(workload)}})
        }
        ProxyRole::Ingress { port } => {
            let advertised = args
                .advertised_address
                .clone()
                .unwrap_or_else(|| address.to_string());
            json!({
                "port": port,
                "advertisedAddress": advertised,
                "advertisedPort": args.advertised_port.unwrap_or(*port),
            })
        }
        ProxyRole::Egress { port } => json!({"port": port}),
    };
    if !args.outbound.is_empty() {
        networking["outbound"] = args.outbound.iter().map(outbound).collect();
    }
    networking["address"] = json!(address);
    if let Some(port) = admin_port {
        networking["admin"] = json!({"port": port});
    }
    let mut resource =
        json!({"type": kind(role).resource().name(), "name": name, "networking": networking});
    if let ProxyRole::Sidecar { workload, .. } | ProxyRole::Gateway { workload } = role {
        resource["mesh"] = json!(workload.mesh);
        resource["labels"] = json!({"app": workload.service});
        resource["labels"][labels::WORKLOAD] = json!(workload.service);
        workload
            .labels
            .iter()
            .for_each(|(name, value)| resource["labels"][name] = json!(value));
    }
    decode::decode(kind(role).resource(), &resource).map_err(|e| match e {
        DecodeError::Malformed(reason) => anyhow!("the proxy's definition is not valid: {reason}"),
        DecodeError::Invalid(all) => anyhow!(
            "the proxy's definition is not valid{}",
            all.iter().map(|v| format!("\n* {v}")).collect::<String>()
        ),
    })?;
    if let Some(networking) = resource["networking"]
        .as_object_mut()
        .filter(|_| args.address.is_none())
    {
        networking.remove("address");
    }
    Ok(resource)
}
