//! What a stock proxy says of itself in the first request of a stream.

use crate::wire::Message;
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

/// The node of a sidecar, with its Dataplane in REST form, as the bootstrap of a stock control
/// plane has it. One on first use also serves DNS.
pub fn node(
    mesh: &str,
    name: &str,
    service: &str,
    dataplane: &str,
    is_on_first_use: bool,
) -> Vec<u8> {
    let mut m = Message::default();
    m.text(1, &format!("{mesh}.{name}"));
    m.text(2, service);
    m.message(3, |m| {
        let mut field = |key: &str, value: &dyn Fn(&mut Message)| {
            m.message(1, |m| {
                m.text(1, key);
                m.message(2, |m| value(m));
            });
        };
        let text = |t: &str| {
            let t = t.to_owned();
            move |m: &mut Message| m.element(3, &t)
        };
        field("dataplane.proxyType", &text("dataplane"));
        field("dataplane.resource", &text(dataplane));
        field("dataplane.admin.port", &text("9901"));
        field("dataplane.admin.address", &text("127.0.0.1"));
        field("dataplane.readinessReporter.port", &text("9902"));
        field("workdir", &text("/tmp/kuma-dp"));
        for empty in ["metricsCertPath", "metricsKeyPath", "systemCaPath"] {
            field(empty, &text(""));
        }
        if is_on_first_use {
            field("dataplane.dns.port", &text("15053"));
        }
        field("ipv6Enabled", &|m| m.number(4, 1));
        field("features", &|m| {
            m.message(6, |m| {
                let stock = [
                    "feature-tcp-accesslog-via-named-pipe",
                    "feature-strict-inbound-ports",
                    "feature-reuse-port",
                    "feature-delta-grpc",
                ];
                let own = [ikada_first_use::FEATURE, "feature-embedded-dns"]
                    .into_iter()
                    .filter(|_| is_on_first_use);
                for feature in stock.into_iter().chain(own) {
                    m.message(1, |m| m.element(3, feature));
                }
            });
        });
        field("version", &|m| {
            m.message(5, |m| {
                structure(
                    m,
                    "kumaDp",
                    &[
                        ("version", "2.14.3"),
                        ("gitTag", "v2.14.3"),
                        ("gitCommit", "unknown"),
                        ("buildDate", "unknown"),
                    ],
                );
                structure(
                    m,
                    "envoy",
                    &[
                        ("version", "1.38.2"),
                        ("build", "unknown/1.38.2/Clean/RELEASE/BoringSSL"),
                    ],
                );
            });
        });
    });
    m.text(6, "envoy");
    m.0.extend_from_slice(&EXTENSIONS);
    m.0
}

/// An entry of a struct that is a struct of texts.
fn structure(m: &mut Message, key: &str, fields: &[(&str, &str)]) {
    m.message(1, |m| {
        m.text(1, key);
        m.message(2, |m| {
            m.message(5, |m| {
                for (key, value) in fields {
                    m.message(1, |m| {
                        m.text(1, key);
                        m.message(2, |m| m.element(3, value));
                    });
                }
            });
        });
    });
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
            "{\"type\":\"Dataplane\"}",
            false,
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
