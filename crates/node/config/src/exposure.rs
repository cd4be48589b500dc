//! Which ports of a control plane trust callers who have no credential.

use crate::{Config, ProxyAuth};
use ikada_access::users::{AnonymousAccess, User};
use std::net::SocketAddr;

/// Kuma's default ports of diagnostics, REST, and REST over TLS.
const DEFAULT_LOCAL_PORTS: [u16; 3] = [5680, 5681, 5682];

/// A port that trusts callers without a credential.
pub struct OpenPort {
    /// The port, and what anybody can do on it.
    pub exposure: String,
    /// The setting that closes it.
    pub fix: &'static str,
}

fn is_reachable(address: &SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

impl Config {
    /// The warning at the start that names every port on which other machines can change the mesh
    /// or get its keys without a credential, and the setting that closes it. It is `None` when
    /// there is no such port.
    pub fn open_ports_warning(&self) -> Option<String> {
        let open: Vec<String> = self
            .open_ports()
            .iter()
            .map(|port| format!("{} ({})", port.exposure, port.fix))
            .collect();
        (!open.is_empty()).then(|| {
            format!(
                "this control plane is open to other machines without authentication: {}",
                open.join("; ")
            )
        })
    }

    /// Every port on which other machines can change the mesh or get its keys without a credential.
    pub fn open_ports(&self) -> Vec<OpenPort> {
        let mut open = Vec::from_iter(self.open_api());
        open.extend(self.open_kds());
        if let Some(dp) = self.dp.as_ref().filter(|dp| is_reachable(&dp.address)) {
            let port = dp.address.port();
            if dp.dp_auth == ProxyAuth::None {
                let exposure =
                    format!("on port {port} anybody gets the certificate of any service");
                open.push(OpenPort {
                    exposure,
                    fix: "set dpServer.authn.dpProxy.type to \"dpToken\"",
                });
            }
            if !self.zone_proxies.require_token {
                let exposure = format!("on port {port} anybody can be a zone ingress or egress");
                open.push(OpenPort {
                    exposure,
                    fix: "set dpServer.authn.zoneProxy.type to \"zoneToken\"",
                });
            }
        }
        open
    }

    fn open_kds(&self) -> Option<OpenPort> {
        let kds = self.multizone.server.as_ref()?;
        (!kds.requires_token && is_reachable(&kds.address)).then(|| OpenPort {
            exposure: format!(
                "on port {} zones need no token, so anybody gets the keys of all meshes",
                kds.address.port()
            ),
            fix: "set multizone.global.kds.auth.type to \"zoneToken\"",
        })
    }

    /// The stored bindings are not known here, so only the default binding counts.
    fn is_closed_by_roles(&self) -> bool {
        let anonymous = User::anonymous();
        self.access_control.uses_rbac
            && !self
                .access_control
                .rbac
                .default_groups
                .iter()
                .any(|g| anonymous.groups.contains(g))
    }

    /// The ports of the API that other machines reach without a client certificate.
    fn reachable_api_ports(&self) -> Vec<String> {
        let https = self
            .api
            .https
            .filter(|_| !self.api.tls_rules.requires_client_certificate());
        self.api
            .http
            .into_iter()
            .chain(https)
            .filter(is_reachable)
            .map(|address| address.port().to_string())
            .collect()
    }

    fn open_api(&self) -> Option<OpenPort> {
        let api = &self.api;
        let access = &self.access;
        let ports = self.reachable_api_ports();
        let anonymous = User::anonymous();
        let issues_tokens = [
            &access.generate_dp_token,
            &access.generate_user_token,
            &access.generate_zone_token,
        ]
        .iter()
        .any(|a| a.contains(&anonymous));
        let what = match api.anonymous_access {
            _ if self.is_closed_by_roles() => return None,
            AnonymousAccess::Write if !api.read_only => "change meshes, policies and trusted CAs",
            AnonymousAccess::Write if issues_tokens => "generate tokens",
            AnonymousAccess::Write | AnonymousAccess::Read
                if access.admin_resources.contains(&anonymous) =>
            {
                "read Secrets"
            }
            _ => return None,
        };
        let noun = if ports.len() == 1 { "port" } else { "ports" };
        let exposure = format!("on {noun} {} anybody can {what}", ports.join(" and "));
        (!ports.is_empty()).then_some(OpenPort {
            exposure,
            fix: "set apiServer.authn.anonymousAccess to \"none\"",
        })
    }

    /// The ports on which this control plane, or another one with default settings, grants
    /// something to callers on its own machine.
    pub fn locally_trusting_ports(&self) -> Vec<u32> {
        let own = [self.api.http, self.api.https, self.diagnostics]
            .into_iter()
            .flatten()
            .map(|address| address.port());
        own.chain(DEFAULT_LOCAL_PORTS).map(u32::from).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Flags};

    fn warning(env: &[(&str, &str)]) -> String {
        let open = [
            ("ACCESS_TYPE", "static"),
            ("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "write"),
            ("API_SERVER_HTTP_INTERFACE", "0.0.0.0"),
            ("MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
        ];
        let env = open
            .iter()
            .chain(env)
            .map(|(name, value)| (format!("KUMA_{name}"), (*value).to_owned()));
        let (config, others) = Config::load(None, env, &Flags::default()).unwrap();
        assert_eq!(
            others,
            Vec::<String>::new(),
            "all open ports are in one warning"
        );
        config.open_ports_warning().unwrap_or_default()
    }

    #[test]
    fn one_warning_names_every_open_port() {
        let global = warning(&[("MODE", "global")]);
        assert!(
            global.contains("on ports 5681 and 5682 anybody can change")
                && global.contains("on port 5685 zones need no token"),
            "{global}"
        );
        let read = ("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "read");
        let none = ("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "none");
        let plain_is_local = ("API_SERVER_HTTP_INTERFACE", "127.0.0.1");
        assert!(warning(&[plain_is_local]).contains("on port 5682 anybody can change"));
        assert!(
            warning(&[
                read,
                (
                    "ACCESS_STATIC_ADMIN_RESOURCES_GROUPS",
                    "mesh-system:unauthenticated"
                )
            ])
            .contains("read Secrets")
        );
        assert!(
            warning(&[none, ("DP_SERVER_AUTHN_DP_PROXY_TYPE", "none")])
                .contains("on port 5678 anybody gets the certificate")
        );
        for closed in [
            &[read][..],
            &[none],
            &[("ACCESS_TYPE", "rbac")],
            &[("API_SERVER_READ_ONLY", "true")],
            &[plain_is_local, ("API_SERVER_HTTPS_INTERFACE", "::1")],
        ] {
            assert_eq!(warning(closed), "", "{closed:?}");
        }
    }

    #[test]
    fn a_mistyped_value_does_not_leave_the_api_open() {
        let env = [(
            "IKADA_API_SERVER_AUTHN_ANONYMOUS_ACCESS".to_owned(),
            "false".to_owned(),
        )];
        assert!(
            Config::load(None, env, &Flags::default())
                .unwrap_err()
                .to_string()
                .contains("use \"write\", \"read\" or \"none\"")
        );
    }
}
