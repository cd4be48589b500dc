//! RateLimit: how many requests a service takes from its clients.

use super::{
    KindSpec,
    mesh_gateway::Selector,
    mesh_http_route::HeaderModifier,
    mesh_rate_limit as successor,
    selectors::{self, Needs},
};
use crate::{
    JsonExt,
    duration::GoDuration,
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// Limits the HTTP requests that each instance of a service accepts from some clients.
/// MeshRateLimit is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.RateLimit")]
pub struct RateLimit {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the inbounds and ExternalServices by their tags.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// The limit.
    #[proto(3)]
    pub conf: Conf,
}

impl View for RateLimit {
    const KIND: Kind = Kind::RateLimit;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The limit, by protocol.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.RateLimit.Conf")]
pub struct Conf {
    /// Limits HTTP and gRPC requests.
    #[proto(1)]
    pub http: Option<Http>,
}

/// A limit of requests.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.RateLimit.Conf.Http")]
pub struct Http {
    /// The number of requests that are allowed in each interval.
    #[proto(1)]
    pub requests: u32,
    /// The length of the interval.
    #[proto(2)]
    pub interval: Option<GoDuration>,
    /// The response to a request over the limit.
    #[proto(3)]
    pub on_rate_limit: Option<OnRateLimit>,
}

/// The response to a request over the limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.RateLimit.Conf.Http.OnRateLimit")]
pub struct OnRateLimit {
    /// Its status. The default is 429.
    #[proto(1)]
    pub status: Option<u32>,
    /// Its headers.
    #[proto(3)]
    pub headers: Vec<Header>,
}

/// A header of the response.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.RateLimit.Conf.Http.OnRateLimit.HeaderValue")]
pub struct Header {
    /// The name.
    #[proto(1)]
    pub key: String,
    /// The value.
    #[proto(2)]
    pub value: String,
    /// Adds the value to those that the header has, instead of replacing them.
    #[proto(3)]
    pub append: Option<bool>,
}

impl Conf {
    /// The name and value of each header of the response, and whether it is appended.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        let all = self
            .http
            .iter()
            .flat_map(|http| &http.on_rate_limit)
            .flat_map(|response| &response.headers);
        all.map(|header| {
            (
                header.key.as_str(),
                header.value.as_str(),
                header.append.unwrap_or(false),
            )
        })
    }

    /// The conf of a MeshRateLimit with the same limit.
    pub fn successor(&self) -> successor::Conf {
        let http = self.http.as_ref().map(|http| successor::Http {
            request_rate: Some(successor::Rate {
                num: http.requests,
                interval: http.interval.unwrap_or_default(),
            }),
            on_rate_limit: http
                .on_rate_limit
                .as_ref()
                .map(|response| successor::OnRateLimit {
                    status: response.status,
                    headers: HeaderModifier::adding(self.headers()).map(|all| successor::Headers {
                        set: all.set,
                        add: all.add,
                    }),
                }),
            ..Default::default()
        });
        successor::Conf {
            local: Some(successor::Local { http, tcp: None }),
        }
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "sources", Needs::Tag, out);
        selectors::check(spec, "destinations", Needs::Tag, out);
        match spec.get("conf").map(|conf| conf.get("http")) {
            Some(Some(http)) => self::http(&Path::of("conf.http"), http, out),
            Some(None) => {}
            None => out.add("conf", "must have conf"),
        }
    },
    ..KindSpec::message::<RateLimit>(Kind::RateLimit)
};

fn http(at: &Path, http: &Value, out: &mut Violations) {
    if http["requests"].number() == 0 {
        out.add(at.field("requests"), "requests must be set");
    }
    if http.get("interval").is_none() {
        out.add(at.field("interval"), "interval must be set");
    }
    let headers = http
        .get("onRateLimit")
        .map_or(&[][..], |answer| answer["headers"].items());
    for (i, header) in headers.iter().enumerate() {
        // The field is called `headers`, and its elements have no names; Kuma writes it this way.
        let at = at.field("onRateLimit").field("header").key(&i.to_string());
        for part in ["key", "value"]
            .into_iter()
            .filter(|part| header[part].text().is_empty())
        {
            out.add(&at, format!("{part} must be set"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::tests::conf_errors;
    use serde_json::json;

    #[test]
    fn http_section() {
        assert!(conf_errors(&KIND, json!({})).is_empty());
        assert!(conf_errors(&KIND, json!({"http": {"requests": 1, "interval": "0s"}})).is_empty());
        assert_eq!(
            conf_errors(
                &KIND,
                json!({
                    "http": {
                        "onRateLimit": {"headers": [{"key": "a", "value": "b"}, {"key": "a"}, {}]},
                    },
                })
            ),
            [
                "conf.http.requests: requests must be set",
                "conf.http.interval: interval must be set",
                "conf.http.onRateLimit.header[\"1\"]: value must be set",
                "conf.http.onRateLimit.header[\"2\"]: key must be set",
                "conf.http.onRateLimit.header[\"2\"]: value must be set",
            ]
        );
    }
}
