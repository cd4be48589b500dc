//! Values and checks that many policy kinds share.

use super::{
    matches::Match,
    target_ref::{self, TargetRef},
};
use crate::{
    duration::GoDuration,
    ident::is_rfc1123_subdomain,
    meta::ValidateContext,
    schema::{Describe, Pattern, Schema, int_or_text, text},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::fmt;

/// An integer, or a decimal number as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum IntOrString {
    /// Integer.
    Int(i64),
    /// Text as given.
    Text(String),
}

impl Describe for IntOrString {
    fn schema() -> Schema {
        int_or_text()
    }
}

impl IntOrString {
    /// A number as policies write it: a fraction is a string.
    pub fn of_decimal(number: f64) -> IntOrString {
        if number.fract() == 0.0 && number.abs() <= f64::from(i32::MAX) {
            IntOrString::Int(number as i64)
        } else {
            IntOrString::Text(number.to_string())
        }
    }
    /// The number; `None` when the text is none.
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            IntOrString::Int(n) => Some(*n as f64),
            IntOrString::Text(s) => s.parse::<f64>().ok().filter(|f| f.is_finite()),
        }
    }
}

impl fmt::Display for IntOrString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IntOrString::Int(n) => n.fmt(f),
            IntOrString::Text(s) => f.write_str(s),
        }
    }
}

/// `must be greater than zero when defined`.
pub fn duration_positive(d: Option<GoDuration>, path: &Path, out: &mut Violations) {
    if d.is_some_and(|d| d <= GoDuration::ZERO) {
        out.add(path, "must be greater than zero when defined");
    }
}

/// `must not be negative when defined`.
pub fn duration_not_negative(d: Option<GoDuration>, path: &Path, out: &mut Violations) {
    if d.is_some_and(|d| d < GoDuration::ZERO) {
        out.add(path, "must not be negative when defined");
    }
}

/// `must be greater than 0`.
pub fn uint_positive(n: Option<u32>, path: &Path, out: &mut Violations) {
    if n == Some(0) {
        out.add(path, "must be greater than 0");
    }
}

/// `must be in inclusive range [0.0, 100.0]`, or `string must be a valid number`.
pub fn percentage(value: Option<&IntOrString>, path: &Path, out: &mut Violations) {
    match value.map(IntOrString::as_f64) {
        None => {}
        Some(None) => out.add(path, "string must be a valid number"),
        Some(Some(p)) if (0.0..=100.0).contains(&p) => {}
        Some(Some(_)) => out.add(path, "must be in inclusive range [0.0, 100.0]"),
    }
}

/// `port must be a valid (1-65535)`.
pub fn port(port: u32, path: &Path, out: &mut Violations) {
    if !(1..=65535).contains(&port) {
        out.add(path, "port must be a valid (1-65535)");
    }
}

/// Whether a text can be the path of a file on the machine of a proxy.
pub fn is_file_path(text: &str) -> bool {
    text.starts_with('/') && !text.contains('\0')
}

/// `must be in inclusive range [0, 100]`.
pub fn percentage_int(value: Option<u32>, path: &Path, out: &mut Violations) {
    if value.is_some_and(|p| p > 100) {
        out.add(path, "must be in inclusive range [0, 100]");
    }
}

/// `must have at least one defined: a, b`; `fields` says of each whether it is.
pub fn at_least_one(fields: &[(&str, bool)], path: &Path, out: &mut Violations) {
    if fields.iter().all(|(_, defined)| !defined) {
        let names: Vec<&str> = fields.iter().map(|(n, _)| *n).collect();
        out.add(
            path,
            format!("must have at least one defined: {}", names.join(", ")),
        );
    }
}

/// The two rules of kinds with `to`, `from` and `rules`, on `spec`.
pub fn to_from_rules(to: usize, from: usize, rules: usize, out: &mut Violations) {
    let spec = Path::of("spec");
    if rules > 0 && to + from > 0 {
        out.add(
            &spec,
            "fields 'to' and 'from' must be empty when 'rules' is defined",
        );
    }
    if to + from + rules == 0 {
        out.add(
            &spec,
            "at least one of 'from', 'to' or 'rules' has to be defined",
        );
    }
}

/// The standard warning about `from`.
pub const FROM_DEPRECATED: &str = "'from' field is deprecated, use 'rules' instead";

/// The warnings of a kind whose only deprecated forms are `from` and some top-level targets.
pub fn deprecations<C: DeserializeOwned + Default>(
    _: &ValidateContext<'_>,
    spec: &Value,
) -> Vec<String> {
    let Ok(spec) = PolicySpec::<C>::deserialize(spec) else {
        return Vec::new();
    };
    let from = (!spec.from().is_empty()).then(|| FROM_DEPRECATED.to_owned());
    from.into_iter()
        .chain(target_ref::top_level_warning(spec.target_ref.as_ref()))
        .collect()
}

/// Spec of a policy with `to`, `from` or `rules`; `C` is the conf of `to` and `from` items, `R`
/// that of rules. A kind uses the lists that its schema has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(
    rename_all = "camelCase",
    bound(deserialize = "C: Deserialize<'de> + Default, R: Deserialize<'de> + Default")
)]
pub struct PolicySpec<C, R = C> {
    /// The proxies that the policy applies to. The default is all in the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The configuration of outgoing traffic, by destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Vec<Item<C>>>,
    /// The configuration of incoming traffic, by client. It is deprecated in favor of `rules`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Vec<Item<C>>>,
    /// The configuration of incoming traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<Rule<R>>>,
}

impl<C, R> PolicySpec<C, R> {
    /// `to` or nothing.
    pub fn to(&self) -> &[Item<C>] {
        self.to.as_deref().unwrap_or_default()
    }
    /// `from` or nothing.
    pub fn from(&self) -> &[Item<C>] {
        self.from.as_deref().unwrap_or_default()
    }
    /// `rules` or nothing.
    pub fn rules(&self) -> &[Rule<R>] {
        self.rules.as_deref().unwrap_or_default()
    }
    /// It configures inbounds.
    pub fn is_inbound(&self) -> bool {
        !self.from().is_empty() || !self.rules().is_empty()
    }
}

/// Spec of a policy with one conf for all that a proxy does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(
    rename_all = "camelCase",
    bound(deserialize = "C: Deserialize<'de> + Default")
)]
pub struct SingleSpec<C> {
    /// The proxies that the policy applies to. The default is all in the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The configuration.
    #[serde(default)]
    #[schema(always)]
    pub default: C,
}

/// An element of `to` or `from`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(
    rename_all = "camelCase",
    bound(deserialize = "C: Deserialize<'de> + Default")
)]
pub struct Item<C> {
    /// The destinations or clients that this item applies to.
    pub target_ref: TargetRef,
    /// The configuration.
    #[serde(default)]
    #[schema(always)]
    pub default: C,
}

/// An element of `rules`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(bound(deserialize = "C: Deserialize<'de> + Default"))]
pub struct Rule<C> {
    /// The rule applies to traffic that meets any of these conditions. The default is all traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matches: Option<Vec<Match>>,
    /// The configuration.
    #[serde(default)]
    #[schema(always)]
    pub default: C,
}

/// The schema of a [`PolicySpec`]. The description of `C` is that of the kind.
pub fn lists<C: Describe, R: Describe>() -> Schema {
    PolicySpec::<C, R>::schema().about(C::schema().description())
}

/// The schema of a [`SingleSpec`]. The description of `C` is that of the kind.
pub fn single<C: Describe>() -> Schema {
    SingleSpec::<C>::schema().about(C::schema().description())
}

/// The typed form of a canonical spec. A spec that does not parse (one that bypassed the schema) is
/// a violation on `spec`.
pub fn read<T: DeserializeOwned>(spec: &Value, out: &mut Violations) -> Option<T> {
    match T::deserialize(spec) {
        Ok(t) => Some(t),
        Err(e) => {
            out.add("spec", format!("cannot be read: {e}"));
            None
        }
    }
}

/// Schema of a host name: 1 to 253 characters, DNS labels.
pub fn hostname() -> Schema {
    const PATTERN: Pattern = Pattern {
        text: r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$",
        matches: is_rfc1123_subdomain,
    };
    text().at_least(1).at_most(253).matching(PATTERN)
}

/// Schema of a header name: 1 to 256 characters of an HTTP token, lower case.
pub fn header_name() -> Schema {
    fn is_token(s: &str) -> bool {
        !s.is_empty()
            && s.bytes().all(|b| {
                b.is_ascii_lowercase() || b.is_ascii_digit() || b"!#$%&'*+-.^_`|~".contains(&b)
            })
    }
    text().at_least(1).at_most(256).matching(Pattern {
        text: r"^[a-z0-9!#$%&'*+\-.^_\x60|~]+$",
        matches: is_token,
    })
}

/// How a header is compared.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Describe,
)]
#[allow(missing_docs)]
pub enum HeaderMatchType {
    #[default]
    Exact,
    Present,
    RegularExpression,
    Absent,
    Prefix,
}

/// A condition on a header. Field order is that of the JSON that route hashes are made of.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Describe)]
pub struct HeaderMatch {
    /// How the header is compared.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    #[schema(or("Exact"))]
    pub match_type: Option<HeaderMatchType>,
    /// The name of the header, in lower case.
    #[schema(is(header_name()))]
    pub name: String,
    /// The value to compare with. `Present` and `Absent` need none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(omit_empty)]
    pub value: String,
}

impl HeaderMatch {
    /// How, default Exact.
    pub fn match_type(&self) -> HeaderMatchType {
        self.match_type.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use regex::Regex;
    use serde_json::json;

    #[test]
    fn percentages() {
        let check = |v: Value| {
            let v: IntOrString = serde_json::from_value(v).unwrap();
            let mut out = Violations::new();
            percentage(Some(&v), &Path::of("p"), &mut out);
            out.into_vec().pop().map(|v| v.message)
        };
        for good in [json!(0), json!(100), json!("0.5"), json!("100")] {
            assert_eq!(check(good.clone()), None, "{good}");
        }
        for bad in [json!(-1), json!(101), json!("100.1")] {
            assert_eq!(
                check(bad.clone()).as_deref(),
                Some("must be in inclusive range [0.0, 100.0]"),
                "{bad}"
            );
        }
        assert_eq!(
            check(json!("x")).as_deref(),
            Some("string must be a valid number")
        );
    }

    proptest! {
        // The patterns of the schemas are functions; the regular expressions that messages quote
        // must mean the same.
        #[test]
        fn patterns_mean_their_regex(s in "[a-z0-9.A|`~/_-]{0,6}") {
            let host = Regex::new(r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$").unwrap();
            let header = Regex::new(r"^[a-z0-9!#$%&'*+\-.^_\x60|~]+$").unwrap();
            let fits = |schema: Schema| {
                let mut errors = Vec::new();
                schema.check(&Value::from(s.as_str()), "x", &mut errors);
                !errors.iter().any(|e| e.contains("should match"))
            };
            prop_assert_eq!(fits(hostname()), host.is_match(&s));
            prop_assert_eq!(fits(header_name()), header.is_match(&s));
        }
    }
}
