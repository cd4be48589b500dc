//! Reads and validates the proxy's Dataplane, ZoneIngress or ZoneEgress.

use super::own_address;
use crate::control_plane::{ControlPlaneSettings, Identity};
use anyhow::{Context, anyhow, bail};
use ikada_cli::{Pairs, render, text_field, variables};
use ikada_dp_common::{host, input::read_file_or_stdin};
use ikada_model::{DecodeError, Kind, ProxyKind, blame, decode, ident, yaml::documents};
use serde_json::{Map, Value};
use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

/// Where the definition of the proxy comes from.
#[derive(Clone)]
pub struct DefinitionSettings {
    pub kind: ProxyKind,
    pub file: Option<PathBuf>,
    pub text: Option<String>,
    pub variables: Vec<Pairs>,
    /// These name a Dataplane that the control plane has stored.
    pub name: Option<String>,
    pub mesh: Option<String>,
    /// The name of a Pod's Dataplane.
    pub pod_proxy: Option<String>,
}

/// Reads the resource, or takes name and mesh from the flags.
///
/// # Errors
/// The template, the YAML or the resource is wrong; or neither resource nor name is given.
pub fn identity(
    settings: &DefinitionSettings,
    control_plane: &ControlPlaneSettings,
    last_address: Option<IpAddr>,
) -> anyhow::Result<Identity> {
    let text = match (&settings.file, &settings.text) {
        (Some(path), _) => Some(read_file_or_stdin(path, "dataplane definition")?),
        (None, Some(text)) => Some(text.clone()),
        (None, None) => None,
    };
    match text {
        Some(text) => {
            // A unit file may set them to nothing.
            if [&settings.name, &settings.mesh]
                .into_iter()
                .flatten()
                .any(|given| !given.is_empty())
            {
                bail!(
                    "--name and --mesh cannot be specified when a dataplane definition is \
                     provided, mesh and name will be read from the dataplane definition."
                );
            }
            let read = from_definition(&text, &settings.variables, settings.kind, || {
                own_address::choose(
                    &control_plane.addresses,
                    control_plane.retry_max_duration,
                    last_address,
                )
            });
            match settings
                .file
                .as_deref()
                .filter(|path| *path != Path::new("-"))
            {
                Some(path) => read.with_context(|| path.display().to_string()),
                None => read,
            }
        }
        None => {
            let name = settings
                .name
                .clone()
                .or_else(|| settings.pod_proxy.clone())
                .unwrap_or_default();
            if name.is_empty() {
                bail!(
                    "no proxy is specified: set --dataplane-file, or --name and --mesh of a \
                     Dataplane that is stored in the control plane"
                );
            }
            let mesh = match settings.kind {
                ProxyKind::Dataplane => settings
                    .mesh
                    .clone()
                    .filter(|m| !m.is_empty())
                    .unwrap_or_else(|| "default".to_owned()),
                _ => String::new(),
            };
            Ok(Identity {
                name,
                mesh,
                ..Identity::default()
            })
        }
    }
}

fn from_definition(
    text: &str,
    vars: &[Pairs],
    proxy_type: ProxyKind,
    host_address: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<Identity> {
    vars.iter()
        .filter_map(|v| v.split_note("--dataplane-var"))
        .for_each(|note| tracing::warn!("{note}"));
    let vars = variables(Pairs::all(vars));
    let text = render(text, &vars).context("the dataplane definition cannot be rendered")?;
    let found = documents(&text);
    let document = match found.as_slice() {
        [] => bail!("the dataplane definition is empty"),
        [one] => one,
        [_, second, ..] => {
            bail!(
                "the dataplane definition must be one document, it has {}: the second begins in \
                 line {}",
                found.len(),
                second.first_line()
            )
        }
    };
    let all = document
        .resources()
        .map_err(|e| anyhow!("the dataplane definition is not valid YAML or JSON: {e}"))?;
    let [mut resource] = <[Value; 1]>::try_from(all).map_err(|all| {
        anyhow!(
            "the dataplane definition must be one resource, it has {}",
            all.len()
        )
    })?;
    let invalid = |wrong: &[String]| {
        let lines = document.lines();
        let line = |text: &str| lines.first().map_or(document.first_line(), |l| l.of(text));
        anyhow!(
            "the dataplane definition is not valid{}",
            wrong
                .iter()
                .map(|text| format!("\n* {text} (line {})", line(text)))
                .collect::<String>()
        )
    };
    let kind = proxy_type.resource();
    let Some(fields) = resource.as_object_mut() else {
        bail!("the dataplane definition must be an object with type, name and networking")
    };
    let text_of = |fields: &Map<String, Value>, name: &str| match text_field(fields, name) {
        Ok(text) => Ok(text.to_owned()),
        Err(reason) => Err(invalid(&[reason.to_string()])),
    };
    let given = text_of(fields, "type")?;
    if given != kind.name() {
        bail!(
            "invalid proxy type: the definition's type is {given:?}, a proxy of type {:?} needs \
             {:?}",
            proxy_type.as_str(),
            kind.name()
        );
    }
    let has_hosts_name = !fields.contains_key("name");
    let has_hosts_address = fields
        .get("networking")
        .is_some_and(|networking| networking.get("address").is_none());
    fill_from_host(fields, host_address)?;
    let name = text_of(fields, "name")?;
    let mut mesh = String::new();
    if kind == Kind::Dataplane {
        mesh = text_of(fields, "mesh")?;
        if mesh.is_empty() {
            mesh = "default".to_owned();
            fields.insert("mesh".to_owned(), Value::String(mesh.clone()));
        }
    }
    let mut wrong: Vec<String> = ident::name_error(&name)
        .map(|e| format!("name: {e}"))
        .into_iter()
        .collect();
    match decode::decode(kind, &resource) {
        Ok(_) => {}
        Err(DecodeError::Malformed(reason)) => {
            wrong.push(blame::with_field(kind, &resource, &reason))
        }
        Err(DecodeError::Invalid(violations)) => {
            wrong.extend(violations.iter().map(ToString::to_string))
        }
    }
    if !wrong.is_empty() {
        return Err(invalid(&wrong));
    }
    let address = resource
        .pointer("/networking/address")
        .and_then(Value::as_str)
        .map(str::to_owned);
    Ok(Identity {
        name,
        mesh,
        resource: Some(resource),
        address,
        has_hosts_name,
        has_hosts_address,
        may_be_copy: false,
    })
}

/// Only keys that are left out are filled: an empty one is a variable that somebody forgot to give.
fn fill_from_host(
    fields: &mut Map<String, Value>,
    host_address: impl Fn() -> anyhow::Result<IpAddr>,
) -> anyhow::Result<()> {
    if !fields.contains_key("name") {
        let name = host::name()?;
        // Every machine that nobody has named would be the same proxy.
        if name.split('.').next() == Some("localhost") || ident::name_error(&name).is_some() {
            bail!(
                "the dataplane definition has no name, and the host name {name:?} cannot be used \
                 as one"
            );
        }
        tracing::info!(name, "the definition has no name, so the host name is used");
        fields.insert("name".to_owned(), name.into());
    }
    if let Some(networking) = fields
        .get_mut("networking")
        .and_then(Value::as_object_mut)
        .filter(|n| !n.contains_key("address"))
    {
        let address = host_address()?;
        tracing::info!(
            %address,
            "the definition has no networking.address, so this machine's address is used"
        );
        networking.insert("address".to_owned(), address.to_string().into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_dp_common::input::read_file;

    const WEB: &str = "type: Dataplane\nname: {{ name }}\nnetworking:\n  address: {{ address }}\n  inbound:\n  \
         - port: 80\n    tags: {kuma.io/service: web}\n";

    fn host_address() -> anyhow::Result<IpAddr> {
        Ok([10, 0, 0, 9].into())
    }

    #[test]
    fn only_an_address_that_is_left_out_is_the_hosts() {
        let read = |text: &str| {
            from_definition(
                text,
                &vars(&[("name", "web-1")]),
                ProxyKind::Dataplane,
                host_address,
            )
        };
        assert_eq!(
            read(&WEB.replace("  address: {{ address }}\n", ""))
                .unwrap()
                .address
                .unwrap(),
            "10.0.0.9"
        );
        assert!(read(WEB).is_err());
    }

    fn vars(pairs: &[(&str, &str)]) -> [Pairs; 1] {
        [Pairs(
            pairs
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
        )]
    }

    #[test]
    fn definitions_are_templates() {
        let id = from_definition(
            WEB,
            &vars(&[("name", "web-1"), ("address", "10.0.0.7")]),
            ProxyKind::Dataplane,
            host_address,
        )
        .unwrap();
        assert_eq!(
            (id.name.as_str(), id.mesh.as_str(), id.address.as_deref()),
            ("web-1", "default", Some("10.0.0.7"))
        );
        assert_eq!(id.resource.unwrap()["mesh"], "default");
        let missing = from_definition(WEB, &[], ProxyKind::Dataplane, host_address)
            .unwrap_err()
            .to_string();
        assert!(
            missing.starts_with("the dataplane definition is not valid\n* "),
            "{missing}"
        );
        let other = from_definition(
            &WEB.replace("Dataplane", "Mesh"),
            &[],
            ProxyKind::Dataplane,
            host_address,
        )
        .unwrap_err()
        .to_string();
        assert!(other.contains("type is \"Mesh\""), "{other}");
        assert!(from_definition("{{", &[], ProxyKind::Dataplane, host_address).is_err());
        assert!(from_definition("- a", &[], ProxyKind::Dataplane, host_address).is_err());
        assert!(from_definition("a: [", &[], ProxyKind::Dataplane, host_address).is_err());
    }

    #[test]
    fn definitions_are_read_as_people_save_them() {
        let clean = WEB
            .replace("{{ name }}", "web-1")
            .replace("{{ address }}", "10.0.0.7");
        let expected = from_definition(&clean, &[], ProxyKind::Dataplane, host_address).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("web.YML");
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            from_definition(
                &read_file(&file, "dataplane definition")?,
                &[],
                ProxyKind::Dataplane,
                host_address,
            )
        };
        let wide: Vec<u8> = [0xfe, 0xff]
            .into_iter()
            .chain(clean.encode_utf16().flat_map(u16::to_be_bytes))
            .collect();
        let json = r#"{"type": "Dataplane", "name": "web-1", "networking": {"address": "10.0.0.7",
            "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}]}}"#;
        for bytes in [
            clean.replace('\n', "\r\n").into_bytes(),
            clean.replace('\n', "\r").into_bytes(),
            format!("\u{feff}# web\n---\n{clean}---\n").into_bytes(),
            wide,
            json.into(),
            format!("{{\"total\": 1, \"items\": [{json}], \"next\": null}}").into_bytes(),
        ] {
            assert_eq!(
                read(&bytes).unwrap(),
                expected,
                "{}",
                String::from_utf8_lossy(&bytes)
            );
        }
        let wrong = |text: String| format!("{:#}", read(text.as_bytes()).unwrap_err());
        assert!(
            wrong(format!("{clean}---\n{clean}")).contains("it has 2: the second begins in line 9")
        );
        assert!(wrong(clean.replace("  address", "\taddress")).contains("line 4: "));
        assert!(wrong(clean.replace("web-1", "no")).contains("name: must be a string, not false"));
        assert!(
            wrong(clean.replace("name: web-1", "name: web-1\nmesh: 5"))
                .contains("mesh: must be a string, not 5")
        );
        let told = wrong(clean.replace("web}", "web, version: 1}"));
        assert!(
            told.contains("* networking.inbound[0].tags.version: ")
                && told.ends_with("1 is no text (line 7)"),
            "{told}"
        );
        assert!(wrong(clean.replace("port: 80", "port: 70000")).ends_with("(line 6)"));
        assert!(wrong(format!("[{json}, {json}]")).contains("one resource, it has 2"));
        assert!(wrong(String::new()).contains("empty"));
    }
}
