//! Names of generated resources, legacy and unified.

use ikada_model::{
    Dataplane, Kri, Resource, Tags, kinds::mesh_gateway::Protocol, kri::fnv1a64,
    labels::TAG_SERVICE, url::join_host_port,
};
use ikada_policy::writer::GATEWAY_API_OWNER;
use std::{collections::BTreeMap, net::IpAddr};

/// Longest path of a unix socket before its suffix, bytes.
const MAX_SOCKET_PATH_BYTES: usize = 98;

/// Header of requests with the tags of their sender.
pub(crate) const SENDER: &str = "x-kuma-tags";

/// The value of that header for a proxy.
pub(crate) fn sender(dataplane: &Dataplane) -> String {
    dataplane
        .tag_set()
        .into_iter()
        .map(|(key, values)| {
            format!(
                "&{key}={}&",
                values.into_iter().collect::<Vec<_>>().join(",")
            )
        })
        .collect()
}

/// The listener for one port of a MeshGateway.
pub(crate) fn gateway_listener(gateway: &Resource, protocol: Protocol, port: u32) -> String {
    // A new name drains all connections, and in Gateway API another team may add HTTPS to a port.
    let protocol = match protocol {
        Protocol::Tls if gateway.label(GATEWAY_API_OWNER).is_some() => Protocol::Https,
        other => other,
    };
    format!("{}:{}:{port}", gateway.name(), protocol.as_str())
}

/// The cluster of a destination behind the listeners of a gateway that have these tags.
pub(crate) fn gateway_cluster(destination: &Tags, listener: &Tags) -> String {
    let service = destination.get(TAG_SERVICE).map_or("", String::as_str);
    format!(
        "{service}-{}",
        ikada_policy::backend::hash_of_tags(destination.iter().chain(listener))
    )
}

/// Whether a name has the form that [`gateway_listener`] or [`gateway_cluster`] gives it.
pub(crate) fn is_of_gateway(name: &str) -> bool {
    let is_cluster = name
        .rsplit_once('-')
        .is_some_and(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()));
    is_cluster
        || matches!(
            name.rsplit(':').nth(1),
            Some("HTTP" | "HTTPS" | "TCP" | "TLS" | "UDP")
        )
}

/// Which of the two naming schemes is in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Naming {
    /// `feature-unified-resource-naming` and `meshServices.mode: Exclusive`.
    pub(crate) unified: bool,
}

impl Naming {
    fn pick(self, legacy: &str, unified: &str) -> String {
        if self.unified {
            unified.to_owned()
        } else {
            legacy.to_owned()
        }
    }
    /// `stat_prefix` of a listener. Without one, Envoy names its statistics by its address.
    pub(crate) fn stat_prefix(self, listener: &str) -> String {
        self.pick("", listener)
    }
    /// Cluster and listener of the Envoy admin.
    pub(crate) fn admin(self) -> String {
        self.pick("kuma:envoy:admin", "system_envoy_admin")
    }
    /// Cluster and listener that lead to the API server of Kubernetes.
    pub(crate) fn api_server_bypass(self) -> String {
        self.pick(
            "plugins:bootstrap:k8s:hooks:apiServerBypass",
            "system_kube_api_server_bypass",
        )
    }
    /// Cluster of the readiness reporter.
    pub(crate) fn readiness(self) -> String {
        self.pick("kuma:readiness", "system_probe_readiness")
    }
    /// Secret with the proxy's own identity.
    pub(crate) fn identity_secret(self, mesh: &str) -> String {
        if self.unified {
            format!("system_mtls_identity_{mesh}")
        } else {
            format!("identity_cert:secret:{mesh}")
        }
    }
    /// Secret with the CA of a mesh.
    pub(crate) fn ca_secret(self, mesh: &str) -> String {
        if self.unified {
            format!("system_mtls_ca_{mesh}")
        } else {
            format!("mesh_ca:secret:{mesh}")
        }
    }
    /// Cluster of an inbound's application.
    pub(crate) fn inbound_cluster(self, workload_port: u32, section: &str) -> String {
        if self.unified {
            self_inbound(section)
        } else {
            format!("localhost:{workload_port}")
        }
    }
    /// Listener of an inbound.
    pub(crate) fn inbound_listener(self, address: &str, port: u32, section: &str) -> String {
        if self.unified {
            self_inbound(section)
        } else {
            format!("inbound:{}", join_host_port(address, port))
        }
    }
    /// Listener of an outbound; `kri` for real destinations.
    pub(crate) fn outbound_listener(self, address: &str, port: u32, kri: Option<&Kri>) -> String {
        match kri {
            Some(kri) if self.unified => kri.to_string(),
            _ => format!("outbound:{}", join_host_port(address, port)),
        }
    }
    /// DNS listener.
    pub(crate) fn dns(self) -> String {
        self.pick("kuma:dns", "system_dns")
    }
    /// Dynamic config listener.
    pub(crate) fn dynamic_config(self) -> String {
        self.pick("_kuma:dynamicconfig", "system_dynamicconfig")
    }
    /// Passthrough cluster and listener, `direction` `inbound` or `outbound`, `family` `ipv4` or
    /// `ipv6`.
    pub(crate) fn passthrough(self, direction: &str, family: &str) -> String {
        if self.unified {
            format!("self_transparentproxy_passthrough_{direction}_{family}")
        } else {
            format!("{direction}:passthrough:{family}")
        }
    }
}

/// Contextual name of an inbound.
pub(crate) fn self_inbound(section: &str) -> String {
    format!("self_inbound_dp_{section}")
}

/// The copy of an inbound's listener or cluster for a second address of its machine.
pub(crate) fn listener_copy(listener: &str, address: IpAddr) -> String {
    format!("{listener}@{address}")
}

/// Undoes [`listener_copy`], and returns any other name as it is.
pub(crate) fn original_listener(name: &str) -> &str {
    match name.rsplit_once('@') {
        Some((original, address)) if address.parse::<IpAddr>().is_ok() => original,
        _ => name,
    }
}

/// TLS has no room for a longer server name.
const MAX_SNI_BYTES: usize = 255;

/// SNI of a legacy destination: `<service>{k=v,…}` with the mesh among the tags. One that Envoy
/// would reject is replaced by its hash.
pub(crate) fn legacy_sni(tags: &BTreeMap<String, String>, mesh: &str) -> String {
    let mut all: BTreeMap<&str, &str> =
        tags.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    let service = all
        .remove(ikada_model::labels::TAG_SERVICE)
        .unwrap_or_default();
    all.insert("mesh", mesh);
    let list: Vec<String> = all.iter().map(|(k, v)| format!("{k}={v}")).collect();
    let sni = format!("{service}{{{}}}", list.join(","));
    if sni.len() <= MAX_SNI_BYTES && !sni.contains('\0') {
        sni
    } else {
        format!("a{:016x}.subset", fnv1a64(&[&sni]))
    }
}

/// SNI of a real destination in its resource form: `a<16 hex>.<name>.<port>.<mesh>.<abbreviation>`,
/// with name and mesh longer than 62 bytes cut to 62 and `x` (the hash is over the uncut ones).
pub(crate) fn resource_sni(name: &str, port: u32, mesh: &str, abbreviation: &str) -> String {
    let hash = fnv1a64(&[name, ";", mesh, ";"]);
    format!(
        "a{hash:016x}.{}.{port}.{}.{abbreviation}",
        cut(name),
        cut(mesh)
    )
}

fn cut(text: &str) -> String {
    if text.len() <= 62 {
        text.to_owned()
    } else {
        format!("{}x", beginning(text, 62))
    }
}

/// At most so many bytes of a text, whole characters.
fn beginning(text: &str, bytes: usize) -> &str {
    let end = (0..=bytes.min(text.len()))
        .rev()
        .find(|i| text.is_char_boundary(*i))
        .unwrap_or(0);
    &text[..end]
}

/// Path of a unix socket in a proxy's work directory: cut to what a socket's address holds, as the
/// sidecar cuts it.
pub(crate) fn socket_path(workdir: &str, name: &str) -> String {
    let path = if workdir.is_empty() {
        name.to_owned()
    } else {
        format!("{}/{name}", workdir.trim_end_matches('/'))
    };
    format!("{}.sock", beginning(&path, MAX_SOCKET_PATH_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_paths() {
        assert_eq!(socket_path("/tmp/", "a"), "/tmp/a.sock");
        assert_eq!(socket_path("", "a"), "a.sock");
        assert_eq!(socket_path("/tmp", &"x".repeat(200)).len(), 98 + 5);
        assert!(socket_path("/tmp", &"é".repeat(200)).len() <= 98 + 5);
    }

    #[test]
    fn snis() {
        assert_eq!(
            resource_sni("web", 21000, "default", "ms"),
            "add27113f6ca4edc8.web.21000.default.ms"
        );
        assert_eq!(
            resource_sni("cli", 21010, "default", "ms"),
            "a1fd1d4cf4d046420.cli.21010.default.ms"
        );
        assert!(
            resource_sni(&"n".repeat(80), 1, "m", "ms")
                .contains(&format!(".{}x.1.", "n".repeat(62)))
        );
        let tags = |t: &[(&str, &str)]| {
            t.iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect()
        };
        assert_eq!(
            legacy_sni(&tags(&[("kuma.io/service", "backend")]), "default"),
            "backend{mesh=default}"
        );
        let long = |version: &str| {
            legacy_sni(
                &tags(&[("kuma.io/service", &"b".repeat(250)), ("version", version)]),
                "default",
            )
        };
        assert!(long("v1").len() <= MAX_SNI_BYTES && long("v1") != long("v2"));
        let east = tags(&[("kuma.io/service", "backend"), ("kuma.io/zone", "east")]);
        assert_eq!(
            legacy_sni(&east, "default"),
            "backend{kuma.io/zone=east,mesh=default}"
        );
    }
}
