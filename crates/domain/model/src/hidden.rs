//! Keys that stand in a resource itself in place of the name of a Secret: where they are, so that
//! nothing shows them.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// How a secret text is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// As it is.
    Text,
    /// In base64.
    Base64,
}

/// Fields that hold data themselves, and its form. The data is secret when the field above them has
/// a secret name.
const SOURCES: [(&str, Form); 6] = [
    ("inline", Form::Base64),
    ("inlineString", Form::Text),
    ("inline_string", Form::Text),
    ("inlineBytes", Form::Base64),
    ("inline_bytes", Form::Base64),
    ("insecureInline", Form::Text),
];
/// What the names of fields with secrets have in them.
const SECRET: [&str; 6] = ["key", "token", "password", "secret", "credential", "pkcs12"];
/// The label of a private key in PEM, and how base64 writes it at each of its three offsets.
const PEM: &str = "PRIVATE KEY";
const PEM_BASE64: [&str; 3] = ["UFJJVkFURSBLRV", "BSSVZBVEUgS0VZ", "QUklWQVRFIEtFW"];

/// Begins every text that stands for a key where resources are shown; which key it is follows. A
/// multiple of three bytes, so that base64 always begins the same.
pub const MARK: &str = "hidden by this control plane: ";

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    !name.contains("public") && SECRET.iter().any(|s| name.contains(s))
}

/// The form of a private key that stands in a text, wherever the text is.
fn key_in(text: &str) -> Option<Form> {
    if text.contains(PEM) {
        return Some(Form::Text);
    }
    PEM_BASE64
        .iter()
        .any(|p| text.contains(p))
        .then_some(Form::Base64)
}

fn names_a_source(text: &str) -> bool {
    text.contains("inline") || text.contains("insecureInline")
}

/// JSON may have characters that YAML rejects. The writer of one Rego module could otherwise keep
/// the Secrets beside it from being found.
fn embedded_document(text: &str) -> Option<Value> {
    let yaml = crate::yaml::parse_snippet(text).ok();
    yaml.or_else(|| serde_json::from_str(text).ok())
}

/// What stands for a key. Its digest tells the keys of a resource apart, wherever they are moved,
/// and tells nothing about them: they have too many bits to be guessed.
pub fn stand_in(key: &str) -> String {
    let digest = Sha256::digest(key);
    format!("{MARK}{}", hex::encode(&digest[..8]))
}

/// Whether JSON text might hold a secret: a quick look that spares the long one.
pub fn may_hold(json: &str) -> bool {
    names_a_source(json) || key_in(json).is_some()
}

/// What the position of a value in a document says about it. The default is the top of a document.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position {
    /// The value is in a field with a secret name.
    has_secret_name: bool,
    /// A string here is a secret in this form.
    form: Option<Form>,
    /// The document is itself a string of another one, and its strings are not searched for further
    /// documents.
    is_embedded: bool,
}

impl Position {
    /// The position of a field of the object at this position. The items of a list have the
    /// position of the list.
    #[must_use]
    pub fn field(self, name: &str) -> Position {
        let source = SOURCES
            .iter()
            .find(|(source, _)| self.has_secret_name && *source == name)
            .map(|(_, form)| *form);
        Position {
            has_secret_name: is_secret_name(name),
            form: source.or(self.form.filter(|_| name == "value")),
            ..self
        }
    }

    /// The position of the field `value` in a JSON Patch operation with this `path`.
    #[must_use]
    pub fn patched(self, path: &str) -> Position {
        let names = path
            .split('/')
            .filter(|part| !part.bytes().all(|b| b.is_ascii_digit() || b == b'-'));
        names.fold(self, Position::field)
    }

    /// The form of this string if it is a secret or contains one. A MeshProxyPatch has Envoy's
    /// resources as strings of YAML or JSON.
    pub fn secret_form(self, text: &str) -> Option<Form> {
        self.form.or_else(|| key_in(text)).or_else(|| {
            let mut document =
                (!self.is_embedded && names_a_source(text)).then(|| embedded_document(text))??;
            let mut form = None;
            walk(
                &mut document,
                &mut String::new(),
                Position {
                    is_embedded: true,
                    ..self
                },
                &mut |_, _, _| form = Some(Form::Text),
            );
            form
        })
    }
}

/// Calls `f` with the path, the text and the form of every secret in a tree. Texts may be changed.
pub fn visit(value: &mut Value, f: &mut dyn FnMut(&str, &mut String, Form)) {
    walk(value, &mut String::new(), Position::default(), f);
}

fn walk(
    value: &mut Value,
    path: &mut String,
    at: Position,
    f: &mut dyn FnMut(&str, &mut String, Form),
) {
    let len = path.len();
    match value {
        Value::String(text) => {
            if let Some(form) = at.secret_form(text) {
                f(path, text, form);
            }
        }
        Value::Array(items) => {
            for (i, item) in items.iter_mut().enumerate() {
                path.push_str(&format!("[{i}]"));
                walk(item, path, at, f);
                path.truncate(len);
            }
        }
        Value::Object(map) => {
            let patched = map
                .get("path")
                .and_then(Value::as_str)
                .map(|pointer| at.patched(pointer));
            for (name, item) in map {
                if !path.is_empty() {
                    path.push('.');
                }
                path.push_str(name);
                walk(
                    item,
                    path,
                    patched
                        .filter(|_| name == "value")
                        .unwrap_or_else(|| at.field(name)),
                    f,
                );
                path.truncate(len);
            }
        }
        _ => {}
    }
}

/// A text in a form.
pub fn write(text: &str, form: Form) -> String {
    match form {
        Form::Text => text.to_owned(),
        Form::Base64 => STANDARD.encode(text),
    }
}

/// The text that stands in a form; `None` when it is not text.
pub fn read(text: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

/// The stand-in that a text is, plain or in base64.
pub fn as_stand_in(text: &str) -> Option<String> {
    let trimmed = text.trim();
    if trimmed.starts_with(MARK) {
        return Some(trimmed.to_owned());
    }
    trimmed
        .starts_with(&write(MARK, Form::Base64))
        .then(|| read(trimmed))
        .flatten()
        .map(|t| t.trim().to_owned())
}

/// JSON text for a log line.
pub fn masked(json: &str) -> String {
    let Ok(mut value) = serde_json::from_str::<Value>(json) else {
        return "<redacted>".to_owned();
    };
    visit(&mut value, &mut |_, text, _| "<redacted>".clone_into(text));
    value.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn found(mut value: Value) -> Vec<String> {
        let mut all = Vec::new();
        visit(&mut value, &mut |path, _, _| all.push(path.to_owned()));
        all
    }

    #[test]
    fn keys_are_found_wherever_they_stand() {
        let pem = "# mine\n-----BEGIN EC PRIVATE KEY-----\nMHcC\n-----END EC PRIVATE KEY-----\n";
        let backend = json!({
            "cert": {"inline": "Y2VydA=="},
            "key": {"inline": "a2V5"},
            "caCert": {"inlineString": "c"},
        });
        assert_eq!(
            found(json!({"mtls": {"backends": [{"name": "b", "conf": backend}]}})),
            ["mtls.backends[0].conf.key.inline"]
        );
        assert_eq!(
            found(json!({
                "tls": {
                    "clientKey": {"inlineString": "k"},
                    "clientCert": {"inlineString": "c"},
                },
            })),
            ["tls.clientKey.inlineString"]
        );
        assert_eq!(
            found(
                json!({"privateKey": {"type": "InsecureInline", "insecureInline": {"value": "k"}}})
            ),
            ["privateKey.insecureInline.value"]
        );
        assert_eq!(
            found(json!({"key": {"secret": "name", "file": "/a"}, "publicKey": {"inline": "k"}})),
            Vec::<String>::new()
        );
        for blank in ["", " ", "  "] {
            let text = format!("{blank}{pem}");
            assert_eq!(
                found(json!({"certificates": [{"inline": STANDARD.encode(&text)}], "value": text})),
                ["certificates[0].inline", "value"]
            );
            assert!(
                may_hold(&json!([STANDARD.encode(&text)]).to_string())
                    && may_hold(&json!([text]).to_string())
            );
        }
        assert!(!may_hold(r#"{"networking":{"address":"10.0.0.1"}}"#));
    }

    #[test]
    fn secrets_without_pem_are_found_in_patches() {
        let patch = |value: &str| found(json!({"cluster": {"value": value}}));
        assert_eq!(
            patch("tls_certificates:\n- private_key: {inline_bytes: MHcC}\n"),
            ["cluster.value"]
        );
        assert_eq!(
            patch(r#"{"genericSecret": {"secret": {"inlineString": "hunter2"}}}"#),
            ["cluster.value"]
        );
        assert!(patch("defaultSourceCode: {inlineString: 'function f() end'}").is_empty());
        let operation =
            |path: &str, value: Value| found(json!([{"op": "add", "path": path, "value": value}]));
        assert_eq!(
            operation("/tlsCertificates/0/password/inlineString", json!("hunter2")),
            ["[0].value"]
        );
        assert_eq!(
            operation("/sessionTicketKeys/keys/-", json!({"inlineBytes": "MHcC"})),
            ["[0].value.inlineBytes"]
        );
        assert!(
            operation(
                "/tlsCertificates/0/certificateChain/inlineString",
                json!("c")
            )
            .is_empty()
        );
    }
}
