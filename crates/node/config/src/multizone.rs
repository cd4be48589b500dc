//! The link between a zone and its global.

use super::{TlsFiles, load::Values, servers::tls_files, tls::TlsRules, tokens::TokenKeys};
use anyhow::{Result, bail};
use ikada_config_types::kds::{Dialing, Exemption, parse_address};
use ikada_model::Mode;
use serde_json::Value;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

const ADDRESS: &str = "multizone.zone.globalAddress";
const TOKEN_INLINE: &str = "multizone.zone.kds.auth.tokenInline";
const TOKEN_PATH: &str = "multizone.zone.kds.auth.tokenPath";
/// The first request of a zone has its configuration.
const LEAST_MESSAGE: usize = 64 * 1024;

/// Where a global takes zones.
#[derive(Debug, Clone)]
pub struct KdsServer {
    /// Listener.
    pub address: SocketAddr,
    /// `None` = plain.
    pub tls_rules: Option<TlsRules>,
    /// Own certificate.
    pub tls: Option<TlsFiles>,
    /// A zone has to bring a token.
    pub requires_token: bool,
    /// Zones that need none.
    pub exemptions: Vec<Exemption>,
    /// Keys of such tokens.
    pub token_keys: TokenKeys,
}

/// Of the side that this control plane is.
#[derive(Debug, Clone)]
pub struct Multizone {
    /// `None` in a zone, and with port 0.
    pub server: Option<KdsServer>,
    /// Of a zone.
    pub dialing: Dialing,
    /// Bytes of a message.
    pub max_message: usize,
    /// The bytes that all zones together may store on a global.
    pub max_stored: usize,
    /// How long a message may wait for its answer.
    pub send_timeout: Duration,
    /// Labels that are not sent.
    pub skip_prefixes: Vec<String>,
    /// Least time between two writes of the counters of a ZoneInsight.
    pub flush_interval: Duration,
    /// Subscriptions kept in one.
    pub subscription_limit: usize,
    /// A global serves `POST /tokens/zone`.
    pub zone_token_issuer: bool,
    /// A global serves `POST /tokens/dataplane`.
    pub dp_token_issuer: bool,
}

fn exemptions(v: &mut Values, requires_token: bool) -> Result<Vec<Exemption>> {
    const KEY: &str = "multizone.global.kds.auth.exemptZones";
    let parsed: Result<Vec<Exemption>, _> = v
        .list(KEY)
        .unwrap_or_default()
        .iter()
        .map(|text| text.parse())
        .collect();
    let exemptions = parsed.map_err(|why| anyhow::anyhow!("{KEY}{}: {why}", v.origin(KEY)))?;
    if !requires_token && !exemptions.is_empty() {
        v.warnings.push(format!(
            "{KEY}{} has no effect: no zone needs a token until multizone.global.kds.auth.type is \
             \"zoneToken\"",
            v.origin(KEY)
        ));
    }
    for Exemption { zone, .. } in exemptions
        .iter()
        .filter(|exemption| exemption.sources.prefix_len() == 0)
    {
        v.warnings.push(format!(
            "{KEY}{}: whoever calls itself {zone:?} gets the keys of all meshes, from any address",
            v.origin(KEY)
        ));
    }
    Ok(exemptions)
}

fn server(v: &mut Values) -> Result<Option<KdsServer>> {
    const AUTH: &str = "multizone.global.kds.auth.type";
    let port = v.number("multizone.global.kds.grpcPort")?;
    if port == 0 {
        return Ok(None);
    }
    let requires_token = match v.text(AUTH).as_str() {
        "none" => false,
        "" | "zoneToken" | "cpToken" => true,
        other => bail!(
            "{AUTH}{}: {other:?} is not supported, use \"zoneToken\" or \"none\"",
            v.origin(AUTH)
        ),
    };
    Ok(Some(KdsServer {
        address: crate::everywhere(port),
        tls_rules: v
            .flag("multizone.global.kds.tlsEnabled")
            .then(|| TlsRules::read(v, "multizone.global.kds"))
            .transpose()?,
        tls: tls_files(
            v,
            "multizone.global.kds.tlsCertFile",
            "multizone.global.kds.tlsKeyFile",
        )?,
        requires_token,
        exemptions: exemptions(v, requires_token)?,
        token_keys: TokenKeys::read(v, "multizone.global.kds.auth.zoneToken", false)?,
    }))
}

fn dialing(v: &mut Values) -> Result<Dialing> {
    let addresses: Vec<String> = v
        .text(ADDRESS)
        .split(',')
        .map(str::trim)
        .filter(|a| !a.is_empty())
        .map(str::to_owned)
        .collect();
    // No reason not to start: proxies need their zone more than it needs its global.
    for error in addresses
        .iter()
        .filter_map(|address| parse_address(address).err())
    {
        v.warnings
            .push(format!("{ADDRESS}{}: {error}", v.origin(ADDRESS)));
    }
    let token = v.optional(TOKEN_INLINE);
    let token_file = v.optional(TOKEN_PATH).map(PathBuf::from);
    if token.is_some() && token_file.is_some() {
        bail!(
            "{TOKEN_INLINE}{} and {TOKEN_PATH}{}: set only one of them",
            v.origin(TOKEN_INLINE),
            v.origin(TOKEN_PATH)
        );
    }
    let ca_file = v
        .optional("multizone.zone.kds.rootCaFile")
        .map(PathBuf::from);
    Ok(Dialing {
        addresses,
        ca_file,
        skip_verify: v.flag("multizone.zone.kds.tlsSkipVerify"),
        token_file,
        token,
        ..Dialing::default()
    })
}

impl Multizone {
    pub(super) fn read(v: &mut Values, mode: Mode) -> Result<Multizone> {
        let key = |name: &str| format!("multizone.{}.kds.{name}", mode.as_str());
        let size = key("maxMsgSize");
        let timeout = key("msgSendTimeout");
        let max_message = v.number(&size)?;
        let send_timeout = v.duration(&timeout)?;
        if max_message < LEAST_MESSAGE {
            bail!(
                "{size}{}: must be at least {LEAST_MESSAGE}",
                v.origin(&size)
            );
        }
        if send_timeout < Duration::from_secs(1) {
            bail!("{timeout}{}: must be at least 1s", v.origin(&timeout));
        }
        Ok(Multizone {
            server: if mode == Mode::Global {
                server(v)?
            } else {
                None
            },
            dialing: dialing(v)?,
            max_message,
            max_stored: v.number("multizone.global.kds.maxStoredBytes")?,
            send_timeout,
            skip_prefixes: v.list(&key("labels.skipPrefixes")).unwrap_or_default(),
            flush_interval: v.duration("multizone.global.kds.zoneInsightFlushInterval")?,
            subscription_limit: v.number("metrics.zone.subscriptionLimit")?,
            zone_token_issuer: v.flag("multizone.global.kds.auth.zoneToken.enableIssuer")
                && v.flag("dpServer.authn.zoneProxy.zoneToken.enableIssuer"),
            dp_token_issuer: v.flag("dpServer.authn.dpProxy.dpToken.enableIssuer"),
        })
    }

    /// What `GET /config` shows in place of the token and the keys.
    pub(super) fn masked(&self) -> [(&'static str, Value); 2] {
        let keys = self
            .server
            .as_ref()
            .map(|server| server.token_keys.clone())
            .unwrap_or_default();
        let token = if self.dialing.token.is_some() {
            "*****"
        } else {
            ""
        };
        [
            (TOKEN_INLINE, token.into()),
            (
                "multizone.global.kds.auth.zoneToken.validator.publicKeys",
                keys.shown(),
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Flags};

    fn load(yaml: &str, env: &[(&str, &str)]) -> Config {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        Config::load(
            Some(file.path()),
            env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())),
            &Flags::default(),
        )
        .unwrap()
        .0
    }

    #[test]
    fn tokens_are_required_under_the_names_of_kuma_and_of_kong_mesh() {
        let requires = |yaml: &str, env| {
            load(&format!("mode: global\n{yaml}"), env)
                .multizone
                .server
                .unwrap()
                .requires_token
        };
        assert!(requires("", &[]));
        assert!(requires(
            "multizone: {global: {kds: {auth: {type: ''}}}}",
            &[]
        ));
        assert!(!requires(
            "multizone: {global: {kds: {auth: {type: none}}}}",
            &[]
        ));
        assert!(requires(
            "multizone: {global: {kds: {auth: {type: zoneToken}}}}",
            &[]
        ));
        assert!(requires(
            "kmesh: {multizone: {global: {kds: {auth: {type: cpToken, cpToken: {enableIssuer: \
             true}}}}}}",
            &[]
        ));
        assert!(requires(
            "",
            &[("KMESH_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "cpToken")]
        ));
    }

    #[test]
    fn a_zone_has_several_addresses_and_does_not_show_its_token() {
        for addresses in [
            "'grpcs://a:1, grpcs://b:1'",
            "['grpcs://a:1', 'grpcs://b:1']",
        ] {
            let yaml = format!("multizone: {{zone: {{globalAddress: {addresses}}}}}");
            let config = load(
                &yaml,
                &[("KMESH_MULTIZONE_ZONE_KDS_AUTH_CP_TOKEN_INLINE", "hunter2")],
            );
            assert_eq!(
                config.multizone.dialing.addresses,
                ["grpcs://a:1", "grpcs://b:1"]
            );
            assert_eq!(config.multizone.dialing.token.as_deref(), Some("hunter2"));
            assert!(!config.effective().to_string().contains("hunter2"));
        }
    }
}
