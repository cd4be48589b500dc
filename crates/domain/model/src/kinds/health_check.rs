//! HealthCheck: how clients find out which instances of a service are well.

use super::{
    KindSpec, mesh_gateway::Selector, mesh_health_check as successor,
    mesh_http_route::HeaderModifier, selectors,
};
use crate::{
    JsonExt,
    checks::{self, EMPTY, UNDEFINED},
    duration::GoDuration,
    kind::Kind,
    policy::common::IntOrString,
    protobuf::{Proto, Type},
    resource::{Resource, View},
    violation::{Path, Violations},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::Value;

/// Makes clients probe the instances of a service. MeshHealthCheck is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.HealthCheck")]
pub struct HealthCheck {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the services that the clients call.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// The probe. Without `http` and `tcp` it only opens a connection.
    #[proto(3)]
    pub conf: Conf,
}

impl View for HealthCheck {
    const KIND: Kind = Kind::HealthCheck;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The probe of one service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.HealthCheck.Conf")]
pub struct Conf {
    /// The time between two probes.
    #[proto(1)]
    pub interval: Option<GoDuration>,
    /// A probe fails if it has no answer after this long.
    #[proto(2)]
    pub timeout: Option<GoDuration>,
    /// An instance is unhealthy after this many failures in a row.
    #[proto(3)]
    pub unhealthy_threshold: u32,
    /// An instance is healthy again after this many successes in a row.
    #[proto(4)]
    pub healthy_threshold: u32,
    /// Delays the first probe by a random time up to this.
    #[proto(7)]
    pub initial_jitter: Option<GoDuration>,
    /// Adds a random time up to this to each interval.
    #[proto(8)]
    pub interval_jitter: Option<GoDuration>,
    /// Adds a random share of the interval, up to this, to each interval.
    #[proto(9)]
    pub interval_jitter_percent: u32,
    /// Below this percentage of healthy instances, clients ignore the probes. The default is 50.
    #[proto(10)]
    pub healthy_panic_threshold: Option<f32>,
    /// Makes all requests fail below the panic threshold.
    #[proto(11)]
    pub fail_traffic_on_panic: Option<bool>,
    /// The file to which the client logs changes of health.
    #[proto(12)]
    pub event_log_path: String,
    /// Logs every failed probe, not only the first.
    #[proto(13)]
    pub always_log_health_check_failures: Option<bool>,
    /// The interval until the client has called the service. The default is 60s.
    #[proto(14)]
    pub no_traffic_interval: Option<GoDuration>,
    /// Probes by sending and expecting bytes.
    #[proto(5)]
    pub tcp: Option<Tcp>,
    /// Probes with an HTTP request.
    #[proto(6)]
    pub http: Option<Http>,
    /// Keeps the connection open between probes. The default is true.
    #[proto(15)]
    pub reuse_connection: Option<bool>,
}

/// A probe that sends and expects bytes.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.HealthCheck.Conf.Tcp")]
pub struct Tcp {
    /// The bytes to send, in base64.
    #[proto(1, wire = Type::BytesValue)]
    pub send: Option<String>,
    /// The answer must contain these blocks in this order. Each is in base64.
    #[proto(2, wire = Type::List(&Type::BytesValue))]
    pub receive: Vec<String>,
}

/// A probe that sends an HTTP request.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.HealthCheck.Conf.Http")]
pub struct Http {
    /// The path of the request.
    #[proto(1)]
    pub path: String,
    /// The headers of the request.
    #[proto(2)]
    pub request_headers_to_add: Vec<HeaderOption>,
    /// The statuses of a healthy instance. The default is 200.
    #[proto(3, wire = Type::List(&Type::U32Value))]
    pub expected_statuses: Vec<u32>,
}

/// A header of the probe.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.HealthCheck.Conf.Http.HeaderValueOption")]
pub struct HeaderOption {
    /// Its name and value.
    #[proto(1)]
    pub header: Header,
    /// Adds the value to those that the header has, instead of replacing them. The default is true.
    #[proto(2)]
    pub append: Option<bool>,
}

/// The name and value of a header.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.HealthCheck.Conf.Http.HeaderValue")]
pub struct Header {
    /// The name.
    #[proto(1)]
    pub key: String,
    /// The value.
    #[proto(2)]
    pub value: String,
}

impl Tcp {
    /// The bytes of `send`, or of an element of `receive`.
    pub fn bytes(payload: &str) -> Vec<u8> {
        STANDARD.decode(payload).unwrap_or_default()
    }
}

impl Http {
    /// The name and value of each header, and whether it is appended.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        self.request_headers_to_add.iter().map(|h| {
            (
                h.header.key.as_str(),
                h.header.value.as_str(),
                h.append.unwrap_or(true),
            )
        })
    }
}

impl Conf {
    /// The conf of a MeshHealthCheck with the same effect, as far as there is one. The successor
    /// sends only text, and it probes a gRPC service over TCP where this policy sends an HTTP
    /// request.
    pub fn successor(&self) -> successor::Conf {
        let count = |n: u32| Some(i32::try_from(n).unwrap_or(i32::MAX));
        let as_text = |payload: &String| String::from_utf8_lossy(&Tcp::bytes(payload)).into_owned();
        let tcp = self.tcp.clone().unwrap_or_default();
        let http = self.http.as_ref().map(|http| successor::Http {
            path: Some(http.path.clone()),
            request_headers_to_add: HeaderModifier::adding(http.headers()),
            expected_statuses: Some(
                http.expected_statuses
                    .iter()
                    .filter_map(|status| count(*status))
                    .collect::<Vec<_>>(),
            )
            .filter(|all| !all.is_empty()),
            ..Default::default()
        });
        successor::Conf {
            interval: self.interval,
            timeout: self.timeout,
            unhealthy_threshold: count(self.unhealthy_threshold),
            healthy_threshold: count(self.healthy_threshold),
            initial_jitter: self.initial_jitter,
            interval_jitter: self.interval_jitter,
            interval_jitter_percent: count(self.interval_jitter_percent)
                .filter(|percent| *percent > 0),
            healthy_panic_threshold: self
                .healthy_panic_threshold
                .map(|percent| IntOrString::of_decimal(percent.into())),
            fail_traffic_on_panic: self.fail_traffic_on_panic,
            event_log_path: Some(self.event_log_path.clone()).filter(|path| !path.is_empty()),
            always_log_health_check_failures: self.always_log_health_check_failures,
            no_traffic_interval: self.no_traffic_interval,
            tcp: Some(successor::Tcp {
                send: tcp.send.as_ref().map(as_text),
                receive: Some(tcp.receive.iter().map(as_text).collect::<Vec<_>>())
                    .filter(|all| !all.is_empty()),
                ..Default::default()
            }),
            http: http.or(Some(successor::Http {
                disabled: Some(true),
                ..Default::default()
            })),
            grpc: Some(successor::Grpc {
                disabled: Some(true),
                ..Default::default()
            }),
            reuse_connection: self.reuse_connection,
        }
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::outbound(spec, out);
        match spec.get("conf") {
            Some(conf) => self::conf(&Path::of("conf"), conf, out),
            None => out.add("conf", UNDEFINED),
        }
    },
    ..KindSpec::message::<HealthCheck>(Kind::HealthCheck)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    for name in ["interval", "timeout"] {
        checks::positive_duration(&at.field(name), conf.get(name), out);
    }
    for name in ["unhealthyThreshold", "healthyThreshold"] {
        checks::threshold(&at.field(name), conf[name].number(), out);
    }
    for name in ["initialJitter", "intervalJitter", "noTrafficInterval"]
        .into_iter()
        .filter(|name| conf.get(name).is_some())
    {
        checks::positive_duration(&at.field(name), conf.get(name), out);
    }
    if conf
        .get("healthyPanicThreshold")
        .is_some_and(|percent| !checks::is_percentage(percent))
    {
        out.add(
            at.field("healthyPanicThreshold"),
            "must be in range [0.0 - 100.0]",
        );
    }
    let Some(http) = conf.get("http") else { return };
    self::http(&at.field("http"), http, out);
    if conf.get("tcp").is_some() {
        out.add(at, "http and tcp cannot be defined at the same time");
    }
}

fn http(at: &Path, http: &Value, out: &mut Violations) {
    if http["path"].text().is_empty() {
        out.add(at.field("path"), "has to be defined and cannot be empty");
    }
    for (i, status) in http["expectedStatuses"].items().iter().enumerate() {
        if !status
            .as_u64()
            .is_some_and(|status| (100..600).contains(&status))
        {
            out.add(
                at.field("expectedStatuses").index(i),
                "must be in range [100, 600)",
            );
        }
    }
    for (i, header) in http["requestHeadersToAdd"].items().iter().enumerate() {
        let at = at.field("requestHeadersToAdd").index(i).field("header");
        match header.get("header") {
            None => out.add(at, UNDEFINED),
            Some(header) if header["key"].text().is_empty() => out.add(at.field("key"), EMPTY),
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn conf_rules() {
        let errors = |more: Value| {
            let mut conf = json!({
                "interval": "1s",
                "timeout": "1s",
                "unhealthyThreshold": 1,
                "healthyThreshold": 1,
            });
            conf.as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            conf_errors(&KIND, conf)
        };
        assert!(errors(json!({})).is_empty());
        assert!(
            errors(
                json!({"tcp": {"send": "YQ==", "receive": ["Yg=="]}, "healthyPanicThreshold": 0})
            )
            .is_empty()
        );
        assert!(
            errors(json!({
                "http": {"path": "/", "expectedStatuses": [100, 599]},
                "healthyPanicThreshold": 100,
            }))
            .is_empty()
        );
        assert_eq!(
            errors(json!({"healthyPanicThreshold": -0.1})),
            ["conf.healthyPanicThreshold: must be in range [0.0 - 100.0]"]
        );
        assert_eq!(
            errors(json!({"timeout": null, "noTrafficInterval": "-1s"})).len(),
            2
        );
    }
}
