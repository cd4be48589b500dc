//! Builds the Dataplane, ZoneIngress or ZoneEgress of a joining proxy.

use super::args::{Join, Outbound};
use anyhow::{anyhow, ensure};
use ikada_enroll::{ProxyRole, SidecarPort, Workload};
use ikada_model::{DecodeError, ProxyKind, dataplane::PLACEHOLDER_PORT, decode, labels};
use ikada_pki::token::DataplaneClaims;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

pub fn kind(role: &ProxyRole) -> ProxyKind {
    match role {
        ProxyRole::Sidecar { .. } | ProxyRole::Gateway { .. } => ProxyKind::Dataplane,
        ProxyRole::Ingress { .. } | ProxyRole::ClosedIngress { .. } => ProxyKind::Ingress,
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

/// The ports that a sidecar's token enrolls.
pub fn token_ports(role: &ProxyRole) -> &[SidecarPort] {
    match role {
        ProxyRole::Sidecar { ports, .. } => ports.all(),
        _ => &[],
    }
}

/// Fails if a sidecar without a port would open those that it had, or could not call anything.
pub fn check_without_ports(role: &ProxyRole, args: &Join, earlier: &Value) -> anyhow::Result<()> {
    if !matches!(role, ProxyRole::Sidecar { ports, .. } if ports.all().is_empty()) {
        return Ok(());
    }
    let name = instance(role);

    let ports = inbound_ports(earlier);
    let flags: String = ports.iter().map(|it| format!(" --port {it}")).collect();
    ensure!(
        ports.is_empty(),
        "this token has no port, so those of {name} would no longer be protected: run `ikadactl \
         enroll {name}{flags}`, or `ikada-dp leave {name}` first"
    );

    let has_outbounds = !args.outbound.is_empty() || earlier["networking"]["outbound"].is_array();
    ensure!(
        args.transparent_proxy || has_outbounds,
        "{name} has no port, and no way to call the mesh: enroll it with --port, or join with \
         --transparent-proxy or --outbound"
    );
    Ok(())
}

/// Whether a definition is that of a closed ingress.
pub fn is_closed(definition: &Value) -> bool {
    definition["networking"]["closed"] == true
}

/// A token without `--closed` would send other zones to an address that they cannot reach.
pub fn check_stays_closed(role: &ProxyRole, earlier: &Value) -> anyhow::Result<()> {
    ensure!(
        !(is_closed(earlier) && matches!(role, ProxyRole::Ingress { .. })),
        "this machine's ingress is closed, and the token is for an open one: run `ikadactl enroll \
         --ingress --closed`, or `ikada-dp leave ingress` first"
    );
    Ok(())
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
    ensure!(
        args.outbound.is_empty() || !args.transparent_proxy,
        "this sidecar is transparent, so --outbound does not apply: run `ikada-dp leave` first"
    );
    let names_processes =
        !args.user.is_empty() || !args.container.is_empty() || args.whole_machine.is_some();
    ensure!(
        args.transparent_proxy || !names_processes,
        "--user, --container and --whole-machine need --transparent-proxy"
    );

    let ports = token_ports(role);
    ensure!(
        !ports.is_empty() || !for_service,
        "this token has no port, so --service-… does not apply: run `ikadactl enroll {} --port \
         PORT`",
        instance(role)
    );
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
    ensure!(
        !(for_ingress && matches!(role, ProxyRole::ClosedIngress { .. })),
        "other zones do not dial a closed ingress, so --advertised-… does not apply"
    );
    Ok(())
}

/// The inbounds of a definition, without the placeholder of a service that only calls.
pub fn served_inbounds(definition: &Value) -> Vec<&Value> {
    let all = definition["networking"]["inbound"].as_array();
    let all = all.into_iter().flatten();
    all.filter(|it| it["port"] != PLACEHOLDER_PORT).collect()
}

/// The ports on which other proxies call a sidecar.
pub fn inbound_ports(definition: &Value) -> BTreeSet<u16> {
    served_inbounds(definition)
        .into_iter()
        .filter_map(|inbound| u16::deserialize(&inbound["port"]).ok())
        .collect()
}

/// A copy of an object to which fields can be added. Any other value gives an empty one.
fn object(value: &Value) -> Value {
    value.as_object().cloned().unwrap_or_default().into()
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

/// Writes what the token and the flags say over the definition of an earlier join. All other fields
/// stay, including those that the operator has added.
pub struct DefinitionBuilder<'a> {
    pub role: &'a ProxyRole,
    /// They say which labels and tags may stay.
    pub claims: DataplaneClaims,
    pub args: &'a Join,
    /// It is null at a first join.
    pub earlier: &'a Value,
    /// The machine's address of now. It is written only if the operator has given it, so a proxy
    /// follows an address that DHCP changes.
    pub address: IpAddr,
}

impl DefinitionBuilder<'_> {
    /// Returns those earlier labels or tags for which the control plane would not reject the proxy.
    fn allowed(&self, earlier: &Value) -> Value {
        let is_allowed = |name: &str, value: &Value| {
            let Some(bound) = &self.claims.labels else {
                return true;
            };
            let mut listed = bound.get(name).into_iter().flatten();
            [labels::TAG_PROTOCOL, labels::METRICS_PORT].contains(&name)
                || listed.any(|listed| listed == "*" || value == listed)
        };

        let mut kept = earlier.as_object().cloned().unwrap_or_default();
        kept.retain(|name, value| is_allowed(name, value));
        kept.into()
    }

    fn tags(&self, workload: &Workload, earlier: &Value) -> Value {
        let mut tags = self.allowed(earlier);
        for (name, value) in &workload.tags {
            tags[name] = json!(value);
        }
        tags[labels::TAG_SERVICE] = json!(workload.service);
        tags
    }

    /// The earlier inbound with the port at this position in the token, or else the one that this
    /// port replaces.
    fn earlier_inbound(&self, ports: &[SidecarPort], position: usize) -> Option<&Value> {
        let all = served_inbounds(self.earlier);
        let same = all.iter().find(|it| it["port"] == ports[position].port);
        let replaced = all
            .get(position)
            .filter(|it| ports.iter().all(|new| it["port"] != new.port));
        same.or(replaced).copied()
    }

    /// Builds the only inbound of a service without a port, which gives it its identity.
    fn placeholder(&self, workload: &Workload) -> Value {
        let mut tags = self.tags(workload, &self.earlier["networking"]["inbound"][0]["tags"]);
        tags[labels::TAG_PROTOCOL] = json!("tcp");
        json!({"port": PLACEHOLDER_PORT, "tags": tags})
    }

    /// Builds the inbound for the port at this position in the token.
    fn inbound(
        &self,
        workload: &Workload,
        ports: &[SidecarPort],
        position: usize,
    ) -> anyhow::Result<Value> {
        let args = self.args;
        let SidecarPort {
            port,
            protocol,
            is_implied,
        } = &ports[position];
        let earlier = self.earlier_inbound(ports, position);
        let mut inbound = object(earlier.unwrap_or(&Value::Null));

        let kept_port = u16::deserialize(&inbound["servicePort"])
            .ok()
            .filter(|kept| inbound["port"] != *kept);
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
            None => kept_port.unwrap_or(*port),
        };
        inbound["port"] = json!(port);
        inbound["servicePort"] = json!(service_port);

        inbound["tags"] = self.tags(workload, &inbound["tags"]);
        if earlier.is_none() || !is_implied {
            inbound["tags"][labels::TAG_PROTOCOL] = json!(protocol);
            if let Some(field) = inbound.get_mut("protocol") {
                *field = json!(protocol);
            }
        }

        // The other ports may not have the path, or speak no HTTP.
        if let Some(probe) = &args.service_probe
            && (position == 0 || probe.get("http").is_none())
        {
            inbound["serviceProbe"] = probe.clone();
        }

        // Without redirection Envoy listens on the machine's address itself, and would forward to
        // its own port.
        let kept_address = IpAddr::deserialize(&inbound["serviceAddress"]).ok();
        let loopback = (!args.transparent_proxy).then_some(Ipv4Addr::LOCALHOST.into());
        if let Some(to) = args.service_address.or(kept_address).or(loopback) {
            let is_loop = !args.transparent_proxy && to == self.address && service_port == *port;
            ensure!(
                !is_loop,
                "the proxy and the application cannot both listen on {to}:{port}: set \
                 --service-port"
            );
            inbound["serviceAddress"] = json!(to);
        }
        Ok(inbound)
    }

    fn set_ingress(&self, networking: &mut Value, port: u16) {
        let args = self.args;
        let kept_port = u16::deserialize(&networking["advertisedPort"])
            .ok()
            .filter(|kept| networking["port"] != *kept);
        networking["port"] = json!(port);
        networking["advertisedPort"] = json!(args.advertised_port.or(kept_port).unwrap_or(port));

        let kept = &networking["advertisedAddress"];
        let is_default = kept.is_null() || *kept == networking["address"];
        if let Some(given) = &args.advertised_address {
            networking["advertisedAddress"] = json!(given);
        } else if is_default {
            networking["advertisedAddress"] = json!(self.address);
        }
    }

    fn networking(&self, admin_port: Option<u16>) -> anyhow::Result<Value> {
        let mut networking = object(&self.earlier["networking"]);
        match self.role {
            ProxyRole::Sidecar { workload, ports } => {
                let positions = 0..ports.all().len();
                let mut inbounds = positions
                    .map(|position| self.inbound(workload, ports.all(), position))
                    .collect::<anyhow::Result<Vec<_>>>()?;
                if inbounds.is_empty() {
                    inbounds.push(self.placeholder(workload));
                }
                networking["inbound"] = inbounds.into();
                remove(&mut networking, "gateway");
            }
            ProxyRole::Gateway { workload } => {
                let tags = self.tags(workload, &networking["gateway"]["tags"]);
                networking["gateway"] = json!({"type": "BUILTIN", "tags": tags});
                remove(&mut networking, "inbound");
            }
            ProxyRole::Ingress { port } => self.set_ingress(&mut networking, *port),
            ProxyRole::ClosedIngress { port } => {
                networking["port"] = json!(port);
                networking["closed"] = json!(true);
                remove(&mut networking, "advertisedAddress");
                remove(&mut networking, "advertisedPort");
            }
            ProxyRole::Egress { port } => networking["port"] = json!(port),
        }

        if !self.args.outbound.is_empty() {
            networking["outbound"] = self.args.outbound.iter().map(outbound).collect();
        }
        if let Some(port) = admin_port {
            networking["admin"] = json!({"port": port});
        }
        if let Some(address) = self.args.address {
            networking["address"] = json!(address);
        }
        Ok(networking)
    }

    pub fn build(&self, name: &str, admin_port: Option<u16>) -> anyhow::Result<Value> {
        let mut resource = object(self.earlier);
        resource["type"] = json!(kind(self.role).resource().name());
        resource["name"] = json!(name);
        resource["networking"] = self.networking(admin_port)?;

        if let ProxyRole::Sidecar { workload, .. } | ProxyRole::Gateway { workload } = self.role {
            resource["mesh"] = json!(workload.mesh);
            resource["labels"] = self.allowed(&self.earlier["labels"]);
            resource["labels"]["app"] = json!(workload.service);
            resource["labels"][labels::WORKLOAD] = json!(workload.service);
            for (name, value) in &workload.labels {
                resource["labels"][name] = json!(value);
            }
        }

        self.validate(resource.clone())?;
        Ok(resource)
    }

    fn validate(&self, mut resource: Value) -> anyhow::Result<()> {
        resource["networking"]["address"] = json!(self.address);

        let decoded = decode::decode(kind(self.role).resource(), &resource);
        decoded.map(drop).map_err(|e| match e {
            DecodeError::Malformed(reason) => {
                anyhow!("the proxy's definition is not valid: {reason}")
            }
            DecodeError::Invalid(all) => anyhow!(
                "the proxy's definition is not valid{}",
                all.iter().map(|v| format!("\n* {v}")).collect::<String>()
            ),
        })
    }
}

fn remove(object: &mut Value, field: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(field);
    }
}

#[cfg(test)]
mod tests;
