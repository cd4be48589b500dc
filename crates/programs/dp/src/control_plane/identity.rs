//! The name and the definition under which a proxy registers.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};

/// The identity of the proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Identity {
    /// Name.
    pub name: String,
    /// Mesh; empty for zone proxies.
    pub mesh: String,
    /// The resource as JSON, when the user gave one.
    pub resource: Option<Value>,
    /// `networking.address` of the resource.
    pub address: Option<String>,
    /// The name is the host's, and follows it.
    pub has_hosts_name: bool,
    /// The address is the host's, and follows it.
    pub has_hosts_address: bool,
    /// The machine may be a copy of one that is switched off.
    pub may_be_copy: bool,
}

const ADVERTISED_ADDRESS: &str = "/networking/advertisedAddress";

impl Identity {
    fn set(&mut self, pointer: &str, text: &str) {
        if let Some(field) = self
            .resource
            .as_mut()
            .and_then(|resource| resource.pointer_mut(pointer))
        {
            *field = text.into();
        }
    }

    pub fn rename(&mut self, name: &str) {
        name.clone_into(&mut self.name);
        self.set("/name", name);
    }

    /// Replaces a fixed address by the host's, also where it is advertised and where an inbound
    /// repeats it.
    pub fn follow_address(&mut self, address: &str) {
        if self.advertised_address() == self.address.as_deref() {
            self.advertise(address);
        }
        let inbounds = self
            .resource
            .as_mut()
            .and_then(|resource| resource.pointer_mut("/networking/inbound")?.as_array_mut());
        for inbound in inbounds.into_iter().flatten() {
            for key in ["address", "serviceAddress"] {
                if let Some(field) = inbound
                    .get_mut(key)
                    .filter(|field| field.as_str() == self.address.as_deref())
                {
                    *field = address.into();
                }
            }
        }
        self.address = Some(address.to_owned());
        self.has_hosts_address = true;
        self.set("/networking/address", address);
    }

    /// Where Envoy listens for the definition, unless its traffic is redirected.
    pub fn listeners(&self) -> Vec<SocketAddr> {
        let Some(networking) = self
            .resource
            .as_ref()
            .map(|resource| &resource["networking"])
        else {
            return Vec::new();
        };
        let at = |listener: &Value, default: Option<&str>| {
            let ip: IpAddr = listener["address"].as_str().or(default)?.parse().ok()?;
            Some(SocketAddr::new(
                ip,
                listener["port"].as_u64()?.try_into().ok()?,
            ))
        };
        let all = |key: &str| networking[key].as_array().into_iter().flatten();
        let inbounds = all("inbound").filter_map(|inbound| at(inbound, self.address.as_deref()));
        inbounds
            .chain(all("outbound").filter_map(|outbound| at(outbound, Some("127.0.0.1"))))
            .chain(at(networking, None))
            .collect()
    }

    pub fn advertised_address(&self) -> Option<&str> {
        self.resource
            .as_ref()?
            .pointer(ADVERTISED_ADDRESS)?
            .as_str()
    }

    pub fn advertise(&mut self, address: &str) {
        self.set(ADVERTISED_ADDRESS, address);
    }
}
