//! The section `monitoringAssignmentServer`: the port on which Prometheus discovers proxies.

use crate::{Config, TlsFiles, load::Values, servers::tls_files, tls::TlsRules};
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
    /// The address that the operator chose. See [`Config::mads_address`].
    pub interface: Option<IpAddr>,
    /// Its port.
    pub port: u16,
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

impl Config {
    /// Whether MADS serves only this machine. It lists Dataplanes without authentication, so unless
    /// the operator has chosen its address, it serves other machines only if the API shows them
    /// Dataplanes too.
    pub fn is_mads_local(&self) -> bool {
        self.mads
            .as_ref()
            .is_some_and(|mads| mads.interface.is_none())
            && !self.allows_anonymous_reads()
    }

    /// Where MADS listens; `None` = off.
    pub fn mads_address(&self) -> Option<SocketAddr> {
        let mads = self.mads.as_ref()?;
        let interface = mads.interface.or(self
            .is_mads_local()
            .then_some(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        Some(interface.map_or_else(
            || crate::everywhere(mads.port),
            |ip| SocketAddr::new(ip, mads.port),
        ))
    }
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
            interface,
            port,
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
    use crate::Flags;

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
    fn mads_is_local_when_the_api_denies_anonymous_reads() {
        let ip = |env: &[(&str, &str)]| load(env).unwrap().mads_address().unwrap().ip();
        let closed = ("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "none");
        assert!(
            ip(&[]).is_unspecified()
                && ip(&[("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "read")]).is_unspecified()
        );
        assert!(ip(&[closed]).is_loopback());
        let plain_is_local = ("API_SERVER_HTTP_INTERFACE", "127.0.0.1");
        assert!(ip(&[plain_is_local]).is_unspecified());
        assert!(ip(&[plain_is_local, ("API_SERVER_HTTPS_INTERFACE", "::1")]).is_loopback());
        assert!(ip(&[plain_is_local, ("API_SERVER_HTTPS_ENABLED", "false")]).is_loopback());
        assert!(
            ip(&[
                ("ACCESS_TYPE", "rbac"),
                ("ACCESS_RBAC_DEFAULT_ADMIN_ROLE_GROUPS", "mesh-system:admin")
            ])
            .is_loopback()
        );
        assert_eq!(
            ip(&[closed, ("MADS_INTERFACE", "10.0.0.1")]).to_string(),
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
            assert!(load(&[off]).unwrap().mads_address().is_none(), "{off:?}");
        }
        let is_set = |env: &[(&str, &str)]| load(env).unwrap().mads.unwrap().is_port_set;
        assert!(
            !is_set(&[]) && !is_set(&[("MADS_PORT", "5676")]) && is_set(&[("MADS_PORT", "5677")])
        );
    }
}
