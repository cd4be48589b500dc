//! Timeout: how long clients wait for a service.

use super::{KindSpec, mesh_gateway::Selector, mesh_timeout, selectors};
use crate::{
    checks::{self, ABOVE_ZERO, UNDEFINED},
    duration::GoDuration,
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// Sets how long clients wait for a service. MeshTimeout is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Timeout")]
pub struct Timeout {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the services that the clients call.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// The timeouts. One that is not set is off.
    #[proto(3)]
    pub conf: Conf,
}

impl View for Timeout {
    const KIND: Kind = Kind::Timeout;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The timeouts of one service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Timeout.Conf")]
pub struct Conf {
    /// Limits the time to open a connection. It applies only to builtin gateways.
    #[proto(1)]
    pub connect_timeout: Option<GoDuration>,
    /// Applies to TCP services.
    #[proto(2)]
    pub tcp: Option<Tcp>,
    /// Applies to HTTP and gRPC services.
    #[proto(3)]
    pub http: Option<Http>,
    /// Applies to gRPC services where `http` does not set the same timeout.
    #[proto(4)]
    pub grpc: Option<Grpc>,
}

/// The timeouts of TCP connections.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Timeout.Conf.Tcp")]
pub struct Tcp {
    /// Closes a connection that carries no data for this long.
    #[proto(1)]
    pub idle_timeout: Option<GoDuration>,
}

/// The timeouts of HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Timeout.Conf.Http")]
pub struct Http {
    /// Limits the time from the end of a request to the end of its response.
    #[proto(1)]
    pub request_timeout: Option<GoDuration>,
    /// Closes a connection that has no request for this long. On sidecars it applies only to gRPC.
    #[proto(2)]
    pub idle_timeout: Option<GoDuration>,
    /// Resets a request that carries no data for this long.
    #[proto(3)]
    pub stream_idle_timeout: Option<GoDuration>,
    /// Limits the whole duration of a request. On sidecars it applies only to gRPC.
    #[proto(4)]
    pub max_stream_duration: Option<GoDuration>,
}

/// The timeouts of gRPC streams.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Timeout.Conf.Grpc")]
pub struct Grpc {
    /// Resets a stream that carries no data for this long.
    #[proto(1)]
    pub stream_idle_timeout: Option<GoDuration>,
    /// Limits the whole duration of a stream.
    #[proto(2)]
    pub max_stream_duration: Option<GoDuration>,
}

impl Conf {
    /// The timeout of a silent request.
    pub fn stream_idle_timeout(&self, is_grpc: bool) -> Option<GoDuration> {
        let of_grpc = self
            .grpc
            .as_ref()
            .filter(|_| is_grpc)
            .and_then(|grpc| grpc.stream_idle_timeout);
        self.http
            .as_ref()
            .and_then(|http| http.stream_idle_timeout)
            .or(of_grpc)
    }

    /// The limit of a request's whole duration, if there is one.
    pub fn max_stream_duration(&self, is_grpc: bool) -> Option<GoDuration> {
        let of_grpc = self
            .grpc
            .as_ref()
            .filter(|_| is_grpc)
            .and_then(|grpc| grpc.max_stream_duration);
        [
            self.http.as_ref().and_then(|http| http.max_stream_duration),
            of_grpc,
        ]
        .into_iter()
        .flatten()
        .find(|limit| limit.nanos() > 0)
    }

    /// The conf of a MeshTimeout with the effect that this one has on a sidecar. A MeshTimeout has
    /// defaults for the timeouts that are off here.
    pub fn successor(&self) -> mesh_timeout::Conf {
        let or_off =
            |timeout: Option<GoDuration>| Some(timeout.unwrap_or_default().max(GoDuration::ZERO));
        let http = mesh_timeout::Http {
            request_timeout: or_off(self.http.as_ref().and_then(|http| http.request_timeout)),
            stream_idle_timeout: or_off(self.stream_idle_timeout(self.http.is_none())),
            ..Default::default()
        };
        mesh_timeout::Conf {
            idle_timeout: or_off(self.tcp.as_ref().and_then(|tcp| tcp.idle_timeout)),
            http: Some(http),
            ..Default::default()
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
    ..KindSpec::message::<Timeout>(Kind::Timeout)
};

fn conf(at: &Path, conf: &Value, out: &mut Violations) {
    const NONE: &str = "at least one timeout in section has to be defined";
    if let Some(tcp) = conf.get("tcp") {
        match tcp.get("idleTimeout") {
            None => out.add(at.field("tcp"), NONE),
            idle if checks::nanos(idle) <= 0 => {
                out.add(at.field("tcp").field("idleTimeout"), ABOVE_ZERO)
            }
            _ => {}
        }
    }
    // The other two timeouts of HTTP are not looked at.
    for (name, timeouts) in [
        ("http", ["requestTimeout", "idleTimeout"]),
        ("grpc", ["streamIdleTimeout", "maxStreamDuration"]),
    ] {
        let Some(section) = conf.get(name) else {
            continue;
        };
        let at = at.field(name);
        if timeouts.iter().all(|t| section.get(t).is_none()) {
            out.add(&at, NONE);
        }
        for timeout in timeouts {
            checks::optional_duration(&at.field(timeout), section.get(timeout), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn sections() {
        let errors = |conf: Value| conf_errors(&KIND, conf);
        let none = |section: &str| {
            [format!(
                "conf.{section}: at least one timeout in section has to be defined"
            )]
        };
        assert!(errors(json!({"connectTimeout": "0s"})).is_empty());
        assert_eq!(errors(json!({"tcp": {}})), none("tcp"));
        assert_eq!(
            errors(json!({"http": {"streamIdleTimeout": "1s", "maxStreamDuration": "1s"}})),
            none("http")
        );
        assert_eq!(errors(json!({"grpc": {}})), none("grpc"));
        assert!(
            errors(json!({
                "http": {"idleTimeout": "1ms", "streamIdleTimeout": "0s"},
                "grpc": {"maxStreamDuration": "1h"},
            }))
            .is_empty()
        );
        assert_eq!(
            errors(json!({
                "tcp": {"idleTimeout": "0s"},
                "http": {"requestTimeout": "0s", "idleTimeout": "-1s"},
            })),
            [
                "conf.tcp.idleTimeout: has to be greater than 0",
                "conf.http.requestTimeout: has to be greater than 0 when defined",
                "conf.http.idleTimeout: has to be greater than 0 when defined",
            ]
        );
    }
}
