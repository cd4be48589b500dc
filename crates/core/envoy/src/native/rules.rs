//! Rules that Envoy's message types have for their values (protoc-gen-validate), read from the
//! types themselves. Errors are worded as in Go.

use super::{
    error::{FieldError, InvalidField, RuleError},
    semantics,
};
use crate::wire::{json, merge};
use ikada_model::{JsonExt, go};
use prost_reflect::{
    Cardinality, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, OneofDescriptor,
    ReflectMessage, Value,
};
use regex::Regex;
use serde_json::Value as Json;
use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, LazyLock, PoisonError, RwLock},
};

/// Where required fields must be set. Elsewhere only the fields that are set are checked.
#[derive(Clone, Copy)]
pub(super) struct Complete {
    /// In the message and the messages in its fields.
    pub(super) itself: bool,
    /// In the elements of its lists and maps.
    pub(super) elements: bool,
    /// In a message that is packed in it.
    pub(super) packed: bool,
}

/// What was made of names. They are those of Envoy's types, and the patterns in these, so there is
/// an end to them.
type Known<T> = LazyLock<RwLock<HashMap<String, Arc<T>>>>;

fn once<T>(known: &Known<T>, name: &str, make: impl FnOnce() -> T) -> Arc<T> {
    if let Some(found) = known
        .read()
        .unwrap_or_else(PoisonError::into_inner)
        .get(name)
    {
        return found.clone();
    }
    let made = Arc::new(make());
    known
        .write()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(name.to_owned(), made.clone());
    made
}

type FieldRules = (FieldDescriptor, Json);

/// The rules of a type. Its descriptor has them encoded, and takes longer to tell them than a value
/// takes to check.
struct TypeRules {
    /// Nothing is asked of it.
    ignored: bool,
    fields: Vec<FieldRules>,
    /// Fields of which there is one at most, and whether there must be one.
    choices: Vec<(OneofDescriptor, bool, Vec<FieldRules>)>,
}

impl TypeRules {
    fn new(of: &MessageDescriptor) -> TypeRules {
        let options = of.options();
        let is_choice = |o: &OneofDescriptor| !o.is_synthetic();
        let rules = |f: FieldDescriptor| {
            let rules = option(&f.options(), "validate.rules").unwrap_or_default();
            (f, rules)
        };
        let choice = |o: OneofDescriptor| {
            let required = option(&o.options(), "validate.required") == Some(Json::Bool(true));
            let fields = o.fields().map(rules).collect();
            (o, required, fields)
        };
        TypeRules {
            ignored: ["validate.disabled", "validate.ignored"]
                .iter()
                .any(|o| option(&options, o) == Some(Json::Bool(true))),
            fields: of
                .fields()
                .filter(|f| f.containing_oneof().is_none_or(|o| !is_choice(&o)))
                .map(rules)
                .collect(),
            choices: of.oneofs().filter(is_choice).map(choice).collect(),
        }
    }
}

/// An extension of the options of a type or field, as JSON.
fn option(options: &DynamicMessage, name: &str) -> Option<Json> {
    let extension = options
        .descriptor()
        .parent_pool()
        .get_extension_by_name(name)?;
    options
        .has_extension(&extension)
        .then(|| as_json(&options.get_extension(&extension)))
}

fn as_json(value: &Value) -> Json {
    match value {
        Value::Bool(b) => (*b).into(),
        Value::Message(m) => serde_json::to_value(m).unwrap_or_default(),
        _ => Json::Null,
    }
}

/// Whether a message and all in it keep the rules.
///
/// # Errors
/// The first that is broken.
pub(super) fn check(message: &DynamicMessage, complete: Complete) -> Result<(), InvalidField> {
    static KNOWN: Known<TypeRules> = LazyLock::new(Default::default);
    let of = message.descriptor();
    let rules = once(&KNOWN, of.full_name(), || TypeRules::new(&of));
    if rules.ignored {
        return Ok(());
    }
    let invalid = |field: &str, cause| InvalidField {
        message: go_type(&of),
        field: go_name(field),
        cause: Box::new(cause),
    };
    for (field, rules) in rules
        .fields
        .iter()
        .filter(|(field, _)| complete.itself || message.has_field(field))
    {
        check_field(message, field, rules, complete).map_err(|e| invalid(field.name(), e))?;
    }
    for (choice, required, fields) in &rules.choices {
        match fields.iter().find(|(f, _)| message.has_field(f)) {
            Some((field, rules)) => check_field(message, field, rules, complete)
                .map_err(|e| invalid(field.name(), e))?,
            None if *required && complete.itself => {
                return Err(invalid(
                    choice.name(),
                    FieldError::Whole(RuleError::Required),
                ));
            }
            None => {}
        }
    }
    semantics::check(message).map_err(|(field, why)| invalid(field, FieldError::Whole(why)))
}

fn check_field(
    message: &DynamicMessage,
    field: &FieldDescriptor,
    rules: &Json,
    complete: Complete,
) -> Result<(), FieldError> {
    let element = Complete {
        itself: complete.elements,
        ..complete
    };
    let value = message.get_field(field);
    match &*value {
        Value::List(items) if field.cardinality() == Cardinality::Repeated => {
            let own = &rules["repeated"];
            if items.is_empty() && own["ignoreEmpty"] == true {
                return Ok(());
            }
            check_size(own, ["minItems", "maxItems"], items.len(), "item(s)")
                .map_err(FieldError::Whole)?;
            if own["unique"] == true && !is_unique(items) {
                return Err(FieldError::Whole(RuleError::NotUnique));
            }
            items.iter().enumerate().try_for_each(|(i, v)| {
                check_value(&field.kind(), v, &own["items"], element).map_err(|cause| {
                    FieldError::Element {
                        key: i.to_string(),
                        cause,
                    }
                })
            })
        }
        Value::Map(entries) => {
            let own = &rules["map"];
            if entries.is_empty() && own["ignoreEmpty"] == true {
                return Ok(());
            }
            check_size(own, ["minPairs", "maxPairs"], entries.len(), "pair(s)")
                .map_err(FieldError::Whole)?;
            let Kind::Message(entry) = field.kind() else {
                return Ok(());
            };
            let mut sorted: Vec<_> = entries.iter().map(|(k, v)| (shown_key(k), k, v)).collect();
            sorted.sort_by(|a, b| a.0.cmp(&b.0));
            sorted.into_iter().try_for_each(|(shown, key, value)| {
                let key = check_value(
                    &entry.map_entry_key_field().kind(),
                    &Value::from(key.clone()),
                    &own["keys"],
                    element,
                );
                key.and_then(|()| {
                    check_value(
                        &entry.map_entry_value_field().kind(),
                        value,
                        &own["values"],
                        element,
                    )
                })
                .map_err(|cause| FieldError::Element { key: shown, cause })
            })
        }
        _ if field.supports_presence() && !message.has_field(field) => {
            let required = ["message", "any", "duration", "timestamp"]
                .iter()
                .any(|of| rules[of]["required"] == true);
            if required {
                Err(FieldError::Whole(RuleError::Required))
            } else {
                Ok(())
            }
        }
        value => check_value(&field.kind(), value, rules, complete).map_err(FieldError::Whole),
    }
}

/// For values that are no messages, which are all that the rule is about in Envoy's types.
fn is_unique(items: &[Value]) -> bool {
    let mut seen = HashSet::with_capacity(items.len());
    items.iter().all(|v| seen.insert(format!("{v:?}")))
}

fn shown_key(key: &MapKey) -> String {
    match key {
        MapKey::String(s) => s.clone(),
        MapKey::Bool(b) => b.to_string(),
        MapKey::I32(n) => n.to_string(),
        MapKey::I64(n) => n.to_string(),
        MapKey::U32(n) => n.to_string(),
        MapKey::U64(n) => n.to_string(),
    }
}

/// One value by the rules for its type, of which there is one set.
fn check_value(
    kind: &Kind,
    value: &Value,
    rules: &Json,
    complete: Complete,
) -> Result<(), RuleError> {
    let own = rules
        .as_object()
        .and_then(|r| r.iter().find(|(of, _)| *of != "message"))
        .map_or(&Json::Null, |(_, own)| own);
    match value {
        Value::Message(m) => check_message(m, rules, own, complete),
        Value::String(text) => check_text(text, own),
        Value::Bytes(bytes) => check_size(own, ["minLen", "maxLen"], bytes.len(), "bytes"),
        Value::Bool(b) => match own["const"].as_bool().filter(|wanted| wanted != b) {
            Some(wanted) => Err(RuleError::NotEqual {
                wanted: wanted.to_string(),
            }),
            None => Ok(()),
        },
        Value::EnumNumber(number) => {
            let known = !matches!(kind, Kind::Enum(e) if e.get_value(*number).is_none());
            if own["definedOnly"] == true && !known {
                return Err(RuleError::UndefinedEnumValue);
            }
            check_list(own, &Json::from(*number))
        }
        Value::I32(n) => check_number(f64::from(*n), own),
        Value::U32(n) => check_number(f64::from(*n), own),
        Value::F32(n) => check_number(f64::from(*n), own),
        Value::F64(n) => check_number(*n, own),
        // Limits of these are far from where a double is inexact.
        Value::I64(n) => check_number(*n as f64, own),
        Value::U64(n) => check_number(*n as f64, own),
        Value::List(_) | Value::Map(_) => Ok(()),
    }
}

fn check_message(
    message: &DynamicMessage,
    rules: &Json,
    own: &Json,
    complete: Complete,
) -> Result<(), RuleError> {
    let of = message.descriptor();
    match of.full_name() {
        "google.protobuf.Duration" => {
            let nanos = semantics::nanos(message);
            check_number(nanos, own)?;
            if (0.0..9.223_372_036e18).contains(&nanos) {
                Ok(())
            } else {
                Err(RuleError::DurationRange)
            }
        }
        "google.protobuf.Any" => match merge::packed(message) {
            (type_url, _) if json::descriptor(&type_url).is_err() => Ok(()),
            (type_url, content) => {
                let inner = json::decode(&type_url, &content).map_err(|_| RuleError::TooDeep)?;
                check(
                    &inner,
                    Complete {
                        itself: complete.packed,
                        ..complete
                    },
                )
                .map_err(RuleError::Embedded)
            }
        },
        "google.protobuf.Timestamp" | "google.protobuf.Struct" | "google.protobuf.Value" => Ok(()),
        name if name.starts_with("google.protobuf.") && name.ends_with("Value") => {
            let value = of.get_field_by_name("value");
            value.map_or(Ok(()), |f| {
                check_value(&f.kind(), &message.get_field(&f), rules, complete)
            })
        }
        _ if rules["message"]["skip"] == true => Ok(()),
        _ => check(message, complete).map_err(RuleError::Embedded),
    }
}

/// A limit of a rule: a number, one in a text, or a duration in nanoseconds.
fn limit(rule: &Json) -> Option<f64> {
    let text = |s: &str| {
        s.parse()
            .ok()
            .or_else(|| go::parse_duration(s).ok().map(|nanos| nanos as f64))
    };
    rule.as_f64().or_else(|| rule.as_str().and_then(text))
}

fn shown_limit(rule: &Json) -> String {
    match rule.as_str() {
        Some(text) => {
            go::parse_duration(text).map_or_else(|_| text.to_owned(), go::format_duration)
        }
        None => limit(rule).map_or_else(String::new, |n| n.to_string()),
    }
}

fn check_number(value: f64, own: &Json) -> Result<(), RuleError> {
    if own["ignoreEmpty"] == true && value == 0.0 {
        return Ok(());
    }
    if let Some(wanted) = limit(&own["const"]).filter(|wanted| *wanted != value) {
        return Err(RuleError::NotEqual {
            wanted: wanted.to_string(),
        });
    }
    type Holds = fn(f64, f64) -> bool;
    let bound = |rules: [(&'static str, &'static str, &'static str, Holds); 2]| {
        rules.into_iter().find_map(|(name, words, bracket, holds)| {
            Some((&own[name], words, bracket, holds(value, limit(&own[name])?)))
        })
    };
    let lower = bound([
        ("gt", "greater than", "(", |v, l| v > l),
        ("gte", "greater than or equal to", "[", |v, l| v >= l),
    ]);
    let upper = bound([
        ("lt", "less than", ")", |v, l| v < l),
        ("lte", "less than or equal to", "]", |v, l| v <= l),
    ]);
    match (lower, upper) {
        (Some((low, _, open, above)), Some((high, _, close, below))) => {
            // Limits the other way round leave out what is between them.
            let (holds, side) = if limit(low) > limit(high) {
                (above || below, "outside")
            } else {
                (above && below, "inside")
            };
            if holds {
                Ok(())
            } else {
                Err(RuleError::Range {
                    side,
                    range: format!("{open}{}, {}{close}", shown_limit(low), shown_limit(high)),
                })
            }
        }
        (Some((rule, words, _, false)), None) | (None, Some((rule, words, _, false))) => {
            Err(RuleError::Bound {
                relation: words,
                limit: shown_limit(rule),
            })
        }
        _ => check_list(own, &Json::from(value)),
    }
}

fn check_list(own: &Json, value: &Json) -> Result<(), RuleError> {
    let has = |name: &str| {
        own[name].as_array().map(|all| {
            all.iter()
                .any(|v| v == value || (limit(v).is_some() && limit(v) == limit(value)))
        })
    };
    let shown = |name: &str| {
        let all: Vec<_> = own[name]
            .items()
            .iter()
            .map(|v| v.as_str().map_or_else(|| v.to_string(), str::to_owned))
            .collect();
        all.join(" ")
    };
    match (has("in"), has("notIn")) {
        (Some(false), _) => Err(RuleError::NotListed { list: shown("in") }),
        (_, Some(true)) => Err(RuleError::Listed {
            list: shown("notIn"),
        }),
        _ => Ok(()),
    }
}

fn check_size(
    own: &Json,
    [least, most]: [&str; 2],
    size: usize,
    unit: &'static str,
) -> Result<(), RuleError> {
    let (verb, more) = if unit == "bytes" {
        ("length must be", "at most")
    } else {
        ("must contain", "no more than")
    };
    let size = size as f64;
    match (limit(&own[least]), limit(&own[most])) {
        (Some(least), _) if size < least => Err(RuleError::TooSmall { verb, least, unit }),
        (_, Some(most)) if size > most => Err(RuleError::TooLarge {
            verb,
            relation: more,
            most,
            unit,
        }),
        _ => Ok(()),
    }
}

fn check_text(text: &str, own: &Json) -> Result<(), RuleError> {
    if text.is_empty() && own["ignoreEmpty"] == true {
        return Ok(());
    }
    let runes = text.chars().count() as f64;
    let said = |name: &str| own[name].as_str();
    if let Some(wanted) = said("const").filter(|wanted| *wanted != text) {
        return Err(RuleError::NotEqual {
            wanted: wanted.to_string(),
        });
    }
    match (limit(&own["minLen"]), limit(&own["maxLen"])) {
        (Some(least), _) if runes < least => {
            return Err(RuleError::TooFewRunes { least });
        }
        (_, Some(most)) if runes > most => {
            return Err(RuleError::TooManyRunes { most });
        }
        _ => {}
    }
    check_size(own, ["minBytes", "maxBytes"], text.len(), "bytes")?;
    if let Some(prefix) = said("prefix").filter(|p| !text.starts_with(p)) {
        return Err(RuleError::Prefix {
            prefix: prefix.to_owned(),
        });
    }
    if let Some(suffix) = said("suffix").filter(|s| !text.ends_with(s)) {
        return Err(RuleError::Suffix {
            suffix: suffix.to_owned(),
        });
    }
    let strict = own["strict"] != false;
    let pattern = match said("wellKnownRegex") {
        Some("HTTP_HEADER_NAME") if strict => Some("^:?[0-9a-zA-Z!#$%&'*+-.^_|~`]+$"),
        Some("HTTP_HEADER_VALUE") if strict => Some("^[^\\x00-\\x08\\x0A-\\x1F\\x7F]*$"),
        Some(_) => Some("^[^\\x00\\x0A\\x0D]*$"),
        None => said("pattern"),
    };
    // Patterns are those of the types, not of who asks. One that cannot be read here refuses
    // nothing.
    static PATTERNS: Known<Option<Regex>> = LazyLock::new(Default::default);
    if let Some(pattern) = pattern
        && matches!(
            &*once(&PATTERNS, pattern, || Regex::new(pattern).ok()),
            Some(r) if !r.is_match(text)
        )
    {
        return Err(RuleError::Pattern {
            pattern: pattern.to_owned(),
        });
    }
    check_list(own, &Json::from(text))
}

/// As Go names a type: of one within another both.
fn go_type(message: &MessageDescriptor) -> String {
    let name = message.full_name();
    name.strip_prefix(message.package_name())
        .unwrap_or(name)
        .trim_start_matches('.')
        .replace('.', "_")
}

/// As Go names a field: `cluster_name` is `ClusterName`.
fn go_name(name: &str) -> String {
    let mut out = String::with_capacity(name.len());
    let mut chars = name.chars().peekable();
    let mut begins = true;
    while let Some(c) = chars.next() {
        if c == '_' && chars.peek().is_some_and(char::is_ascii_lowercase) {
            begins = true;
            continue;
        }
        out.push(if begins { c.to_ascii_uppercase() } else { c });
        begins = false;
    }
    out
}
