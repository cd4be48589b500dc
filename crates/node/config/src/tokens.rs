//! Keys that tokens are checked with: `….validator.useSecrets` and `….validator.publicKeys`.

use super::load::Values;
use anyhow::{Context, Result, bail};
use ikada_pki::token::{KeyScope, VerificationKeys};
use serde_json::{Map, Value, json};

/// A key of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticKey {
    /// Id, as tokens name it.
    pub kid: String,
    /// Tokens of this mesh only; empty = of all.
    pub mesh: String,
    /// PEM.
    pub pem: String,
}

/// Keys for one kind of tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenKeys {
    /// Those of the store count.
    pub secrets: bool,
    /// Those of the configuration, which go first.
    pub fixed: Vec<StaticKey>,
}

impl Default for TokenKeys {
    fn default() -> Self {
        TokenKeys {
            secrets: true,
            fixed: Vec::new(),
        }
    }
}

/// A field that may be written as a number.
fn text(item: &Map<String, Value>, field: &str) -> String {
    match item.get(field) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

fn key(item: &Value, with_mesh: bool) -> Result<StaticKey> {
    let item = item
        .as_object()
        .context("must be a mapping with kid and either key or keyFile")?;
    let fields: &[&str] = if with_mesh {
        &["kid", "mesh", "key", "keyFile"]
    } else {
        &["kid", "key", "keyFile"]
    };
    if let Some(other) = item.keys().find(|k| !fields.contains(&k.as_str())) {
        bail!("there is no field {other:?}, only {}", fields.join(", "));
    }
    let kid = text(item, "kid");
    if kid.is_empty() {
        bail!("kid is missing");
    }
    let pem = match (text(item, "key"), text(item, "keyFile")) {
        (pem, file) if file.is_empty() && !pem.is_empty() => pem,
        (pem, file) if pem.is_empty() && !file.is_empty() => {
            ikada_fs::read_text(file.as_ref()).with_context(|| format!("cannot read {file}"))?
        }
        _ => bail!("needs either key or keyFile"),
    };
    VerificationKeys::new(KeyScope::User)
        .add_static(&kid, pem.as_bytes())
        .context("no public key")?;
    Ok(StaticKey {
        kid,
        mesh: text(item, "mesh"),
        pem,
    })
}

impl TokenKeys {
    /// Of the settings below `section`.
    pub(super) fn read(v: &mut Values, section: &str, with_mesh: bool) -> Result<TokenKeys> {
        let use_secrets = format!("{section}.validator.useSecrets");
        let public_keys = format!("{section}.validator.publicKeys");
        let of = |(i, item): (usize, &Value)| {
            key(item, with_mesh)
                .with_context(|| format!("{public_keys}[{i}]{}", v.origin(&public_keys)))
        };
        let fixed = v
            .items(&public_keys)
            .iter()
            .enumerate()
            .map(of)
            .collect::<Result<Vec<_>>>()?;
        let secrets = v.flag(&use_secrets);
        if !secrets && fixed.is_empty() {
            v.warnings.push(format!(
                "{use_secrets}{} without {public_keys}: no token is accepted",
                v.origin(&use_secrets)
            ));
        }
        Ok(TokenKeys { secrets, fixed })
    }

    /// For `GET /config`: which keys there are, not what they are.
    pub(super) fn shown(&self) -> Value {
        self.fixed
            .iter()
            .map(|k| {
                if k.mesh.is_empty() {
                    json!({"kid": k.kid})
                } else {
                    json!({"kid": k.kid, "mesh": k.mesh})
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags};

    fn load(yaml: &str) -> Result<(Config, Vec<String>)> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), yaml).unwrap();
        Config::load(Some(file.path()), [], &Flags::default())
    }

    #[test]
    fn keys_are_read_and_checked_at_start() {
        let tmp = tempfile::tempdir().unwrap();
        let path = tmp.path().join("key.pem");
        let pem = ikada_pki::token::generate_signing_key().unwrap();
        std::fs::write(&path, &pem).unwrap();
        let (config, warnings) = load(&format!(
            "dpServer: {{authn: {{dpProxy: {{dpToken: {{validator: {{useSecrets: false, \
             publicKeys: [{{kid: 7, mesh: m, keyFile: {}}}]}}}}}}}}}}\napiServer: {{authn: \
             {{tokens: {{validator: {{publicKeys: [{{kid: u, key: {}}}]}}}}}}}}",
            path.display(),
            serde_json::to_string(&pem).unwrap()
        ))
        .unwrap();
        assert_eq!(warnings, Vec::<String>::new());
        let dp = &config.dp.as_ref().unwrap().token_keys;
        assert_eq!(
            (dp.secrets, &dp.fixed),
            (
                false,
                &vec![StaticKey {
                    kid: "7".into(),
                    mesh: "m".into(),
                    pem: pem.clone()
                }]
            )
        );
        assert_eq!(
            (
                config.api.token_keys.secrets,
                config.api.token_keys.fixed[0].kid.as_str()
            ),
            (true, "u")
        );
        let shown = config.effective();
        assert_eq!(
            shown["dpServer"]["authn"]["dpProxy"]["dpToken"]["validator"],
            json!({"useSecrets": false, "publicKeys": [{"kid": "7", "mesh": "m"}]})
        );
        assert!(!shown.to_string().contains("PRIVATE"));
    }

    #[test]
    fn what_cannot_be_used_refuses_the_start() {
        let with = |item: &str| {
            let e = load(&format!(
                "apiServer: {{authn: {{tokens: {{validator: {{publicKeys: [{item}]}}}}}}}}"
            ))
            .unwrap_err();
            format!("{e:#}")
        };
        for (item, said) in [
            ("{kid: a}", "needs either key or keyFile"),
            ("{key: x}", "kid is missing"),
            ("{kid: a, key: x, keyFile: y}", "needs either"),
            ("{kid: a, key: x}", "no public key"),
            ("{kid: a, keyFile: /nowhere}", "cannot read /nowhere"),
            ("{kid: a, mesh: m, key: x}", "no field \"mesh\""),
            ("a", "must be a mapping"),
        ] {
            let e = with(item);
            assert!(
                e.contains("apiServer.authn.tokens.validator.publicKeys[0]") && e.contains(said),
                "{item}: {e}"
            );
        }
    }
}
