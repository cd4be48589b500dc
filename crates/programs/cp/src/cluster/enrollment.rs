//! Makes enrollment tokens: a credential together with the addresses of this cluster and its CA.

use super::Agreement;
use crate::tls::Identity;
use async_trait::async_trait;
use ikada_api::{ApprovedEnrollment, Credential, Enroller};
use ikada_api_types::enrollment::{Enrollee, Enrollment, EnrollmentRequest};
use ikada_cluster::{ClusterError, ClusterNode};
use ikada_config::Config;
use ikada_enroll::{
    ClusterSettings, Invitation, NodeInvitation, ProxyInvitation, ProxyRole, SidecarPort,
    SidecarPorts, Workload, ZoneInvitation, fingerprint,
};
use ikada_model::{JsonExt, Kind, Mode};
use ikada_pki::token::{KeyScope, SigningKey, ZoneClaims, issue, unverified_claims};
use ikada_proxies::{EnrollmentError, Proxies};
use ikada_world::{Replicator, secrets};
use ikada_zone_state::{CLUSTER_ID, global_nodes, zone_online, zones};
use serde_json::json;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// Instances may each have their own port.
const MAX_SUGGESTED_PORTS: usize = 8;

/// The URL at which proxies reach this node, or zones if it is a global's. Its certificate has that
/// host.
pub(super) fn client_url(config: &Config) -> Option<String> {
    let advertised = config.raft.advertise.rsplit_once(':')?.0;
    if let Some(server) = &config.multizone.server {
        return Some(format!(
            "{}://{advertised}:{}",
            if server.tls_rules.is_some() {
                "grpcs"
            } else {
                "grpc"
            },
            server.address.port()
        ));
    }
    let host = match config.bootstrap.xds_host.as_str() {
        "" => advertised.to_owned(),
        ipv6 if ipv6.contains(':') => format!("[{ipv6}]"),
        other => other.to_owned(),
    };
    config
        .dp
        .as_ref()
        .map(|_| format!("https://{host}:{}", config.bootstrap.xds_port))
}

pub struct Enrollments {
    pub cluster: Arc<ClusterNode>,
    pub agreement: Arc<Agreement>,
    pub proxies: Arc<Proxies>,
    /// The certificate that proxies or zones see.
    pub identity: Option<Identity>,
}

fn unavailable(cause: impl ToString) -> ClusterError {
    ClusterError::Unavailable(cause.to_string())
}

fn id_of(token: &str) -> String {
    unverified_claims(token).unwrap_or_default()["jti"]
        .text()
        .to_owned()
}

fn role(request: &EnrollmentRequest, proxies: &Proxies) -> ProxyRole {
    let mesh = request.mesh.clone().unwrap_or_else(|| "default".to_owned());
    let labels = request
        .labels
        .clone()
        .into_iter()
        .filter(|(_, value)| value != "*")
        .collect();
    let workload = Workload {
        mesh,
        service: request.name.clone(),
        tags: request.tags.clone(),
        labels,
    };
    match request.enrollee {
        Enrollee::Gateway => ProxyRole::Gateway { workload },
        Enrollee::Ingress if request.closed => ProxyRole::ClosedIngress {
            port: request.port.unwrap_or(10001),
        },
        Enrollee::Ingress => ProxyRole::Ingress {
            port: request.port.unwrap_or(10001),
        },
        Enrollee::Egress => ProxyRole::Egress {
            port: request.port.unwrap_or(10002),
        },
        _ => ProxyRole::Sidecar {
            ports: sidecar_ports(request, &workload, proxies),
            workload,
        },
    }
}

fn sidecar_ports(
    request: &EnrollmentRequest,
    workload: &Workload,
    proxies: &Proxies,
) -> SidecarPorts {
    let port = |port: u16, protocol: &Option<String>| SidecarPort {
        port,
        protocol: protocol
            .clone()
            .unwrap_or_else(|| proxies.port_protocol(&workload.mesh, &workload.service, port)),
        is_implied: protocol.is_none(),
    };
    let first = request.port.map(|first| port(first, &request.protocol));
    let more = request.more_ports.iter();
    let more = more.map(|it| port(it.port, &it.protocol));

    SidecarPorts::new(first.into_iter().chain(more).collect())
}

/// A machine that joined without the service's ports would leave them open to everyone.
fn check_has_no_port(mesh: &str, service: &str, proxies: &Proxies) -> Result<(), ClusterError> {
    let ports = proxies.service_ports(mesh, service);
    if ports.is_empty() {
        return Ok(());
    }

    let flags = ports.iter().take(MAX_SUGGESTED_PORTS);
    let flags = Vec::from_iter(flags.map(|port| format!("--port {port}")));
    Err(ClusterError::refused(format!(
        "the service {service} has ports, which this token would leave unprotected: add {}. For a \
         workload that only calls, choose another name",
        flags.join(" ")
    )))
}

fn warning_about_no_port(service: &str) -> String {
    format!(
        "{service} has no port, so it can only call. The mesh neither offers nor protects a port \
         on which it listens. If it has one, enroll it with --port"
    )
}

impl Enrollments {
    /// The addresses for an invitation, and the CA.
    fn servers(&self, request: &EnrollmentRequest) -> Result<(Vec<String>, String), ClusterError> {
        let addresses = if request.addresses.is_empty() {
            // A token must not name a member that was removed a moment ago.
            self.agreement.refresh();
            self.agreement.client_urls()
        } else {
            request.addresses.clone()
        };
        let certificate = self
            .identity
            .as_ref()
            .and_then(Identity::current)
            .filter(|_| !addresses.is_empty());
        let certificate = certificate.ok_or_else(|| {
            unavailable("this node does not serve proxies or zones over TLS, or not yet")
        })?;
        Ok((
            addresses
                .iter()
                .map(|url| url.trim_end_matches('/').to_owned())
                .collect(),
            certificate.pinned_pem.clone(),
        ))
    }

    async fn node(
        &self,
        valid_for: Duration,
        uses: u32,
    ) -> Result<(Invitation, String), ClusterError> {
        let made = self
            .cluster
            .create_join_token(valid_for, true, uses)
            .await?;
        let config = self.agreement.current();
        let is_global = config.mode == Mode::Global;
        let mode = zones::mode(config.mode, &self.cluster.store().world());
        let settings = ClusterSettings {
            is_global,
            has_global: mode.is_federated(),
            zone: Some(config.zone.clone()).filter(|zone| !is_global && zone != "default"),
            tls_names: config.tls_names.clone(),
            profile: Some(config.raft.profile.clone()).filter(|profile| profile == "wan"),
            shared: config.unusual_values().map_err(unavailable)?,
            is_complete: true,
            files: config.shared_files(),
            certificates: config.shared_certificates().map_err(unavailable)?,
        };
        let cluster = self.cluster.store().cluster_id().to_string();
        Ok((
            Invitation::Node(NodeInvitation {
                cluster,
                peers: made.addresses,
                join_token: made.token,
                settings,
            }),
            made.info.id,
        ))
    }

    /// Names the zones that will not learn of a new node of this global.
    fn warning_about_zones(&self) -> Option<String> {
        if self.agreement.current().mode != Mode::Global {
            return None;
        }

        let world = self.cluster.store().world();
        let follows = |zone| {
            let report = global_nodes::report(&world, zone);
            zone_online(&world, zone) && report.is_some_and(|it| it.follows_nodes)
        };
        let zones = world.list(Kind::Zone).map(|zone| zone.name());
        let left_out: Vec<String> = zones
            .filter(|zone| !follows(zone))
            .map(|zone| format!("zone {zone}"))
            .collect();

        (!left_out.is_empty()).then(|| {
            format!(
                "these zones are offline, or will not learn the address of the new node: {}. If one dials a load \
                 balancer or a forwarded port, let that lead to the node too. Otherwise, after the \
                 node has joined, run `ikadactl enroll --zone NAME` here and `ikada-cp init TOKEN` \
                 in the zone, or add the node to its multizone.zone.globalAddress",
                left_out.join(", ")
            )
        })
    }

    async fn zone(
        &self,
        approved: &ApprovedEnrollment,
        claims: &ZoneClaims,
    ) -> Result<(Invitation, String), ClusterError> {
        if !self.agreement.current().multizone.zone_token_issuer {
            return Err(ClusterError::Invalid(
                "this global does not issue zone tokens (enableIssuer)".to_owned(),
            ));
        }
        let (addresses, ca_pem) = self.servers(&approved.request)?;
        let world = self
            .cluster
            .store()
            .linearizable()
            .await
            .map_err(unavailable)?;
        let stored: Vec<_> = world
            .list(Kind::GlobalSecret)
            .filter_map(|secret| Some((secret.name(), secrets::data(secret)?)))
            .collect();
        let key = SigningKey::latest(
            &KeyScope::Zone,
            stored.iter().map(|(name, data)| (*name, data.as_slice())),
        )
        .map_err(unavailable)?;
        let key = key.ok_or_else(|| unavailable("there is no signing key for zone tokens"))?;
        let renew_for = if approved.request.renew_for.is_some() {
            approved.renew_for
        } else {
            approved.valid_for
        };
        let token = issue(
            &ZoneClaims {
                renew_for: Some(renew_for.as_secs()),
                ..claims.clone()
            },
            &key,
            approved.valid_for,
            SystemTime::now(),
        )
        .map_err(unavailable)?;
        let global_id = world
            .find(Kind::Config, "", CLUSTER_ID)
            .and_then(|r| r.spec.value().get("config")?.as_str().map(str::to_owned));
        let id = id_of(&token);
        let global_id = global_id.ok_or_else(|| unavailable("the global has no id yet"))?;
        Ok((
            Invitation::Zone(ZoneInvitation {
                zone: claims.zone.clone(),
                global_id,
                addresses,
                ca_pem,
                token,
            }),
            id,
        ))
    }

    async fn proxy(
        &self,
        approved: &ApprovedEnrollment,
        claims: serde_json::Value,
    ) -> Result<(Invitation, String), ClusterError> {
        let (addresses, ca_pem) = self.servers(&approved.request)?;
        let token = self
            .proxies
            .enroll(claims, approved.valid_for, approved.renew_for)
            .await
            .map_err(|e| match e {
                EnrollmentError::Store(_) => unavailable(e),
                _ => ClusterError::Invalid(e.to_string()),
            })?;
        let id = id_of(&token);
        let follows_nodes = approved.request.addresses.is_empty();
        let role = role(&approved.request, &self.proxies);
        Ok((
            Invitation::Proxy(ProxyInvitation {
                addresses,
                follows_nodes,
                ca_hash: fingerprint(&ca_pem),
                token,
                role,
            }),
            id,
        ))
    }
}

#[async_trait]
impl Enroller for Enrollments {
    async fn add_key(&self) -> Result<Vec<String>, ClusterError> {
        self.proxies.add_enrollment_key().await.map_err(unavailable)
    }

    async fn delete_old_keys(&self) -> Result<Vec<String>, ClusterError> {
        self.proxies
            .delete_old_enrollment_keys()
            .await
            .map_err(unavailable)
    }

    async fn enroll(&self, approved: ApprovedEnrollment) -> Result<Enrollment, ClusterError> {
        let request = &approved.request;
        let (invitation, id) = match &approved.credential {
            Credential::Node => {
                self.node(approved.valid_for, request.uses.unwrap_or(1))
                    .await?
            }
            Credential::Zone(claims) if request.enrollee == Enrollee::Zone => {
                self.zone(&approved, claims).await?
            }
            Credential::Zone(claims) => self.proxy(&approved, json!(claims)).await?,
            Credential::Dataplane(claims) => {
                if claims.only_calls {
                    check_has_no_port(&claims.mesh, &request.name, &self.proxies)?;
                }
                self.proxy(&approved, json!(claims)).await?
            }
        };
        tracing::info!(
            id,
            kind = ?request.enrollee,
            name = request.name,
            "created an enrollment token"
        );
        let valid_for = request.valid_for.clone().unwrap_or_default();
        Ok(Enrollment {
            token: invitation.encode().map_err(unavailable)?,
            id,
            valid_for,
            warning: match approved.credential {
                Credential::Node => self.warning_about_zones(),
                _ if request.only_calls() => Some(warning_about_no_port(&request.name)),
                _ => None,
            },
        })
    }
}
