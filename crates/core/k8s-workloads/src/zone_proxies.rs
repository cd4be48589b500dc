//! ZoneIngresses and ZoneEgresses, and the addresses at which other zones reach this one.

use crate::{annotations, dataplane::Subject, objects::Service};
use serde_json::{Value, json};

impl Service {
    /// The address and the port at which a LoadBalancer or a NodePort is reached from outside.
    pub(crate) fn public_address<'a>(
        &'a self,
        prefers_host_name: bool,
        node: Option<&'a str>,
    ) -> Option<(&'a str, u32)> {
        let port = self.ports.first()?;
        let ip = self.balancer_ip.as_str();
        let host = self.balancer_host.as_str();
        match self.kind.as_str() {
            "LoadBalancer" => {
                let preferred = if prefers_host_name {
                    [host, ip]
                } else {
                    [ip, host]
                };
                Some((
                    preferred.into_iter().find(|address| !address.is_empty())?,
                    port.port,
                ))
            }
            "NodePort" => Some((node?, port.node_port)),
            _ => None,
        }
    }
}

impl Subject<'_> {
    /// The `networking` that both types have, and the proxy's only Service.
    fn zone_proxy(&self, what: &str) -> Result<(Value, &Service), String> {
        let system = &self.settings.zone.system_namespace;
        if self.pod.meta.namespace != *system {
            return Err(format!(
                "a zone {what} can only be deployed in the system namespace {system:?}"
            ));
        }
        let [service] = self.services[..] else {
            return Err(format!(
                "{what} should be matched by exactly one service. Matched {} services",
                self.services.len()
            ));
        };
        let inbounds = self.inbounds(&self.services);
        let [inbound] = &inbounds[..] else {
            return Err(format!(
                "generated {} inbound interfaces, expected 1: the Service of a zone {what} must \
                 have one port",
                inbounds.len()
            ));
        };
        Ok((
            json!({
                "address": self.pod.address,
                "port": inbound.port,
                "admin": annotations::admin(&self.pod.meta)?,
            }),
            service,
        ))
    }

    pub(crate) fn zone_ingress(&self) -> Result<Value, String> {
        let (mut networking, service) = self.zone_proxy("ingress")?;
        let meta = &self.pod.meta;
        let advertised = match (
            meta.annotation("kuma.io/ingress-public-address"),
            meta.number("kuma.io/ingress-public-port")?,
        ) {
            (Some(address), Some(port)) => Some((address, port)),
            (None, None) => service.public_address(false, self.node_address),
            _ => {
                return Err("both kuma.io/ingress-public-address and \
                                kuma.io/ingress-public-port have to be defined"
                    .to_owned());
            }
        };
        if let Some((address, port)) = advertised {
            networking["advertisedAddress"] = address.into();
            networking["advertisedPort"] = port.into();
        }
        Ok(json!({"networking": networking}))
    }

    pub(crate) fn zone_egress(&self) -> Result<Value, String> {
        Ok(json!({"zone": self.settings.zone_name(), "networking": self.zone_proxy("egress")?.0}))
    }
}
