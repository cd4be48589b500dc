//! ZoneIngresses and ZoneEgresses, and the addresses at which other zones reach this one.

use crate::{ConversionError, annotated, dataplane::Subject, objects::Service};
use ikada_k8s_annotations::{INGRESS_CLOSED, INGRESS_PUBLIC_ADDRESS, INGRESS_PUBLIC_PORT};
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
    /// Returns the only Service of a zone proxy, and the Pod's port behind it.
    fn zone_proxy(&self, proxy: &'static str) -> Result<(&Service, u32), ConversionError> {
        let system = &self.settings.zone.system_namespace;
        if self.pod.meta.namespace != *system {
            return Err(ConversionError::OutsideSystemNamespace {
                proxy,
                system: system.clone(),
            });
        }
        let [service] = self.services[..] else {
            return Err(ConversionError::ServiceCount {
                proxy,
                count: self.services.len(),
            });
        };
        match &self.inbounds(&self.services)[..] {
            [inbound] => Ok((service, inbound.port)),
            inbounds => Err(ConversionError::InboundCount {
                proxy,
                count: inbounds.len(),
            }),
        }
    }

    pub(crate) fn zone_ingress(&self) -> Result<Value, ConversionError> {
        let (service, port) = self.zone_proxy("ingress")?;
        let admin = annotated::admin(self.pod)?;
        let annotations = &self.pod.meta.annotations;
        let is_closed = INGRESS_CLOSED.get(annotations)?.unwrap_or_default();
        let advertised = match (
            INGRESS_PUBLIC_ADDRESS.text(annotations),
            INGRESS_PUBLIC_PORT.get_u32(annotations)?,
        ) {
            (Some(_), _) if is_closed => return Err(ConversionError::PublicAddressOfClosed),
            (None, None) if is_closed => None,
            (Some(address), Some(port)) => Some((address, port)),
            (None, None) => service.public_address(false, self.node_address),
            _ => return Err(ConversionError::IncompletePublicAddress),
        };

        // Other zones must not dial a Service without a ready Pod while another Service has one.
        let peers = &self.ready_peers;
        let is_usable = peers.is_empty()
            || service.selector.is_empty()
            || peers.iter().any(|peer| service.matches(peer, &[]));
        let advertised = advertised.filter(|_| is_usable);
        Ok(json!({
            "networking": {
                "address": self.pod.address,
                "port": port,
                "admin": admin,
                "advertisedAddress": advertised.map(|(address, _)| address),
                "advertisedPort": advertised.map(|(_, port)| port),
                "closed": is_closed.then_some(true),
            },
        }))
    }

    pub(crate) fn zone_egress(&self) -> Result<Value, ConversionError> {
        let (_, port) = self.zone_proxy("egress")?;
        let admin = annotated::admin(self.pod)?;
        Ok(json!({
            "zone": self.settings.zone_name(),
            "networking": {"address": self.pod.address, "port": port, "admin": admin},
        }))
    }
}
