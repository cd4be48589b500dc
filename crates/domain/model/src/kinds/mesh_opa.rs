//! MeshOPA: Rego modules that decide which HTTP requests a proxy accepts.

mod agent_config;
mod document;
mod groups;
mod policies;
mod references;
mod scope;

pub use agent_config::{AgentConfig, AgentConfigError};
pub use document::{
    Document, FEATURE, Group, MAX_BODY_HEADER, Module, PATH, SOCKET, Text, VERIFIED_HEADER,
};
pub use policies::{Policies, replaces};
pub use scope::Scope;

use super::KindSpec;
use crate::{
    JsonExt,
    duration::GoDuration,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, SingleSpec},
        target_ref::{self, TopLevel},
    },
    resource::Resource,
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// The most bytes of a module, and of an `agentConfig`.
pub const MAX_MODULE_BYTES: usize = 256 << 10;
/// The most bytes of all modules of a proxy.
pub const MAX_TOTAL_BYTES: usize = 1 << 20;
/// The most modules of a proxy.
pub const MAX_MODULES: usize = 64;
/// The most bytes of a body that a module gets.
pub const MAX_BODY_BYTES: u32 = 1 << 20;
/// The default of `timeout`. It leaves a new `ikada-dp` the time to compile.
pub const DEFAULT_TIMEOUT: GoDuration = GoDuration::from_secs(2);

/// A MeshOPA lets Rego modules decide which HTTP requests a proxy accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// OPA's configuration in YAML. Only `decision_logs.console` has an effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_config: Option<Source>,
    /// How Envoy asks for a decision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_config: Option<AuthConfig>,
    /// The modules. Those of several policies are combined, and each package must allow a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append_policies: Option<Vec<Item>>,
}

/// `appendPolicies[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Item {
    /// The module is a library for others, and does not decide.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ignore_decision: Option<bool>,
    /// The proxy logs the requests that the module would deny, and lets them pass.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<bool>,
    /// The module, in Rego v0 or v1.
    #[schema(required)]
    pub rego: Source,
}

/// Why a data source of an OPA policy gives no text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("{what} has more than {MAX_MODULE_BYTES} bytes")]
    TooLarge { what: String },
    #[error("{what} is not text in base64")]
    NotBase64 { what: String },
    #[error("the Secret {name:?} does not exist")]
    MissingSecret { name: String },
    #[error("the source is empty")]
    Empty,
}

/// Where a text is. Set `secret`, `inline`, `inlineString`, or `type` with its field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Source {
    /// The name of a Secret in the mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The text in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inline: Option<String>,
    /// The text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inline_string: Option<String>,
    /// Whether `secretRef` or `insecureInline` has the text.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub source_type: Option<SourceType>,
    /// A Secret in the mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// The text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure_inline: Option<Inline>,
}

/// The field that has a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum SourceType {
    Secret,
    InsecureInline,
}

/// `secretRef`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct SecretRef {
    /// It is always `Secret`.
    #[schema(one_of(&["Secret"]))]
    pub kind: String,
    /// The name of the Secret.
    pub name: String,
}

/// `insecureInline`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Inline {
    /// The text.
    pub value: String,
}

/// `authConfig`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct AuthConfig {
    /// The status of a request that gets no decision. The default is 403.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_on_error: Option<u32>,
    /// Whether a request that gets no decision passes. The default is `Deny`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(one_of(&["Allow", "Deny", "allow", "deny"]))]
    pub on_agent_failure: Option<String>,
    /// What the modules get of a request's body. The default is nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_body: Option<RequestBody>,
    /// How long Envoy waits for a decision. The default is 2s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
}

/// `requestBody`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestBody {
    /// The modules get this many bytes. The input of a longer body has `truncated_body`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_size: Option<u32>,
    /// The input has `rawBody` in base64, and no `body`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send_raw_body: Option<bool>,
}

impl Conf {
    /// The items of `appendPolicies`.
    pub fn items(&self) -> &[Item] {
        self.append_policies.as_deref().unwrap_or_default()
    }

    /// Whether it can deny a request. A conf without modules denies all, as OPA does.
    pub fn enforces(&self) -> bool {
        self.items().is_empty()
            || self
                .items()
                .iter()
                .any(|item| item.decides() && !item.is_shadow())
    }

    /// The names of the Secrets that it reads.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.items()
            .iter()
            .map(|item| &item.rego)
            .chain(&self.agent_config)
            .filter_map(Source::secret)
    }

    /// Whether it has a module from a Secret and an inline one, which can read the first.
    pub fn exposes_secret(&self) -> bool {
        let is_secret = |item: &Item| item.rego.secret().is_some();
        self.items().iter().any(is_secret) && !self.items().iter().all(is_secret)
    }

    /// The conf of a MeshOPA or an OPAPolicy with this canonical spec.
    pub fn of(kind: Kind, spec: &Value) -> Option<Conf> {
        match kind {
            Kind::MeshOPA => SingleSpec::<Conf>::deserialize(spec)
                .ok()
                .map(|spec| spec.default),
            Kind::OPAPolicy => super::opa_policy::OpaPolicy::deserialize(spec)
                .ok()
                .map(|spec| spec.conf.successor()),
            _ => None,
        }
    }
}

impl Item {
    /// Whether its package is asked about requests.
    pub fn decides(&self) -> bool {
        self.ignore_decision != Some(true)
    }

    /// Whether its denials are only logged.
    pub fn is_shadow(&self) -> bool {
        self.shadow == Some(true)
    }
}

impl Source {
    /// The name of the Secret that has the text.
    pub fn secret(&self) -> Option<&str> {
        self.secret
            .as_deref()
            .or(self.secret_ref.as_ref().map(|secret| secret.name.as_str()))
    }

    /// The text. `find` looks up a Secret of the mesh.
    ///
    /// # Errors
    /// The Secret is missing, or the source is empty, too large or not text.
    pub fn read<'w>(
        &self,
        find: impl FnOnce(&str) -> Option<&'w Resource>,
    ) -> Result<String, SourceError> {
        let too_large = |what: &str| SourceError::TooLarge {
            what: what.to_owned(),
        };
        let decoded = |what: &str, data: &str| match data.len() / 4 * 3 > MAX_MODULE_BYTES + 3 {
            true => Err(too_large(what)),
            false => BASE64
                .decode(data)
                .ok()
                .and_then(|bytes| String::from_utf8(bytes).ok())
                .ok_or_else(|| SourceError::NotBase64 {
                    what: what.to_owned(),
                }),
        };
        let text = if let Some(name) = self.secret() {
            let what = format!("the Secret {name:?}");
            let secret = find(name).ok_or_else(|| SourceError::MissingSecret {
                name: name.to_owned(),
            })?;
            decoded(&what, secret.spec.value()["data"].text())?
        } else if let Some(data) = &self.inline {
            decoded("the value", data)?
        } else {
            self.inline_string
                .clone()
                .or_else(|| Some(self.insecure_inline.as_ref()?.value.clone()))
                .ok_or(SourceError::Empty)?
        };
        if text.len() > MAX_MODULE_BYTES {
            Err(too_large("the text"))
        } else {
            Ok(text)
        }
    }

    pub(super) fn validate(&self, at: &Path, out: &mut Violations) {
        let plain = [&self.secret, &self.inline, &self.inline_string]
            .into_iter()
            .flatten()
            .count();
        match (
            self.source_type,
            plain,
            self.secret_ref.is_some(),
            self.insecure_inline.is_some(),
        ) {
            (None, 1, false, false)
            | (Some(SourceType::Secret), 0, true, false)
            | (Some(SourceType::InsecureInline), 0, false, true) => {}
            _ => out.add(
                at,
                "must have exactly one of secret, inline, inlineString, type Secret with \
                 secretRef, or type InsecureInline with insecureInline",
            ),
        }
    }
}

impl AuthConfig {
    /// Whether a request that gets no decision passes. Kong Mesh's manual has both spellings.
    pub fn fails_open(&self) -> bool {
        matches!(self.on_agent_failure.as_deref(), Some("Allow" | "allow"))
    }

    pub(super) fn validate(&self, at: &Path, out: &mut Violations) {
        if self
            .status_on_error
            .is_some_and(|status| !is_known_status(status))
        {
            out.add(
                at.field("statusOnError"),
                "must be an HTTP status from 200 to 511 that Envoy knows",
            );
        }
        if self
            .request_body
            .as_ref()
            .and_then(|body| body.max_size)
            .is_some_and(|size| size > MAX_BODY_BYTES)
        {
            out.add(
                at.field("requestBody").field("maxSize"),
                format!("must be at most {MAX_BODY_BYTES}"),
            );
        }
        common::duration_positive(self.timeout, &at.field("timeout"), out);
    }
}

/// Whether Envoy's `StatusCode` has this final status.
pub fn is_known_status(status: u32) -> bool {
    matches!(
        status,
        200..=208 | 226 | 300..=305 | 307 | 308 | 400..=417 | 421..=424 | 426 | 428 | 429 | 431 | 500..=508 | 510 | 511
    )
}

/// The package that a module declares in its first statement. Other texts have none.
pub fn package_of(module: &str) -> Option<&str> {
    let first = module
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim())
        .find(|line| !line.is_empty())?;
    let mut words = first.split_whitespace();
    words
        .next()
        .filter(|word| *word == "package")
        .and(words.next())
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::single::<Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    validate_write,
    ..KindSpec::spec(Kind::MeshOPA, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    gateway_tags: false,
    ..TopLevel::USUAL
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<SingleSpec<Conf>>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, false, out);
}

fn validate_write(spec: &Value, out: &mut Violations) {
    let Some(conf) = Conf::of(Kind::MeshOPA, spec) else {
        return;
    };
    let at = Path::of("spec.default");
    conf.agent_config
        .iter()
        .for_each(|source| source.validate(&at.field("agentConfig"), out));
    conf.auth_config
        .iter()
        .for_each(|auth| auth.validate(&at.field("authConfig"), out));
    for (i, item) in conf.items().iter().enumerate() {
        item.rego
            .validate(&at.field("appendPolicies").index(i).field("rego"), out);
    }
}
