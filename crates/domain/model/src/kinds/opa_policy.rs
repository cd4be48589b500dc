//! OPAPolicy: the predecessor of MeshOPA.

use super::{
    DataSource, KindSpec,
    mesh_gateway::Selector,
    mesh_opa::{self as successor, Item, Source},
    selectors::{self, Needs},
};
use crate::{
    duration::GoDuration,
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// The package whose rule `allow` decides.
pub const PACKAGE: &str = "envoy.authz";

/// Lets Rego modules decide which HTTP requests a proxy accepts. Only the closest match of a proxy
/// applies. MeshOPA is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.OPAPolicy")]
pub struct OpaPolicy {
    /// Selects the proxies by the tags of their inbounds.
    #[proto(1)]
    pub selectors: Vec<Selector>,
    /// The modules, and how they are asked.
    #[proto(2)]
    pub conf: Conf,
}

impl View for OpaPolicy {
    const KIND: Kind = Kind::OPAPolicy;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The modules, and how they are asked.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.OPAPolicy.Conf")]
pub struct Conf {
    /// OPA's configuration in YAML. Only `decision_logs.console` has an effect.
    #[proto(1)]
    pub agent_config: Option<DataSource>,
    /// The modules. The rule `allow` of the package `envoy.authz` decides.
    #[proto(2)]
    pub policies: Vec<DataSource>,
    /// How Envoy asks for a decision.
    #[proto(3)]
    pub auth_config: Option<AuthConfig>,
}

/// How Envoy asks for a decision.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.OPAPolicy.Conf.AuthConfig")]
pub struct AuthConfig {
    /// The status of a request that gets no decision. The default is 403.
    #[proto(1)]
    pub status_on_error: Option<u32>,
    /// Whether a request that gets no decision passes: `allow` or `deny`. The default is `deny`.
    #[proto(2)]
    pub on_agent_failure: String,
    /// What the modules get of a request's body. The default is nothing.
    #[proto(3)]
    pub request_body: Option<RequestBody>,
    /// How long Envoy waits for a decision. The default is 2s.
    #[proto(4)]
    pub timeout: Option<GoDuration>,
}

/// What the modules get of a request's body.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.OPAPolicy.Conf.AuthConfig.RequestBody")]
pub struct RequestBody {
    /// The modules get this many bytes.
    #[proto(1)]
    pub max_size: Option<u32>,
    /// The input has `rawBody` in base64, and no `body`.
    #[proto(2)]
    pub send_raw_body: Option<bool>,
}

impl Conf {
    /// The conf of a MeshOPA with the same modules. It does not mark those of other packages than
    /// [`PACKAGE`] as libraries.
    pub fn successor(&self) -> successor::Conf {
        let source = |given: &DataSource| Source {
            secret: given.secret.clone(),
            inline: given.inline.clone(),
            inline_string: given.inline_string.clone(),
            ..Source::default()
        };
        let auth_config = self.auth_config.as_ref().map(|auth| successor::AuthConfig {
            status_on_error: auth.status_on_error,
            on_agent_failure: (auth.on_agent_failure == "allow").then(|| "Allow".to_owned()),
            request_body: auth
                .request_body
                .as_ref()
                .map(|body| successor::RequestBody {
                    max_size: body.max_size,
                    send_raw_body: body.send_raw_body,
                }),
            timeout: auth.timeout,
        });
        let items = self
            .policies
            .iter()
            .map(|module| Item {
                rego: source(module),
                ..Item::default()
            })
            .collect();
        successor::Conf {
            agent_config: self.agent_config.as_ref().map(source),
            auth_config,
            append_policies: Some(items),
        }
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| selectors::check(spec, "selectors", Needs::Tag, out),
    validate_write,
    ..KindSpec::message::<OpaPolicy>(Kind::OPAPolicy)
};

fn validate_write(spec: &Value, out: &mut Violations) {
    let Ok(OpaPolicy { conf, .. }) = OpaPolicy::deserialize(spec) else {
        return;
    };
    let at = Path::of("conf");
    let modules = conf
        .policies
        .iter()
        .enumerate()
        .map(|(i, source)| (at.field("policies").index(i), source));
    for (at, source) in modules.chain(
        conf.agent_config
            .iter()
            .map(|source| (at.field("agentConfig"), source)),
    ) {
        if source.secret.is_none() && source.inline.is_none() && source.inline_string.is_none() {
            out.add(at, "must have one of secret, inline and inlineString");
        }
    }
    if conf
        .auth_config
        .as_ref()
        .is_some_and(|auth| !matches!(auth.on_agent_failure.as_str(), "" | "allow" | "deny"))
    {
        out.add("conf.authConfig.onAgentFailure", "must be allow or deny");
    }
    conf.successor()
        .auth_config
        .iter()
        .for_each(|auth| auth.validate(&at.field("authConfig"), out));
}
