//! The section `monitoringAssignmentServer`: the port on which Prometheus discovers proxies.

use crate::{Config, TlsFiles, load::Values, servers::tls_files, tls::TlsRules};
use anyhow::{Result, bail};
use ikada_model::Mode;
use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

const SECTION: &str = "monitoringAssignmentServer";
const INTERFACE: &str = "monitoringAssignmentServer.interface";
const PORT: &str = "monitoringAssignmentServer.port";
const VERSIONS: &str = "monitoringAssignmentServer.apiVersions";

/// The MADS server.
#[derive(Debug, Clone)]
pub struct Mads {
    /// Where it listens.
    pub address: SocketAddr,
    /// The operator chose the port, so the node must not start without it.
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
    /// `config` has the settings of the API. MADS lists every Dataplane without authentication, so by default it reaches other machines only if
    /// the API shows them Dataplanes too.
    pub(super) fn read(v: &mut Values, config: &Config) -> Result<Option<Mads>> {
        if config.mode == Mode::Global || !v.flag("monitoringAssignmentServer.enabled") {
            return Ok(None);
        }
        let port: u16 = v.number(PORT)?;
        if port == 0 {
            return Ok(None);
        }
        let address = match v.optional(INTERFACE) {
            None if config.allows_anonymous_reads() => crate::everywhere(port),
            None => (Ipv4Addr::LOCALHOST, port).into(),
            Some(text) => match text.parse() {
                Ok(ip) => SocketAddr::new(ip, port),
                Err(_) => bail!("{INTERFACE}{}: {text:?} is not an IP address", v.origin(INTERFACE)),
            },
        };
        if let Some(other) = v.list(VERSIONS).unwrap_or_default().iter().find(|version| *version != "v1") {
            v.warnings.push(format!("{VERSIONS}{}: {other:?} is not supported, and \"v1\" is served", v.origin(VERSIONS)));
        }
        let (tls, tls_rules) = match v.flag("monitoringAssignmentServer.tlsEnabled") {
            true => (tls_files(v, &format!("{SECTION}.tlsCertFile"), &format!("{SECTION}.tlsKeyFile"))?, Some(TlsRules::read(v, SECTION)?)),
            false => (None, None),
        };
        Ok(Some(Mads {
            address,
            is_port_set: !v.origin(PORT).is_empty(),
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

    fn load(env: &[(&str, &str)]) -> Result<Option<Mads>> {
        let env = env.iter().map(|(name, value)| (format!("KUMA_{}", name.replace("MADS", "MONITORING_ASSIGNMENT_SERVER")), (*value).to_owned()));
        Ok(Config::load(None, env, &Flags::default())?.0.mads)
    }

    #[test]
    fn mads_is_local_when_the_api_denies_anonymous_reads() {
        let ip = |env: &[(&str, &str)]| load(env).unwrap().unwrap().address.ip();
        let closed = ("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "none");
        assert!(ip(&[]).is_unspecified() && ip(&[("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "read")]).is_unspecified());
        assert!(ip(&[closed]).is_loopback());
        assert!(ip(&[("ACCESS_TYPE", "rbac"), ("ACCESS_RBAC_DEFAULT_ADMIN_ROLE_GROUPS", "mesh-system:admin")]).is_loopback());
        assert_eq!(ip(&[closed, ("MADS_INTERFACE", "10.0.0.1")]).to_string(), "10.0.0.1");
        assert!(load(&[("MADS_INTERFACE", "eth0")]).unwrap_err().to_string().contains("is not an IP address"));
    }

    #[test]
    fn mads_can_be_off_and_knows_who_chose_its_port() {
        for off in [("MODE", "global"), ("MADS_ENABLED", "false"), ("MADS_PORT", "0")] {
            assert!(load(&[off]).unwrap().is_none(), "{off:?}");
        }
        assert!(!load(&[]).unwrap().unwrap().is_port_set && load(&[("MADS_PORT", "5676")]).unwrap().unwrap().is_port_set);
    }
}
