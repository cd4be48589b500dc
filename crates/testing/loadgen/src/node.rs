//! What a proxy says of itself in the first request of a stream.

use crate::wire::Message;
use serde_json::{Value, json};
use std::sync::LazyLock;

/// Envoy lists the extensions of its build in the node. In Envoy 1.40 they take about this many
/// bytes of a first request of 62.6 KB.
const EXTENSIONS_BYTES: usize = 61_000;

/// The field `extensions` of a node: entries of the usual shape and size.
static EXTENSIONS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut m = Message::default();
    let mut n = 0;
    while m.0.len() < EXTENSIONS_BYTES {
        m.message(9, |m| {
            m.text(1, &format!("envoy.filters.http.simulated_{n}"));
            m.text(2, "envoy.filters.http");
            m.text(
                6,
                &format!("envoy.extensions.filters.http.simulated_{n}.v3.Config"),
            );
        });
        n += 1;
    }
    m.0
});

/// What runs beside Envoy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Launcher {
    Stock,
    /// It also asks for marks, and serves DNS.
    OnFirstUse,
    /// It is `ikada-dp` after `join --transparent-proxy`.
    Installed,
}

/// The metadata of the bootstrap, without the Dataplane.
fn metadata(launcher: Launcher) -> Value {
    let mut metadata = json!({
        "dataplane.proxyType": "dataplane",
        "dataplane.admin.port": "9901",
        "dataplane.admin.address": "127.0.0.1",
        "dataplane.readinessReporter.port": "9902",
        "workdir": "/tmp/kuma-dp",
        "metricsCertPath": "",
        "metricsKeyPath": "",
        "systemCaPath": "",
        "ipv6Enabled": true,
        "version": {
            "kumaDp": {
                "version": "2.14.3",
                "gitTag": "v2.14.3",
                "gitCommit": "unknown",
                "buildDate": "unknown",
            },
            "envoy": {"version": "1.38.2", "build": "unknown/1.38.2/Clean/RELEASE/BoringSSL"},
        },
    });
    let mut features = vec![
        "feature-tcp-accesslog-via-named-pipe",
        "feature-strict-inbound-ports",
        "feature-reuse-port",
        "feature-delta-grpc",
    ];
    if launcher != Launcher::Stock {
        features.extend([ikada_first_use::FEATURE, "feature-embedded-dns"]);
        metadata["dataplane.dns.port"] = json!("15053");
    }
    if launcher == Launcher::Installed {
        features.extend([
            "feature-strict-inbound-addresses",
            ikada_envoy::RESILIENCE_FEATURE,
            ikada_envoy::RETRY_PRIORITY_FEATURE,
            "feature-otel-via-ikada-dp",
            "feature-transparent-proxy-in-dataplane-metadata",
            ikada_model::kinds::mesh_opa::FEATURE,
        ]);
        let tag = concat!("ikada-dp-", env!("CARGO_PKG_VERSION"));
        metadata["version"]["kumaDp"]["gitTag"] = json!(tag);
        metadata["systemCaPath"] = json!("/etc/ssl/certs/ca-certificates.crt");
        metadata["dynamicMetadata"] =
            json!({"ikada.cpus": "2", ikada_model::dataplane::exclusions::EXCLUSIONS_KEY: ""});
        metadata["otelEnvInventory"] = json!({"pipeEnabled": true});
        metadata["transparentProxy"] = json!({
            "ipFamilyMode": "dualstack",
            "redirect": {
                "inbound": {"enabled": true, "port": 15006},
                "outbound": {"enabled": true, "port": 15001},
                "dns": {"enabled": true, "port": 15053},
                "vnet": {"networks": []},
            },
        });
    }
    metadata["features"] = json!(features);
    metadata
}

/// The node of a sidecar. One that registers itself has its Dataplane in REST form.
pub fn node(
    mesh: &str,
    name: &str,
    service: &str,
    dataplane: Option<&str>,
    launcher: Launcher,
) -> Vec<u8> {
    let mut metadata = metadata(launcher);
    if let Some(dataplane) = dataplane {
        metadata["dataplane.resource"] = json!(dataplane);
    }
    let mut m = Message::default();
    m.text(1, &format!("{mesh}.{name}"));
    m.text(2, service);
    m.message(3, |m| write_struct(m, &metadata));
    m.text(6, "envoy");
    m.0.extend_from_slice(&EXTENSIONS);
    m.0
}

/// Writes a `google.protobuf.Struct`.
fn write_struct(m: &mut Message, object: &Value) {
    for (key, value) in object.as_object().into_iter().flatten() {
        m.message(1, |m| {
            m.text(1, key);
            m.message(2, |m| write_value(m, value));
        });
    }
}

/// Writes a `google.protobuf.Value`.
fn write_value(m: &mut Message, value: &Value) {
    use prost::encoding;
    match value {
        Value::Null => encoding::int32::encode(1, &0, &mut m.0),
        Value::Number(n) => encoding::double::encode(2, &n.as_f64().unwrap_or(0.0), &mut m.0),
        Value::String(text) => m.element(3, text),
        Value::Bool(flag) => encoding::bool::encode(4, flag, &mut m.0),
        Value::Object(_) => m.message(5, |m| write_struct(m, value)),
        Value::Array(items) => m.message(6, |m| {
            for item in items {
                m.message(1, |m| write_value(m, item));
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::{envoy::config::core::v3::Node, google::protobuf::value::Kind};
    use prost::Message as _;

    #[test]
    fn a_node_is_what_the_bootstrap_has() {
        let node = Node::decode(&*super::node(
            "default",
            "web-1",
            "web",
            Some("{\"type\":\"Dataplane\"}"),
            super::Launcher::Stock,
        ))
        .unwrap();
        assert_eq!((&*node.id, &*node.cluster), ("default.web-1", "web"));
        assert!(
            (60_000..65_000).contains(&node.encoded_len()) && node.extensions.len() > 400,
            "as large as a real Envoy's"
        );
        let fields = node.metadata.unwrap().fields;
        let text = |k: &str| match fields[k].kind.as_ref().unwrap() {
            Kind::StringValue(t) => t.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(text("dataplane.resource"), "{\"type\":\"Dataplane\"}");
        assert_eq!(text("dataplane.readinessReporter.port"), "9902");
        assert_eq!(fields["ipv6Enabled"].kind, Some(Kind::BoolValue(true)));
        let Some(Kind::ListValue(features)) = &fields["features"].kind else {
            panic!()
        };
        assert_eq!(features.values.len(), 4);
        let Some(Kind::StructValue(version)) = &fields["version"].kind else {
            panic!()
        };
        let Some(Kind::StructValue(dp)) = &version.fields["kumaDp"].kind else {
            panic!()
        };
        assert_eq!(
            dp.fields["version"].kind,
            Some(Kind::StringValue("2.14.3".into()))
        );
    }
}
