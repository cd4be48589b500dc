//! Envoy's bootstrap configuration. It is parsed when a node's response is read, the parts of this
//! program edit it as they start, and it is printed when an Envoy needs it.
//!
//! It stays JSON inside, because Kuma and newer nodes send fields that must reach Envoy unchanged.

mod reroute;

use crate::host::workdir::WorkDir;
use anyhow::{Context, anyhow, bail, ensure};
use ikada_dp_common::admin::AdminAddress;
use serde_json::{Value, json};
use std::{
    fmt,
    path::{Path, PathBuf},
};

const HTTP_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
const ADMIN_SOCKET: &str = "/admin/address/pipe/path";

/// How Envoy gets the rest of its configuration.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum XdsMode {
    /// The streams bypass the relay, which knows only delta xDS.
    StateOfTheWorld,
    /// Delta xDS through the relay, with all services at once.
    Delta,
    /// Delta xDS through the relay, with each service at its first use.
    FirstUse,
}

impl XdsMode {
    pub fn has_relay(self) -> bool {
        self != XdsMode::StateOfTheWorld
    }

    fn of(json: &Value) -> XdsMode {
        let mut features = json["node"]["metadata"]["features"]
            .as_array()
            .into_iter()
            .flatten();

        if json["dynamicResources"]["adsConfig"]["apiType"] != "DELTA_GRPC" {
            XdsMode::StateOfTheWorld
        } else if features.any(|feature| feature == ikada_first_use::FEATURE) {
            XdsMode::FirstUse
        } else {
            XdsMode::Delta
        }
    }
}

/// It has no `Debug`, because it may contain the proxy's token.
#[derive(Clone)]
pub struct EnvoyBootstrap {
    /// It is an object.
    json: Value,
    mode: XdsMode,
    admin: Option<AdminAddress>,
}

impl EnvoyBootstrap {
    pub fn parse(yaml: &str) -> anyhow::Result<EnvoyBootstrap> {
        let json = ikada_cli::parse_yaml(yaml)
            .map_err(|e| anyhow!("the bootstrap configuration is not YAML: {e}"))?;
        ensure!(
            json.is_object(),
            "the bootstrap configuration has no fields"
        );

        Ok(EnvoyBootstrap {
            mode: XdsMode::of(&json),
            admin: admin_address(&json)?,
            json,
        })
    }

    pub fn mode(&self) -> XdsMode {
        self.mode
    }

    /// It is `None` if the admin API is switched off.
    pub fn admin(&self) -> Option<&AdminAddress> {
        self.admin.as_ref()
    }

    /// Gives the admin API another socket. One on a TCP port stays there.
    pub fn move_admin_socket(&mut self, socket: &Path) {
        if let Some(path) = self.json.pointer_mut(ADMIN_SOCKET) {
            *path = socket.display().to_string().into();
            self.admin = Some(AdminAddress::Pipe(socket.to_owned()));
        }
    }

    /// Adds resources of `ikada-dp`'s own, and switches off the statistics with these prefixes.
    pub fn add_static(
        &mut self,
        clusters: Vec<Value>,
        listeners: Vec<Value>,
        hidden: impl IntoIterator<Item = String>,
    ) -> anyhow::Result<()> {
        self.list("staticResources", "clusters")?.extend(clusters);
        self.list("staticResources", "listeners")?.extend(listeners);
        self.hide_statistics(hidden.into_iter().map(|prefix| json!({"prefix": prefix})));
        Ok(())
    }

    pub fn runtime_layers(&mut self) -> anyhow::Result<&mut Vec<Value>> {
        self.list("layeredRuntime", "layers")
    }

    /// Writes it to a file of the work directory, and returns that file's path.
    pub fn write(&self, dir: &WorkDir, name: &str) -> anyhow::Result<PathBuf> {
        dir.write_secret(name, self.to_string().as_bytes())
    }

    /// Returns a list in a top-level section. Both are created if they are missing.
    fn list(&mut self, section: &str, name: &str) -> anyhow::Result<&mut Vec<Value>> {
        let fields = &mut self.json[section];
        if fields.is_null() {
            *fields = json!({});
        }

        fields
            .as_object_mut()
            .and_then(|it| it.entry(name).or_insert_with(|| json!([])).as_array_mut())
            .with_context(|| format!("the {name} of the bootstrap configuration are not a list"))
    }

    /// Switches off the statistics that fit these string matchers.
    fn hide_statistics(&mut self, hidden: impl IntoIterator<Item = Value>) {
        let Some(Value::Object(statistics)) = self.json.get_mut("statsConfig") else {
            return;
        };

        let matcher = statistics
            .entry("statsMatcher")
            .or_insert_with(|| json!({"exclusionList": {"patterns": []}}));
        if let Some(Value::Array(patterns)) = matcher.pointer_mut("/exclusionList/patterns") {
            patterns.extend(hidden);
        }
    }
}

/// Prints JSON, which Envoy also reads as YAML.
impl fmt::Display for EnvoyBootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.json.fmt(f)
    }
}

fn admin_address(config: &Value) -> anyhow::Result<Option<AdminAddress>> {
    let Some(address) = config.pointer("/admin/address") else {
        return Ok(None);
    };
    if let Some(path) = address.pointer("/pipe/path").and_then(Value::as_str) {
        return Ok(Some(AdminAddress::Pipe(path.into())));
    }
    let ip = address
        .pointer("/socketAddress/address")
        .and_then(Value::as_str)
        .and_then(|a| a.parse().ok());
    let port = address
        .pointer("/socketAddress/portValue")
        .and_then(Value::as_u64)
        .and_then(|p| u16::try_from(p).ok());
    match (ip, port) {
        (Some(ip), Some(port)) => Ok(Some(AdminAddress::Tcp(ip, port))),
        _ => bail!("the bootstrap configuration's admin address cannot be read: {address}"),
    }
}

/// A cluster that leads to a Unix socket.
pub fn pipe_cluster(name: &str, socket: &Path, is_grpc: bool) -> Value {
    let mut cluster = json!({
        "name": name,
        "type": "STATIC",
        "connectTimeout": "60s",
        "loadAssignment": {
            "clusterName": name,
            "endpoints": [{"lbEndpoints": [{"endpoint": {"address": {"pipe": {"path": socket}}}}]}],
        },
    });
    if is_grpc {
        let options = json!({
            "@type": format!("type.googleapis.com/{HTTP_OPTIONS}"),
            "explicitHttpConfig": {"http2ProtocolOptions": {}},
        });
        cluster["typedExtensionProtocolOptions"] = json!({HTTP_OPTIONS: options});
    }
    cluster
}

/// A listener on a Unix socket that reads the addresses from a PROXY protocol header, and hands the
/// connection to the destination's listener. Whoever can connect to it can claim any source
/// address, and calls with the proxy's identity.
pub fn proxy_protocol_listener(name: &str, socket: &Path) -> Value {
    let header = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.listener.proxy_protocol.v3.\
                  ProxyProtocol",
        "statPrefix": name,
    });
    json!({
        "name": name,
        "statPrefix": name,
        "address": {"pipe": {"path": socket, "mode": 0o600}},
        "useOriginalDst": true,
        "listenerFilters": [{
            "name": "envoy.filters.listener.proxy_protocol",
            "typedConfig": header,
        }],
        "filterChains": [{}],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &Value) -> anyhow::Result<EnvoyBootstrap> {
        EnvoyBootstrap::parse(&json.to_string())
    }

    #[test]
    fn the_admin_api_is_on_a_socket_or_a_port_or_off() {
        let at = |address| parse(&json!({"admin": {"address": address}})).map(|it| it.admin);

        assert_eq!(
            at(json!({"pipe": {"path": "/a/b.sock", "mode": 384}})).unwrap(),
            Some(AdminAddress::Pipe("/a/b.sock".into()))
        );
        assert_eq!(
            at(json!({"socketAddress": {"address": "127.0.0.1", "portValue": 9901}})).unwrap(),
            Some(AdminAddress::Tcp([127, 0, 0, 1].into(), 9901))
        );
        assert!(at(json!({"socketAddress": {"address": "x"}})).is_err());
        assert_eq!(parse(&json!({})).unwrap().admin(), None);
    }

    #[test]
    fn the_mode_comes_from_its_fields_and_not_from_the_users_labels() {
        let first_use = ikada_first_use::FEATURE;
        let resource = json!({"labels": {"DELTA_GRPC": first_use}}).to_string();

        for (api_type, feature, mode) in [
            ("GRPC", "other", XdsMode::StateOfTheWorld),
            ("GRPC", first_use, XdsMode::StateOfTheWorld),
            ("DELTA_GRPC", "other", XdsMode::Delta),
            ("DELTA_GRPC", first_use, XdsMode::FirstUse),
        ] {
            let json = json!({
                "node": {"metadata": {"features": [feature], "dataplane.resource": resource}},
                "dynamicResources": {"adsConfig": {"apiType": api_type}},
            });
            assert_eq!(parse(&json).unwrap().mode(), mode, "{api_type} {feature}");
        }
    }

    #[test]
    fn edits_keep_the_fields_that_this_program_does_not_know() {
        let mut expected = json!({
            "future": {"field": [1, "no"]},
            "admin": {"address": {"pipe": {"path": "/old", "mode": 384}}},
            "staticResources": {"clusters": [{"name": "theirs", "future": 2}], "future": 3},
            "statsConfig": {"future": 4},
        });
        let mut bootstrap = parse(&expected).unwrap();

        bootstrap.move_admin_socket(Path::new("/new"));
        bootstrap
            .add_static(
                vec![json!("cluster")],
                vec![json!("listener")],
                ["own.".to_owned()],
            )
            .unwrap();

        expected["admin"]["address"]["pipe"]["path"] = json!("/new");
        expected["staticResources"]["clusters"] =
            json!([{"name": "theirs", "future": 2}, "cluster"]);
        expected["staticResources"]["listeners"] = json!(["listener"]);
        expected["statsConfig"]["statsMatcher"] =
            json!({"exclusionList": {"patterns": [{"prefix": "own."}]}});
        assert_eq!(bootstrap.to_string(), expected.to_string());
    }

    #[test]
    fn a_configuration_of_another_shape_is_an_error() {
        assert!(EnvoyBootstrap::parse("- 1").is_err());

        for runtime in [json!("text"), json!({"layers": 1})] {
            let mut bootstrap = parse(&json!({"layeredRuntime": runtime})).unwrap();
            assert!(bootstrap.runtime_layers().is_err());
        }
    }
}
