//! Removes secrets from what goes into a support bundle. Every file passes through here, and when
//! unsure it removes too much.

use ikada_model::{Kind, hidden};
use regex::{Regex, RegexSet};
use serde_json::Value;
use std::sync::LazyLock;

const REMOVED: &str = "[removed]";
/// A string is a secret if the name of its field, in lower case and without separators, ends with
/// one of these.
const SECRET_NAMES: [&str; 11] = [
    "password",
    "passwd",
    "token",
    "tokeninline",
    "credential",
    "credentials",
    "authorization",
    "apikey",
    "privatekey",
    "clientsecret",
    "cookie",
];
/// Fields that hold data, or Envoy configuration, as a string.
const OPAQUE_NAMES: [&str; 7] = [
    "data",
    "inline",
    "inlinestring",
    "inlinebytes",
    "insecureinline",
    "resource",
    "send",
];

/// Patterns in any text, each with its replacement.
static PATTERNS: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let all = [
        (
            r"(?s)-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----.*?(?:-----END [A-Z0-9 ]*PRIVATE KEY-----|\z)",
            REMOVED,
        ),
        (
            r"[A-Za-z0-9+/]*(?:UFJJVkFURSBLRV|BSSVZBVEUgS0VZ|QUklWQVRFIEtFW)[A-Za-z0-9+/=]*",
            REMOVED,
        ),
        (r"eyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_.=-]+", REMOVED),
        // Join tokens, the tokens of `enroll`, and login sessions.
        (
            r"ikada(?:-join-|[0-9]+-|-session\.)[A-Za-z0-9_.=+/-]{20,}",
            REMOVED,
        ),
        // The stand-in of a key is a hash, by which a weak password could be guessed.
        (r"hidden by this control plane: [0-9a-f]+", REMOVED),
        (r"(://)[^/@ \t\r\n]+@", "$1[removed]@"),
        (r#"(://[^? \t\r\n"]+\?)[^ \t\r\n"]+"#, "$1[removed]"),
        // The query of a path, such as that of a health check.
        (
            r#"((?:^|[ "=])/[^? \t\r\n"]*\?)[^ \t\r\n"]+"#,
            "$1[removed]",
        ),
        (
            r"(?-u:(?i)(bearer|basic)) [A-Za-z0-9+/_.=-]{12,}",
            "$1 [removed]",
        ),
        (
            r#"((?-u:(?i)password|passwd|api[_-]?key|client_?secret|token)\\?"?(?:=|": ?)\\?"?)[^ \t\r\n",&]+"#,
            "$1[removed]",
        ),
    ];
    all.into_iter()
        .map(|(pattern, replacement)| {
            (
                Regex::new(pattern).expect("the pattern is valid"),
                replacement,
            )
        })
        .collect()
});

/// All patterns in one pass. Nearly no string of a resource matches any.
static ANY_PATTERN: LazyLock<RegexSet> = LazyLock::new(|| {
    RegexSet::new(PATTERNS.iter().map(|(pattern, _)| pattern.as_str()))
        .expect("the patterns are valid")
});

/// Removes private keys, tokens and credentials in URLs from any text, such as a log.
pub fn text(text: &str) -> String {
    PATTERNS
        .iter()
        .fold(text.to_owned(), |text, (pattern, replacement)| {
            pattern.replace_all(&text, *replacement).into_owned()
        })
}

fn embedded_object(string: &str) -> Option<Value> {
    let is_object = string.trim_start().starts_with('{');
    is_object.then(|| serde_json::from_str(string).ok())?
}

/// Removes the secrets from a JSON document.
pub fn json(value: &mut Value) {
    hidden::visit(value, &mut |_, secret, _| REMOVED.clone_into(secret));
    walk(value, false);
}

fn remove_strings(value: &mut Value) {
    match value {
        Value::String(secret) if !secret.is_empty() => REMOVED.clone_into(secret),
        Value::Array(items) => items.iter_mut().for_each(remove_strings),
        Value::Object(fields) => fields.values_mut().for_each(remove_strings),
        _ => {}
    }
}

/// `is_patch`: the value is inside a resource that carries raw Envoy configuration, which can hold
/// anything.
fn walk(value: &mut Value, is_patch: bool) {
    match value {
        // A zone's configuration, and the Dataplane that a proxy brought along, are JSON within a
        // string.
        Value::String(string) => match embedded_object(string) {
            Some(mut embedded) => {
                json(&mut embedded);
                *string = embedded.to_string();
            }
            None if ANY_PATTERN.is_match(string) => *string = text(string),
            None => {}
        },
        Value::Array(items) => items.iter_mut().for_each(|item| walk(item, is_patch)),
        Value::Object(fields) => {
            let kind = fields
                .get("type")
                .and_then(Value::as_str)
                .and_then(Kind::by_name);
            let is_patch =
                is_patch || matches!(kind, Some(Kind::MeshProxyPatch | Kind::ProxyTemplate));
            // Headers, query parameters, attributes and variables are pairs, and any of them may be
            // a credential.
            let is_pair = fields.contains_key("name")
                || fields.contains_key("key")
                || fields.contains_key("header");
            for (name, field) in fields {
                let mut name = name.to_ascii_lowercase();
                name.retain(|c| !matches!(c, '_' | '-'));
                let is_opaque = OPAQUE_NAMES.contains(&name.as_str())
                    && (field.is_string() || name.contains("inline"));
                let is_secret =
                    field.is_string() && SECRET_NAMES.iter().any(|secret| name.ends_with(secret));
                // The legacy policies and OpenTelemetry keep headers as maps.
                let is_header_map = name.ends_with("headers")
                    && field
                        .as_object()
                        .is_some_and(|map| !map.values().any(Value::is_array));
                if is_opaque
                    || is_secret
                    || is_header_map
                    || name == "value" && (is_pair || is_patch)
                {
                    remove_strings(field);
                } else {
                    walk(field, is_patch);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secrets_are_removed_from_logs_and_the_rest_stays() {
        for secret in [
            "-----BEGIN EC PRIVATE KEY-----\nhunter2\n-----END EC PRIVATE KEY-----",
            "eyJhbGciOiJSUzI1NiJ9.hunter2.sig",
            &format!("ikada-join-{}hunter2", "A".repeat(100)),
            &format!("ikada1-{}hunter2", "A".repeat(40)),
            &format!("ikada-session.{}.hunter2", "A".repeat(40)),
            "postgres://kuma:hunter2@db/kuma",
            "https://collector/v1?key=hunter2",
            "/health?key=hunter2",
            "Authorization: Bearer hunter2hunter2",
            "KUMA_STORE_POSTGRES_PASSWORD=hunter2",
            r#"{"token":"hunter2"}"#,
        ] {
            let clean = text(&format!("before {secret} after"));
            assert!(
                !clean.contains("hunter2")
                    && clean.starts_with("before ")
                    && clean.ends_with(" after"),
                "{clean}"
            );

            let mut field = json!({"note": format!("before {secret} after")});
            json(&mut field);
            assert!(!field.to_string().contains("hunter2"), "{field}");
        }
        assert!(!text("cut -----BEGIN PRIVATE KEY-----\nhunter2").contains("hunter2"));
        let harmless = "the token: expired; secret dataplane-token-signing-key-default-1 at https://cp:5682/meshes";
        assert_eq!(text(harmless), harmless);
    }

    #[test]
    fn secrets_are_removed_from_json_within_strings() {
        let config =
            json!({"store": {"postgres": {"password": "hunter2", "host": "db"}}}).to_string();
        let mut insight =
            json!({"subscriptions": [{"config": config}], "conf": {"key": {"secret": "its-name"}}});
        json(&mut insight);
        let clean = insight.to_string();
        assert!(
            !clean.contains("hunter2") && clean.contains("db") && clean.contains("its-name"),
            "{clean}"
        );
    }
}
