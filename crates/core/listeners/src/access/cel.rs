//! Translates the permissions of a TCP chain into a filter that decides after the TLS handshake.
//!
//! Envoy's RBAC filter decides at the client's first byte, which is too late for a server that
//! speaks first. This filter gives a denied connection the [`DENIED_CLUSTER`], so that the
//! application never sees it. The RBAC filter stays behind it, and counts and logs as before.

use super::{
    fact::{Comparison, Subject},
    formula::{Node, Term},
    permissions::{Condition, Permissions},
};
use crate::{DENIED_CLUSTER, fields::pack};
use envoy_types::pb::envoy::{
    config::core::v3::{
        CelExpressionConfig, DataSource, SubstitutionFormatString, TypedExtensionConfig,
        data_source::Specifier, substitution_format_string::Format,
    },
    extensions::{
        filters::{
            common::set_filter_state::v3::{
                FilterStateValue,
                filter_state_value::{Key, Value},
            },
            network::set_filter_state::v3::Config,
        },
        formatter::cel::v3::Cel,
    },
};
use ikada_message::message;
use std::fmt::Write;

/// Envoy parses 100,000 characters and 32 levels. A larger expression is divided, and each part
/// puts its result into the filter state.
const MAX_PART_BYTES: usize = 20_000;
const MAX_PART_DEPTH: usize = 8;
const MAX_PARTS: usize = 200;

/// The certificate's URIs with commas between them, and the same with commas around each.
const NAMES: &str = "ikada_names";
const ENCLOSED_NAMES: &str = "ikada_uris";

#[derive(Clone)]
struct Expression {
    text: String,
    depth: usize,
}

#[derive(Default)]
struct Translation {
    values: Vec<FilterStateValue>,
}

impl Permissions {
    /// It is `None` if the permissions are too large, or not understood.
    pub(crate) fn connection_filter(&self) -> Option<Config> {
        let mut translation = Translation::default();
        translation.set(NAMES, "%DOWNSTREAM_PEER_URI_SAN%".to_owned());
        translation.set(ENCLOSED_NAMES, ",%DOWNSTREAM_PEER_URI_SAN%,".to_owned());

        // A node comes after its terms.
        let mut expressions = Vec::new();
        for (node, condition) in self.formula.nodes().iter().zip(&self.conditions) {
            let expression = match node {
                Node::Fact(_) => of_condition(condition.as_ref()?)?,
                Node::All(terms) => {
                    translation.all(terms.iter().map(|term| of_term(&expressions, *term)))?
                }
            };
            expressions.push(expression);
        }

        // An empty result leaves the cluster alone. After an error it is "-", which no cluster has.
        let allows = of_term(&expressions, self.allows).text;
        translation.values.push(message!(FilterStateValue {
            skip_if_empty: true,
            ..state_value(
                "envoy.tcp_proxy.cluster",
                format!("%CEL({allows}?'':'{DENIED_CLUSTER}')%"),
            )
        }));
        Some(message!(Config {
            on_downstream_tls_handshake: translation.values,
        }))
    }
}

impl Translation {
    fn set(&mut self, key: &str, format: String) {
        self.values.push(message!(FilterStateValue {
            factory_key: "envoy.string".to_owned(),
            ..state_value(key, format)
        }));
    }

    fn all(&mut self, terms: impl Iterator<Item = Expression>) -> Option<Expression> {
        let mut texts = Vec::new();
        let mut bytes = 0;
        let mut depth = 0;
        for term in terms {
            bytes += term.text.len();
            depth = depth.max(term.depth);
            texts.push(term.text);
            if bytes > MAX_PART_BYTES {
                texts = vec![self.part(&texts.join("&&"))?];
                bytes = 0;
            }
        }

        let text = match &texts[..] {
            [] => "true".to_owned(),
            _ if depth >= MAX_PART_DEPTH => {
                depth = 0;
                self.part(&texts.join("&&"))?
            }
            _ => format!("({})", texts.join("&&")),
        };
        Some(Expression {
            text,
            depth: depth + 1,
        })
    }

    /// Evaluates an expression by itself, and returns one that reads its result.
    fn part(&mut self, expression: &str) -> Option<String> {
        let number = Some(self.values.len()).filter(|number| *number < MAX_PARTS)?;
        let key = format!("ikada_part_{number}");
        self.set(&key, format!("%CEL({expression}?'y':'n')%"));
        Some(format!("({}=='y')", state(&key)))
    }
}

fn of_term(expressions: &[Expression], term: Term) -> Expression {
    let mut expression = expressions[term.node].clone();
    if !term.holds {
        expression.text.insert(0, '!');
    }
    expression
}

fn of_condition(condition: &Condition) -> Option<Expression> {
    let (subject, comparison, text) = match condition {
        Condition::HasName(uri) => (
            state(ENCLOSED_NAMES),
            Comparison::Contains,
            format!(",{uri},"),
        ),
        Condition::HasNamePrefix(start) => (
            state(ENCLOSED_NAMES),
            Comparison::Contains,
            format!(",{start}"),
        ),
        Condition::Text(Subject::CertificateNames, comparison, text) => {
            (state(NAMES), *comparison, text.clone())
        }
        Condition::Text(Subject::ServerName, comparison, text) => (
            "connection.requested_server_name".to_owned(),
            *comparison,
            text.clone(),
        ),
        _ => return None,
    };

    let literal = Some(quote(&text)).filter(|literal| literal.len() <= MAX_PART_BYTES)?;
    let text = match comparison {
        Comparison::Exact => format!("({subject}=={literal})"),
        Comparison::Prefix => format!("{subject}.startsWith({literal})"),
        Comparison::Suffix => format!("{subject}.endsWith({literal})"),
        Comparison::Contains => format!("{subject}.contains({literal})"),
    };
    Some(Expression { text, depth: 1 })
}

fn state(key: &str) -> String {
    format!("string(filter_state.{key})")
}

/// Escapes all that could end the literal, or the `%CEL(…)%` around it.
fn quote(text: &str) -> String {
    let mut literal = String::from("'");
    for character in text.chars() {
        if character.is_ascii_alphanumeric() || "/:.,_-".contains(character) {
            literal.push(character);
        } else {
            let _ = write!(literal, "\\U{:08x}", u32::from(character));
        }
    }
    literal + "'"
}

fn state_value(key: &str, format: String) -> FilterStateValue {
    // The filter state has bytes, which only a string can be searched in.
    let cel = message!(Cel {
        cel_config: Some(message!(CelExpressionConfig {
            enable_string_conversion: true,
        })),
    });
    let format = message!(SubstitutionFormatString {
        format: Some(Format::TextFormatSource(message!(DataSource {
            specifier: Some(Specifier::InlineString(format)),
        }))),
        formatters: vec![message!(TypedExtensionConfig {
            name: "envoy.formatter.cel".to_owned(),
            typed_config: Some(pack(&cel)),
        })],
    });
    message!(FilterStateValue {
        key: Some(Key::ObjectKey(key.to_owned())),
        value: Some(Value::FormatString(format)),
    })
}
