//! `generate`.

mod args;

pub use args::Generate;

use crate::base::{args::Root, claims::TokenClaims, client::Client, lenient, output};
use anyhow::Context;
use args::{KeyFormat, TokenOptions, What};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_api_types::tokens::{DataplaneTokenRequest, UserTokenRequest, ZoneTokenRequest};
use ikada_cli::{Items, Pairs};
use ikada_model::go::format_duration;
use ikada_pki::token::{
    Claims, DataplaneClaims, SigningKey, UserClaims, ZoneClaims, generate_signing_key, issue,
};
use serde::Serialize;
use std::{collections::BTreeMap, time::SystemTime};

/// `ikadactl generate`.
///
/// # Errors
/// The control plane refuses, or the signing key cannot be used.
pub async fn run(root: &Root, args: &Generate) -> anyhow::Result<()> {
    match &args.what {
        What::DataplaneToken {
            name,
            mesh,
            proxy_type,
            tag,
            label,
            bind_labels,
            workload,
            life,
        } => {
            let tags = values_by_name(tag);
            let labels = (*bind_labels || !label.is_empty()).then(|| values_by_name(label));
            let body = DataplaneTokenRequest {
                name: name.clone(),
                mesh: mesh.clone(),
                tags: tags.clone(),
                proxy_type: proxy_type.clone(),
                workload: workload.clone(),
                labels: labels.clone(),
                valid_for: valid_for(life),
            };
            let claims = DataplaneClaims {
                name: name.clone(),
                mesh: mesh.clone(),
                tags,
                proxy_type: proxy_type.clone(),
                workload: workload.clone(),
                labels,
                addresses: Vec::new(),
                only_calls: false,
            };
            token(root, life, "/tokens/dataplane", body, &claims).await
        }
        What::ZoneToken {
            zone,
            scope,
            renewable,
            life,
        } => {
            let scope: Vec<String> = Items::all(scope).map(str::to_owned).collect();
            for unknown in scope
                .iter()
                .filter(|s| !["cp", "ingress", "egress"].contains(&s.as_str()))
            {
                output::warn(&format!(
                    "--scope: {unknown:?} is not a scope; the scopes are cp, ingress and egress"
                ));
            }
            anyhow::ensure!(
                !renewable || scope == ["cp"],
                "--renewable needs --scope cp"
            );
            let claims = ZoneClaims {
                zone: zone.clone(),
                scope: scope.clone(),
                renew_for: renewable.then_some(life.valid_for.as_secs()),
            };
            let body = ZoneTokenRequest {
                zone: zone.clone(),
                scope: Some(scope),
                renewable: *renewable,
                valid_for: valid_for(life),
            };
            token(root, life, "/tokens/zone", body, &claims).await
        }
        What::UserToken { name, group, life } => {
            group
                .iter()
                .filter_map(|g| g.split_note("--group"))
                .for_each(|note| output::warn(&note));
            let group: Vec<String> = Items::all(group).map(str::to_owned).collect();
            let claims = UserClaims {
                name: name.clone(),
                groups: group.clone(),
            };
            let body = UserTokenRequest {
                name: name.clone(),
                groups: group,
                valid_for: valid_for(life),
            };
            token(root, life, "/tokens/user", body, &claims).await
        }
        What::SigningKey { format } => {
            let pem = generate_signing_key()?;
            match format {
                KeyFormat::Pem => output::write(pem.as_bytes()),
                KeyFormat::PemBase64 => output::line(&STANDARD.encode(pem)),
            }
        }
        What::EncryptionKey { id } => output::line(&encryption_key(id.as_deref())?),
    }
}

fn values_by_name(pairs: &[Pairs]) -> BTreeMap<String, Vec<String>> {
    let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (key, values) in Pairs::all(pairs) {
        all.entry(key.to_owned())
            .or_default()
            .extend(values.split(',').map(str::to_owned));
    }
    all
}

/// A line of a file of keys (format: `ikada_store::seal::Keys`).
fn encryption_key(id: Option<&str>) -> anyhow::Result<String> {
    let random = || format!("key-{:08x}", u32::from_be_bytes(ikada_pki::random()));
    let id = id.map_or_else(random, str::to_owned);
    if !(1..=32).contains(&id.len())
        || !id
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
    {
        anyhow::bail!("--id: {id:?} must have 1 to 32 letters, digits, '-', '_' or '.'");
    }
    Ok(format!(
        "{id}:{}",
        STANDARD.encode(ikada_pki::random::<32>())
    ))
}

/// Reads a key in PEM. It may be in base64, as `generate signing-key` prints it.
fn read_key(file: &std::path::Path) -> std::io::Result<Vec<u8>> {
    let text = ikada_fs::read_text(file)?;
    let packed: String = text.split_whitespace().collect();
    Ok(STANDARD
        .decode(packed)
        .unwrap_or_else(|_| text.into_bytes()))
}

fn valid_for(life: &TokenOptions) -> String {
    format_duration(i64::try_from(life.valid_for.as_nanos()).unwrap_or(i64::MAX))
}

async fn token<C: Claims>(
    root: &Root,
    life: &TokenOptions,
    path: &str,
    body: impl Serialize,
    claims: &C,
) -> anyhow::Result<()> {
    if let (Some(file), Some(kid)) = (&life.signing_key_path, &life.kid) {
        let data = read_key(file)
            .with_context(|| format!("cannot read the signing key {}", file.display()))?;
        let key = SigningKey::parse(kid, &data)
            .with_context(|| format!("cannot use the signing key {}", file.display()))?;
        return output::write(issue(claims, &key, life.valid_for, SystemTime::now())?.as_bytes());
    }
    let answer = Client::new(root)?
        .post(path, &body)
        .await?
        .ok()
        .context("failed to generate a token")?;
    let requested: TokenClaims = lenient::read(&serde_json::to_value(claims)?);
    let drops_labels = requested.labels.is_some() && TokenClaims::of(&answer.body).labels.is_none();
    anyhow::ensure!(
        !drops_labels,
        "this control plane cannot bind labels: it is Kuma, or an earlier version of Ikada"
    );
    output::write(answer.body.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signing_key_is_read_in_every_form() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key_data = |content: Vec<u8>| {
            std::fs::write(&file, content).unwrap();
            read_key(file.path()).unwrap()
        };
        let pem = generate_signing_key().unwrap();
        let packed = STANDARD.encode(&pem);
        let (start, end) = packed.split_at(76);
        for file in [
            pem.clone(),
            pem.replace('\n', "\r\n"),
            format!("\u{feff}{pem}"),
            format!("{packed}\n"),
            format!("{start}\r\n{end}\r\n"),
        ] {
            SigningKey::parse("1", &key_data(file.clone().into_bytes()))
                .unwrap_or_else(|e| panic!("{e}: {file:?}"));
        }
        let wide: Vec<u8> = [0xff, 0xfe]
            .into_iter()
            .chain(pem.encode_utf16().flat_map(u16::to_le_bytes))
            .collect();
        SigningKey::parse("1", &key_data(wide)).unwrap();
    }

    #[test]
    fn the_store_takes_an_encryption_key() {
        let a = encryption_key(None).unwrap();
        let b = encryption_key(Some("2027-01")).unwrap();
        assert_ne!(a, encryption_key(None).unwrap());
        let keys = ikada_store::Keys::parse(&format!("{b}\n{a}\n")).unwrap();
        assert_eq!(keys.ids(), ["2027-01", a.split(':').next().unwrap()]);
        assert!(
            encryption_key(Some("a b"))
                .unwrap_err()
                .to_string()
                .contains("--id")
        );
    }
}
