//! TLS contexts and secrets of members of a mesh.

use crate::{
    context::{GenerateError, ProxySecrets, type_urls},
    wire::{
        encode::{pack, unpack},
        naming::Naming,
        proto::{
            ads, boolv, exact, grpc, inline, local_file, prefix, string_struct, transport_socket,
        },
        resources::{ResourceSet, TLS, encoded},
    },
};
use envoy_types::pb::envoy::{
    config::cluster::v3::cluster::TransportSocketMatch,
    config::core::v3::{
        DataSource, TransportSocket, TypedExtensionConfig, data_source,
        transport_socket::ConfigType,
    },
    extensions::transport_sockets::tls::v3::{
        CertificateValidationContext, CommonTlsContext, DownstreamTlsContext, SdsSecretConfig,
        Secret, SpiffeCertValidatorConfig, SubjectAltNameMatcher, TlsCertificate, TlsParameters,
        UpstreamTlsContext,
        common_tls_context::{CombinedCertificateValidationContext, ValidationContextType},
        secret,
        spiffe_cert_validator_config::TrustDomain,
        subject_alt_name_matcher::SanType,
        tls_parameters::TlsProtocol,
    },
    r#type::matcher::v3::StringMatcher,
};
use ikada_message::message;
use ikada_model::{Kri, labels::ZONE};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
    net::IpAddr,
};

/// Sent by mesh clients, so that a PERMISSIVE server tells mesh traffic from the application's own
/// TLS.
pub(crate) const ALPN: &str = "kuma";

/// Secret with the CAs of all meshes, for cross-mesh listeners.
pub(crate) const ALL_MESHES: &str = "mesh_ca:secret:all";
/// Secret with the CAs of all trust domains.
const TRUST_BUNDLE: &str = "system_trust_bundle";
/// Under this name a SPIRE agent gives the CAs of its own and of federated trust domains.
const AGENT_BUNDLE: &str = "ALL";
/// Cluster of the SPIRE agent.
pub(crate) const SPIRE_AGENT: &str = "system_identity_sds-spire-agent";

/// Who vouches for a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Issuer {
    /// The CA of the mesh.
    Mesh,
    /// The CA of a MeshIdentity.
    Identity,
    /// A SPIRE agent beside the proxy: the control plane has no certificate of it.
    Agent,
}

/// How a proxy shows who it is, and how it finds out who others are. The same for all proxies with
/// the same identity, so that they share what is made with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) issuer: Issuer,
    /// Secret with its own certificate.
    certificate: String,
    /// Secret with the CAs that it accepts.
    authorities: String,
    /// Trust domains of the members of the mesh, in order.
    domains: Vec<String>,
    /// A trust domain of MeshIdentities is called like the mesh.
    pub(crate) shares_domain: bool,
}

/// It is in the key of every outbound and cluster, and the name of the certificate tells nearly all
/// apart.
impl Hash for Membership {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.certificate.hash(state);
    }
}

impl Membership {
    /// Of a proxy that has its certificate from the CA of its mesh. `trusted`: domains of
    /// MeshTrusts.
    pub(crate) fn of_mesh<'d>(
        naming: Naming,
        mesh: &str,
        trusted: impl Iterator<Item = &'d String>,
    ) -> Self {
        let mut domains: Vec<String> = trusted.cloned().collect();
        let authorities = if domains.is_empty() {
            naming.ca_secret(mesh)
        } else {
            TRUST_BUNDLE.to_owned()
        };
        if domains.iter().all(|d| d != mesh) {
            domains.push(mesh.to_owned());
            domains.sort_unstable();
        }
        Membership {
            issuer: Issuer::Mesh,
            certificate: naming.identity_secret(mesh),
            authorities,
            domains,
            shares_domain: false,
        }
    }
    /// Of a proxy with a MeshIdentity that the control plane issues. `domains`: all that are
    /// trusted, in order.
    pub(crate) fn of_identity(identity: &Kri, domains: Vec<String>) -> Self {
        Membership {
            issuer: Issuer::Identity,
            certificate: identity.to_string(),
            authorities: TRUST_BUNDLE.to_owned(),
            domains,
            shares_domain: false,
        }
    }
    /// Of a proxy that asks a SPIRE agent for this SPIFFE id.
    pub(crate) fn of_agent(spiffe_id: String, domain: String) -> Self {
        Membership {
            issuer: Issuer::Agent,
            certificate: spiffe_id,
            authorities: AGENT_BUNDLE.to_owned(),
            domains: vec![domain],
            shares_domain: false,
        }
    }
    /// All its fields. Its own hash leaves most of them out.
    pub(crate) fn identity(&self) -> impl Hash {
        (
            &self.certificate,
            &self.authorities,
            &self.domains,
            self.shares_domain,
        )
    }
    /// Stands for all proxies that give these answers. It names no certificate.
    pub(crate) fn of_kind(has_identity: bool, has_bundle: bool) -> Self {
        Membership {
            issuer: if has_identity {
                Issuer::Identity
            } else {
                Issuer::Mesh
            },
            certificate: String::new(),
            authorities: if has_bundle { TRUST_BUNDLE } else { "" }.to_owned(),
            domains: Vec::new(),
            shares_domain: false,
        }
    }

    /// The names of its secrets, unless a SPIRE agent has those.
    pub(crate) fn secrets_over_xds(&self) -> Vec<String> {
        match self.issuer {
            Issuer::Agent => Vec::new(),
            Issuer::Mesh | Issuer::Identity => {
                vec![self.certificate.clone(), self.authorities.clone()]
            }
        }
    }

    /// It has a MeshIdentity.
    pub(crate) fn has_identity(&self) -> bool {
        self.issuer != Issuer::Mesh
    }
    /// Members may come from several trust domains.
    pub(crate) fn has_bundle(&self) -> bool {
        self.authorities.starts_with(TRUST_BUNDLE)
    }

    /// For a proxy that is a member of several meshes, each of which has its own bundle.
    pub(crate) fn among_meshes(mut self, mesh: &str) -> Self {
        if self.has_bundle() {
            self.authorities = format!("{TRUST_BUNDLE}_{mesh}");
        }
        self
    }
    /// The same certificate, with the CAs of this secret in place of those of its own mesh.
    pub(crate) fn trusting(&self, authorities: String) -> Self {
        Membership {
            authorities,
            ..self.clone()
        }
    }
    fn members(&self) -> impl Iterator<Item = SubjectAltNameMatcher> {
        self.domains
            .iter()
            .map(|domain| uri(prefix(&format!("spiffe://{domain}/"))))
    }
    fn sds(&self, name: &str) -> SdsSecretConfig {
        message!(SdsSecretConfig {
            name: name.to_owned(),
            sds_config: Some(if self.issuer == Issuer::Agent {
                grpc(SPIRE_AGENT)
            } else {
                ads()
            }),
        })
    }
    fn context(&self, sans: Vec<SubjectAltNameMatcher>) -> CommonTlsContext {
        message!(CommonTlsContext {
            tls_certificate_sds_secret_configs: vec![self.sds(&self.certificate)],
            validation_context_type: Some(ValidationContextType::CombinedValidationContext(
                message!(CombinedCertificateValidationContext {
                    default_validation_context: Some(message!(CertificateValidationContext {
                        match_typed_subject_alt_names: sans,
                    })),
                    validation_context_sds_secret_config: Some(self.sds(&self.authorities)),
                }),
            )),
        })
    }
}

fn uri(matcher: StringMatcher) -> SubjectAltNameMatcher {
    message!(SubjectAltNameMatcher {
        san_type: SanType::Uri as i32,
        matcher: Some(matcher),
    })
}

/// What an inbound presents and demands.
pub(crate) fn downstream(membership: &Membership) -> TransportSocket {
    // Where there is a bundle of trust domains, it says itself who is a member.
    let sans = match membership.issuer {
        Issuer::Mesh if membership.has_bundle() => Vec::new(),
        Issuer::Mesh | Issuer::Identity => membership.members().collect(),
        Issuer::Agent => Vec::new(),
    };
    server(membership, sans)
}

/// The same where the bundle of trust domains alone says who is a member.
pub(crate) fn downstream_by_bundle(membership: &Membership) -> TransportSocket {
    server(membership, Vec::new())
}

/// What a cross-mesh listener presents. It demands a certificate of any mesh.
pub(crate) fn downstream_of_all_meshes(membership: &Membership) -> TransportSocket {
    server(&membership.trusting(ALL_MESHES.to_owned()), Vec::new())
}

fn server(membership: &Membership, sans: Vec<SubjectAltNameMatcher>) -> TransportSocket {
    let context = message!(DownstreamTlsContext {
        common_tls_context: Some(membership.context(sans)),
        require_client_certificate: boolv(true),
    });
    transport_socket(TLS, &context)
}

/// Whom a client takes for a destination.
pub(crate) enum Servers {
    /// Any member of the mesh.
    Members,
    /// Those with one of these SPIFFE ids; without any nobody.
    Named(Vec<String>),
}

/// What a cluster presents and demands: one of these servers, and this SNI.
pub(crate) fn upstream(membership: &Membership, servers: &Servers, sni: &str) -> TransportSocket {
    let sans = match servers {
        Servers::Members => membership.members().collect(),
        // Envoy takes everybody when there is nothing to compare with. Nobody has an empty path.
        Servers::Named(ids) if ids.is_empty() => membership
            .domains
            .iter()
            .map(|domain| uri(exact(&format!("spiffe://{domain}/"))))
            .collect(),
        Servers::Named(ids) => ids.iter().map(|id| uri(exact(id))).collect(),
    };
    let mut common_context = membership.context(sans);
    common_context.alpn_protocols = vec![ALPN.to_owned()];
    let context = message!(UpstreamTlsContext {
        common_tls_context: Some(common_context),
        sni: sni.to_owned(),
    });
    transport_socket(TLS, &context)
}

/// Replaces the servers of an [`upstream`]. Returns `None` if it is none, or if there are no `ids`,
/// with which Envoy would accept everybody.
pub(crate) fn accept_only(socket: &mut TransportSocket, ids: &BTreeSet<&String>) -> Option<()> {
    ids.first()?;
    let ConfigType::TypedConfig(any) = socket.config_type.as_mut()? else {
        return None;
    };
    let mut client = unpack::<UpstreamTlsContext>(any)?;

    let common = client.common_tls_context.as_mut()?;
    let Some(ValidationContextType::CombinedValidationContext(combined)) =
        &mut common.validation_context_type
    else {
        return None;
    };
    let validation = combined.default_validation_context.as_mut()?;
    validation.match_typed_subject_alt_names = ids.iter().map(|id| uri(exact(id))).collect();

    *any = pack(&client);
    Some(())
}

/// Has a cluster speak so to its endpoints in one zone.
pub(crate) fn for_zone(zone: String, socket: TransportSocket) -> TransportSocketMatch {
    let tags = BTreeMap::from([(ZONE.to_owned(), zone.clone())]);
    message!(TransportSocketMatch {
        name: zone,
        r#match: Some(string_struct(&tags)),
        transport_socket: Some(socket),
    })
}

/// TLS versions and ciphers; what is not said is Envoy's to choose.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// Values of `TlsProtocol`, lowest and highest.
    pub(crate) versions: Option<(i32, i32)>,
    /// Names of cipher suites, for TLS 1.2 and older.
    pub(crate) ciphers: Vec<String>,
}

impl Limits {
    /// Has a TLS context, of a server or of a client, keep to them.
    pub(crate) fn apply(&self, socket: &mut TransportSocket) {
        if *self == Limits::default() {
            return;
        }
        let (lowest, highest) = self.versions.unwrap_or_default();
        let limit = |context: Option<&mut CommonTlsContext>| {
            if let Some(context) = context {
                context.tls_params = Some(message!(TlsParameters {
                    tls_minimum_protocol_version: lowest,
                    tls_maximum_protocol_version: highest,
                    cipher_suites: self.ciphers.clone(),
                }));
            }
        };
        let Some(ConfigType::TypedConfig(any)) = &mut socket.config_type else {
            return;
        };
        if let Some(mut server) = unpack::<DownstreamTlsContext>(any) {
            limit(server.common_tls_context.as_mut());
            *any = pack(&server);
        } else if let Some(mut client) = unpack::<UpstreamTlsContext>(any) {
            limit(client.common_tls_context.as_mut());
            *any = pack(&client);
        }
    }
}

/// Server side with a certificate from files beside the proxy; anybody may connect.
pub(crate) fn from_files(certificate: &str, key: &str) -> TransportSocket {
    let own = message!(TlsCertificate {
        certificate_chain: Some(local_file(certificate)),
        private_key: Some(local_file(key)),
    });
    let common = message!(CommonTlsContext {
        tls_certificates: vec![own],
    });
    transport_socket(
        TLS,
        &message!(DownstreamTlsContext {
            common_tls_context: Some(common),
        }),
    )
}

/// To a server outside of the mesh, whose certificate one of the machine's CAs vouches for. `ca`:
/// the file with them; empty = the usual one.
pub(crate) fn external(host: &str, ca: &str) -> TransportSocket {
    const CA: &str = "/etc/ssl/certs/ca-certificates.crt";
    let file = data_source::Specifier::Filename(if ca.is_empty() { CA } else { ca }.to_owned());
    let san_type = if host.parse::<IpAddr>().is_ok() {
        SanType::IpAddress
    } else {
        SanType::Dns
    };
    let name = message!(SubjectAltNameMatcher {
        san_type: san_type as i32,
        matcher: Some(exact(host)),
    });
    let validation = message!(CertificateValidationContext {
        trusted_ca: Some(message!(DataSource {
            specifier: Some(file),
        })),
        match_typed_subject_alt_names: vec![name],
    });
    // By default, Envoy's clients offer nothing above TLS 1.2.
    let tls_params = Some(message!(TlsParameters {
        tls_maximum_protocol_version: TlsProtocol::TlSv13 as i32,
    }));
    let validation_context_type = Some(ValidationContextType::ValidationContext(validation));
    let common = message!(CommonTlsContext {
        tls_params,
        validation_context_type,
    });
    let sni = if san_type == SanType::Dns {
        host.to_owned()
    } else {
        String::new()
    };
    transport_socket(
        TLS,
        &message!(UpstreamTlsContext {
            common_tls_context: Some(common),
            sni,
            allow_renegotiation: true,
        }),
    )
}

/// Server side of the admin listener: only the control plane gets in.
pub(crate) fn admin(certificate: &str, key: &str, ca: &str) -> TransportSocket {
    let cp = message!(SubjectAltNameMatcher {
        san_type: SanType::Dns as i32,
        matcher: Some(exact("kuma-cp")),
    });
    let context = message!(DownstreamTlsContext {
        common_tls_context: Some(message!(CommonTlsContext {
            tls_certificates: vec![certificate_of(certificate, key)],
            validation_context_type: Some(ValidationContextType::ValidationContext(message!(
                CertificateValidationContext {
                    trusted_ca: inline(ca),
                    match_typed_subject_alt_names: vec![cp],
                }
            ),)),
        })),
        require_client_certificate: boolv(true),
    });
    transport_socket(TLS, &context)
}

fn certificate_of(chain: &str, key: &str) -> TlsCertificate {
    message!(TlsCertificate {
        certificate_chain: inline(chain),
        private_key: inline(key),
    })
}

/// Adds the secrets that the contexts refer to, when something has such a context. `trusted`: CAs
/// by trust domain, that of the mesh included.
pub(crate) fn add_secrets(
    set: &mut ResourceSet,
    membership: &Membership,
    secrets: &ProxySecrets,
    trusted: impl FnOnce() -> BTreeMap<String, String>,
) -> Result<(), GenerateError> {
    if !set.uses_mesh_secrets || membership.issuer == Issuer::Agent {
        return Ok(());
    }
    let missing = |name: &String| GenerateError::NoSecret(name.clone());
    let (chain, key) = secrets
        .identity
        .as_ref()
        .ok_or_else(|| missing(&membership.certificate))?;
    let context = if membership.has_bundle() {
        let domain = |(name, pem): (String, String)| {
            message!(TrustDomain {
                name,
                trust_bundle: inline(&pem),
            })
        };
        let trust_domains: Vec<TrustDomain> = trusted().into_iter().map(domain).collect();
        if trust_domains.is_empty() {
            return Err(missing(&membership.authorities));
        }
        let config = pack(&message!(SpiffeCertValidatorConfig { trust_domains }));
        let validator = message!(TypedExtensionConfig {
            name: "envoy.tls.cert_validator.spiffe".to_owned(),
            typed_config: Some(config),
        });
        message!(CertificateValidationContext {
            custom_validator_config: Some(validator),
        })
    } else {
        let root = secrets
            .mesh_ca
            .as_ref()
            .ok_or_else(|| missing(&membership.authorities))?;
        message!(CertificateValidationContext {
            trusted_ca: inline(root),
        })
    };
    for (name, secret) in [
        (
            &membership.certificate,
            secret::Type::TlsCertificate(certificate_of(chain, key)),
        ),
        (
            &membership.authorities,
            secret::Type::ValidationContext(context),
        ),
    ] {
        set.secrets.insert(
            name.clone(),
            encoded(
                type_urls::SECRET,
                name,
                &message!(Secret {
                    name: name.clone(),
                    r#type: Some(secret),
                }),
            ),
        );
    }
    Ok(())
}

/// Adds a secret with CAs.
pub(crate) fn add_authority(set: &mut ResourceSet, name: &str, pem: &str) {
    let context = secret::Type::ValidationContext(message!(CertificateValidationContext {
        trusted_ca: inline(pem),
    }));
    set.add_ready(encoded(
        type_urls::SECRET,
        name,
        &message!(Secret {
            name: name.to_owned(),
            r#type: Some(context),
        }),
    ));
}
