//! What the control plane sends to the evaluator in `ikada-dp`. Both may be of different releases,
//! so fields may only be added.

use super::{AgentConfig, Conf, MAX_MODULES, MAX_TOTAL_BYTES, package_of};
use crate::{kind::Kind, kinds::opa_policy::PACKAGE, resource::Resource};
use serde::{Deserialize, Serialize};

/// The feature flag of a proxy that has an evaluator.
pub const FEATURE: &str = "feature-opa-via-ikada-dp";
/// The gRPC metadata in which Envoy tells the evaluator the most bytes of a body that it sends.
pub const MAX_BODY_HEADER: &str = "x-ikada-max-body";
/// The gRPC metadata in which Envoy tells the evaluator whether it has verified the client's
/// certificate. Only a listener that accepts unverified ones sends it.
pub const VERIFIED_HEADER: &str = "x-ikada-client-verified";
/// The path of the document in the proxy's dynamic configuration.
pub const PATH: &str = "/opa";
/// The evaluator's socket in the proxy's work directory.
pub const SOCKET: &str = "kuma-opa";

/// The modules of one proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Document {
    /// The modules, from the weakest policy to the strongest.
    pub modules: Vec<Module>,
    /// Why the control plane cannot provide the modules that are enforced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The same for those in shadow mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow_error: Option<String>,
    /// Every request passes, because there are only libraries and modules in shadow mode.
    pub only_observes: bool,
    /// Every decision is logged.
    pub logs_decisions: bool,
    /// The programs. Without any, all modules are compiled together.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Group>,
}

/// Modules that are compiled together, and apart from all others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Group {
    /// The kinds and names of its policies.
    pub policies: Vec<String>,
    /// Its denials are only logged.
    pub shadow: bool,
    /// The positions of its own modules in the document.
    pub modules: Vec<usize>,
    /// The positions of the modules that it uses of wider policies. They do not decide here.
    pub libraries: Vec<usize>,
    /// Why the control plane cannot provide its modules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The cause of the error is that the proxy has too many other modules.
    pub lacks_room: bool,
}

/// A Rego module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Module {
    /// Its text, unless that is in `secret`.
    pub text: String,
    /// Its text if it comes from a Secret. [`crate::hidden`] recognizes this form, so that no
    /// response shows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Text>,
    /// Its package is asked about requests.
    pub decides: bool,
    /// Its denials are only logged.
    pub shadow: bool,
    /// Its rule `deny` is an ordinary rule, as in an OPAPolicy.
    pub ignores_deny: bool,
}

/// The text of a Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Text {
    /// The name of the Secret.
    pub name: String,
    /// Its text.
    pub inline_string: String,
}

impl Module {
    /// Its text.
    pub fn source(&self) -> &str {
        self.secret
            .as_ref()
            .map_or(&self.text, |secret| &secret.inline_string)
    }

    /// Whether it belongs to an enforced program, or to one in shadow mode. A library serves both.
    pub fn takes_part(&self, shadow: bool) -> bool {
        self.shadow == shadow || (shadow && !self.decides)
    }
}

impl Document {
    pub(super) fn error_of(&self, shadow: bool) -> Option<&String> {
        if shadow {
            self.shadow_error.as_ref()
        } else {
            self.error.as_ref()
        }
    }

    /// The groups that are enforced, or those in shadow mode.
    pub fn groups_of(&self, shadow: bool) -> Vec<Group> {
        if !self.groups.is_empty() {
            let of_mode = self.groups.iter().filter(|group| group.shadow == shadow);
            return of_mode.cloned().collect();
        }
        let error = self.error_of(shadow).cloned();
        let is_asked = if shadow {
            error.is_some()
                || self
                    .modules
                    .iter()
                    .any(|module| module.shadow && module.decides)
        } else {
            !self.only_observes
        };
        let modules = (0..self.modules.len()).filter(|at| self.modules[*at].takes_part(shadow));
        Vec::from_iter(is_asked.then(|| Group {
            shadow,
            modules: modules.collect(),
            error,
            ..Group::default()
        }))
    }

    /// What is compiled for a group. It is `None` if the document lacks one of the modules.
    pub fn modules_of(&self, group: &Group) -> Option<Vec<Module>> {
        let module = |at: &usize| self.modules.get(*at).cloned();
        let libraries = group.libraries.iter().map(|at| {
            Some(Module {
                decides: false,
                ..module(at)?
            })
        });
        group.modules.iter().map(module).chain(libraries).collect()
    }

    /// The document of a conf, which a policy of this kind has given. `find` looks up a Secret of
    /// the mesh.
    ///
    /// A policy may name any Secret, such as the key of a CA. Only a text that is a module leaves
    /// the control plane.
    pub fn of<'w>(
        kind: Kind,
        conf: &Conf,
        find: impl Fn(&str) -> Option<&'w Resource>,
    ) -> Document {
        let mut document = Document {
            only_observes: !conf.enforces(),
            ..Document::default()
        };
        match conf
            .agent_config
            .as_ref()
            .map(|source| AgentConfig::parse(&source.read(&find)?))
            .transpose()
        {
            Ok(agent) => document.logs_decisions = agent.is_some_and(|agent| agent.logs_decisions),
            Err(why) => document.error = Some(format!("agentConfig: {why}")),
        }
        let mut bytes = 0;
        // A module in shadow mode must not take the room of one that is enforced.
        for item in [false, true].into_iter().flat_map(|shadow| {
            conf.items()
                .iter()
                .filter(move |item| item.is_shadow() == shadow)
        }) {
            let shadow = item.is_shadow();
            let name = item.rego.secret();
            let read = || {
                if document.modules.len() >= MAX_MODULES || bytes > MAX_TOTAL_BYTES {
                    return Err(too_many());
                }
                let text = item.rego.read(&find).map_err(|error| error.to_string())?;
                let not_a_module = name
                    .filter(|_| package_of(&text).is_none())
                    .map(|name| format!("the Secret {name:?} does not begin with a package"));
                not_a_module
                    .or_else(|| (bytes + text.len() > MAX_TOTAL_BYTES).then(too_many))
                    .map_or(Ok(text), Err)
            };
            let error = if shadow {
                &mut document.shadow_error
            } else {
                &mut document.error
            };
            if error.is_some() {
                continue;
            }
            let text = match read() {
                Ok(text) => text,
                Err(why) => {
                    *error = Some(why);
                    continue;
                }
            };
            let is_legacy = kind == Kind::OPAPolicy && !shadow;
            let length = text.len();
            let decides = item.decides() && (!is_legacy || package_of(&text) == Some(PACKAGE));
            let ignores_deny = is_legacy && decides && names_deny(&text);
            let module = match name {
                Some(name) => Module {
                    secret: Some(Text {
                        name: name.to_owned(),
                        inline_string: text,
                    }),
                    ..Module::default()
                },
                None => Module {
                    text,
                    ..Module::default()
                },
            };
            let module = Module {
                decides,
                shadow,
                ignores_deny,
                ..module
            };
            if !document.modules.contains(&module) {
                bytes += length;
                document.modules.push(module);
            }
        }
        document
    }
}

pub(super) fn too_many() -> String {
    format!("a proxy may have at most {MAX_MODULES} modules with {MAX_TOTAL_BYTES} bytes")
}

/// Whether a module may have a rule `deny`.
fn names_deny(text: &str) -> bool {
    let code = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '"')))
        .any(|word| word == "deny")
}
