//! The section `monitoringAssignmentServer`: the port on which Prometheus discovers proxies.

use crate::{TlsFiles, load::Values, servers::tls_files, tls::TlsRules};
use anyhow::{Result, bail};
use ikada_model::Mode;
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

const SECTION: &str = "monitoringAssignmentServer";
const INTERFACE: &str = "monitoringAssignmentServer.interface";
const PORT: &str = "monitoringAssignmentServer.port";
const DEFAULT_PORT: u16 = 5676;
const VERSIONS: &str = "monitoringAssignmentServer.apiVersions";

/// The MADS server.
#[derive(Debug, Clone)]
pub struct Mads {
    /// Where it listens.
    pub address: SocketAddr,
    /// The operator chose another port than the default, so the node must not start without it.
    pub is_port_set: bool,
    /// `None` = plain HTTP.
    pub tls_rules: Option<TlsRules>,
    /// Its own certificate.
    pub tls: Option<TlsFiles>,
    /// The shortest time between two updates for waiting clients.
    pub refresh_interval: Duration,
    /// How long a request without `fetch-timeout` waits.
    pub default_fetch_timeout: Duration,
}

impl Mads {
    pub(super) fn read(v: &mut Values, mode: Mode) -> Result<Option<Mads>> {
        if mode == Mode::Global || !v.flag("monitoringAssignmentServer.enabled") {
            return Ok(None);
        }
        let port: u16 = v.number(PORT)?;
        if port == 0 {
            return Ok(None);
        }
        let Ok(interface) = v
            .optional(INTERFACE)
            .map(|text| text.parse::<IpAddr>())
            .transpose()
        else {
            bail!(
                "{INTERFACE}{}: {:?} is not an IP address",
                v.origin(INTERFACE),
                v.text(INTERFACE)
            )
        };
        if let Some(other) = v
            .list(VERSIONS)
            .unwrap_or_default()
            .iter()
            .find(|version| *version != "v1")
        {
            v.warnings.push(format!(
                "{VERSIONS}{}: {other:?} is not supported, and \"v1\" is served",
                v.origin(VERSIONS)
            ));
        }
        let (tls, tls_rules) = match v.flag("monitoringAssignmentServer.tlsEnabled") {
            true => (
                tls_files(
                    v,
                    &format!("{SECTION}.tlsCertFile"),
                    &format!("{SECTION}.tlsKeyFile"),
                )?,
                Some(TlsRules::read(v, SECTION)?),
            ),
            false => (None, None),
        };
        Ok(Some(Mads {
            address: SocketAddr::new(interface.unwrap_or(Ipv4Addr::LOCALHOST.into()), port),
            // Several nodes on one machine may share a file in which Kuma's defaults are written
            // out.
            is_port_set: port != DEFAULT_PORT,
            tls_rules,
            tls,
            refresh_interval: v.duration("monitoringAssignmentServer.assignmentRefreshInterval")?,
            default_fetch_timeout: v.duration("monitoringAssignmentServer.defaultFetchTimeout")?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags};

    fn load(env: &[(&str, &str)]) -> Result<Config> {
        let env = env.iter().map(|(name, value)| {
            (
                format!(
                    "KUMA_{}",
                    name.replace("MADS", "MONITORING_ASSIGNMENT_SERVER")
                ),
                (*value).to_owned(),
            )
        });
        Ok(Config::load(None, env, &Flags::default())?.0)
    }

    #[test]
    fn mads_is_local_unless_it_is_given_an_address() {
        let ip = |env: &[(&str, &str)]| load(env).unwrap().mads.unwrap().address.ip();

        assert!(ip(&[]).is_loopback());
        assert_eq!(
            ip(&[("MADS_INTERFACE", "10.0.0.1")]).to_string(),
            "10.0.0.1"
        );
        assert!(
            load(&[("MADS_INTERFACE", "eth0")])
                .unwrap_err()
                .to_string()
                .contains("is not an IP address")
        );
    }

    #[test]
    fn mads_can_be_off_and_knows_who_chose_its_port() {
        for off in [
            ("MODE", "global"),
            ("MADS_ENABLED", "false"),
            ("MADS_PORT", "0"),
        ] {
            assert!(load(&[off]).unwrap().mads.is_none(), "{off:?}");
        }
        let is_set = |env: &[(&str, &str)]| load(env).unwrap().mads.unwrap().is_port_set;
        assert!(
            !is_set(&[]) && !is_set(&[("MADS_PORT", "5676")]) && is_set(&[("MADS_PORT", "5677")])
        );
    }
}
