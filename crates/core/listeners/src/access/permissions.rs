//! Evaluates the RBAC filters of a chain for one call, as Envoy does.

use super::{
    fact::{Comparison, Fact, Subject},
    formula::{Formula, Node, Term},
};
use crate::{fields::decode_known, paths, reports::Call};
use envoy_types::pb::{
    envoy::{
        config::rbac::v3::principal::Authenticated,
        r#type::matcher::v3::{HttpRequestHeaderMatchInput, string_matcher},
    },
    xds::r#type::matcher::v3::{
        matcher::matcher_list::predicate::{SinglePredicate, single_predicate::Matcher},
        string_matcher::MatchPattern,
    },
};
use prost::Name;
use regex::{Regex, RegexBuilder};

/// Permissions with more regular expressions, or with a larger one, are not evaluated.
const MAX_REGEXES: usize = 2_000;
const MAX_REGEX_BYTES: usize = 256 << 10;

/// A fact in a form that can be evaluated.
pub enum Condition {
    Text(Subject, Comparison, String),
    /// One of the certificate's URIs is this one.
    HasName(String),
    /// One of them begins with this.
    HasNamePrefix(String),
    Method(Regex),
    Path(Regex),
}

pub struct Permissions {
    pub(super) formula: Formula,
    pub(super) allows: Term,
    /// They are indexed like the nodes. A fact that is not understood has none.
    pub(super) conditions: Vec<Option<Condition>>,
}

impl Permissions {
    /// Conditions on a request are understood only if it `is_logged_as_received`.
    pub(super) fn new(formula: Formula, allows: Term, is_logged_as_received: bool) -> Permissions {
        let mut regexes_left = MAX_REGEXES;
        let conditions = formula.nodes().iter().map(|node| match node {
            Node::Fact(fact) => Condition::of(fact, &mut regexes_left)
                .filter(|condition| is_logged_as_received || !condition.reads_request()),
            Node::All(_) => None,
        });
        Permissions {
            conditions: conditions.collect(),
            formula,
            allows,
        }
    }

    /// Whether every fact is understood.
    pub(crate) fn are_understood(&self) -> bool {
        let mut nodes = self.formula.nodes().iter().zip(&self.conditions);
        nodes.all(|(node, condition)| matches!(node, Node::All(_)) || condition.is_some())
    }

    /// It is true if Envoy would deny the call, or may deny a request whose report lacks what
    /// decides. That includes a path that is not normal, which a chain that is older than the first
    /// rule about paths reports as it came.
    ///
    /// A change of permissions that are not understood drains, so they end only what they surely
    /// deny.
    pub fn deny(&self, call: &Call) -> bool {
        let path = call.whole_path();
        if call.is_request() && self.are_understood() {
            return self.allow(call, path.filter(|it| !paths::is_not_normal(it))) != Some(true);
        }
        self.allow(call, path) == Some(false)
    }

    /// It is `None` if the answer depends on something unknown.
    fn allow(&self, call: &Call, path: Option<&str>) -> Option<bool> {
        let mut values: Vec<Option<bool>> = Vec::with_capacity(self.conditions.len());
        let value_of = |values: &[Option<bool>], term: &Term| {
            values[term.node].map(|value| value == term.holds)
        };
        for (node, condition) in self.formula.nodes().iter().zip(&self.conditions) {
            values.push(match node {
                Node::Fact(_) => condition.as_ref().and_then(|it| it.holds(call, path)),
                Node::All(terms) => {
                    let any_is = |value| terms.iter().any(|it| value_of(&values, it) == value);
                    if any_is(Some(false)) {
                        Some(false)
                    } else {
                        (!any_is(None)).then_some(true)
                    }
                }
            });
        }
        value_of(&values, &self.allows)
    }
}

impl Condition {
    fn of(fact: &Fact, regexes_left: &mut usize) -> Option<Condition> {
        match fact {
            Fact::Text(subject, comparison, text) => {
                Some(Condition::Text(*subject, *comparison, text.clone()))
            }
            Fact::Authenticated(encoded) => {
                let name = decode_known::<Authenticated>(encoded)?.principal_name?;
                // Envoy also compares the DNS names and the subject, which are never a URI.
                let is_uri =
                    |it: &str| it.contains("://") && !it.contains(',') && !name.ignore_case;
                match name.match_pattern? {
                    string_matcher::MatchPattern::Exact(uri) if is_uri(&uri) => {
                        Some(Condition::HasName(uri))
                    }
                    string_matcher::MatchPattern::Prefix(start) if is_uri(&start) => {
                        Some(Condition::HasNamePrefix(start))
                    }
                    _ => None,
                }
            }
            Fact::Other(opaque) if opaque.what == SinglePredicate::NAME => {
                *regexes_left = regexes_left.checked_sub(1)?;
                Condition::of_header(decode_known(&opaque.encoded)?)
            }
            Fact::Other(_) => None,
        }
    }

    fn of_header(single: SinglePredicate) -> Option<Condition> {
        let Matcher::ValueMatch(value) = single.matcher? else {
            return None;
        };
        let MatchPattern::SafeRegex(pattern) = value.match_pattern? else {
            return None;
        };
        let input = single.input?.typed_config?;
        if input.type_url != HttpRequestHeaderMatchInput::type_url() {
            return None;
        }

        let header: HttpRequestHeaderMatchInput = decode_known(&input.value)?;
        match &*header.header_name {
            ":method" => compile(&pattern.regex).map(Condition::Method),
            ":path" if paths::ignores_query(&pattern.regex) => {
                compile(&pattern.regex).map(Condition::Path)
            }
            _ => None,
        }
    }

    fn reads_request(&self) -> bool {
        matches!(
            self,
            Condition::Method(_) | Condition::Path(_) | Condition::Text(Subject::Method { .. }, ..)
        )
    }

    fn holds(&self, call: &Call, path: Option<&str>) -> Option<bool> {
        Some(match self {
            Condition::Text(subject, comparison, text) => {
                let value = match subject {
                    Subject::CertificateNames => call.names.as_deref()?,
                    Subject::ServerName => call.sni.as_deref().unwrap_or_default(),
                    Subject::Method { .. } => call.whole_method()?,
                };
                match comparison {
                    Comparison::Exact => value == text,
                    Comparison::Prefix => value.starts_with(text),
                    Comparison::Suffix => value.ends_with(text),
                    Comparison::Contains => value.contains(text),
                }
            }
            Condition::HasName(uri) => call.names.as_ref()?.split(',').any(|name| name == uri),
            Condition::HasNamePrefix(start) => {
                let mut names = call.names.as_ref()?.split(',');
                names.any(|name| name.starts_with(start))
            }
            Condition::Method(regex) => regex.is_match(call.whole_method()?),
            Condition::Path(regex) => regex.is_match(path?),
        })
    }
}

/// Compiles a pattern of RE2 for a whole text in ASCII.
fn compile(pattern: &str) -> Option<Regex> {
    let parts = pattern.split(r"\\");
    let parts = Vec::from_iter(parts.map(|part| part.replace(r"\C", "(?s:.)")));
    RegexBuilder::new(&format!("^(?:{})$", parts.join(r"\\")))
        .size_limit(MAX_REGEX_BYTES)
        .build()
        .ok()
}
