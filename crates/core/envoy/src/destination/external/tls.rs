//! TLS from a proxy to a server outside of the mesh.

use super::{Caller, credentials::Credentials};
use crate::wire::{
    proto::{exact, inline, inline_text, local_file, prefix, transport_socket},
    resources::TLS,
};
use envoy_types::pb::envoy::{
    config::core::v3::{self as core, TransportSocket},
    extensions::transport_sockets::tls::v3::{
        CertificateValidationContext, CommonTlsContext, SubjectAltNameMatcher, TlsCertificate,
        TlsParameters, UpstreamTlsContext, common_tls_context::ValidationContextType,
        subject_alt_name_matcher::SanType, tls_parameters::TlsProtocol,
    },
};
use ikada_message::message;
use ikada_model::{
    Resource,
    kinds::{
        external_service,
        mesh_external_service::{
            SanMatchType, Tls, TlsVersion, TlsVersions, Verification, VerificationMode,
        },
    },
};
use ikada_policy::external::skips_verification;
use std::net::IpAddr;

/// For proxies that do not say where the CAs of their machine are.
const SYSTEM_CA: &str = "/etc/ssl/certs/ca-certificates.crt";

/// Why a server that needs the CAs of the proxy's machine is not called. Envoy would reject a whole
/// update that names a missing file.
#[derive(Debug, thiserror::Error)]
#[error(
    "The proxy's machine has no CA bundle to verify the server with. Install ca-certificates \
     there, or name the server's CA. The server is left out"
)]
pub(crate) struct NoSystemCas;

/// What an ExternalService says, in the words of a MeshExternalService.
pub(super) fn of_legacy(service: &Resource, tls: &external_service::Tls) -> Tls {
    let external_service::Tls {
        enabled,
        ca_cert,
        client_cert,
        client_key,
        allow_renegotiation,
        server_name,
        skip_hostname_verification,
    } = tls.clone();
    let mode = if ca_cert.is_none() && skips_verification(service) {
        VerificationMode::SkipAll
    } else if skip_hostname_verification {
        VerificationMode::SkipSan
    } else {
        VerificationMode::Secured
    };
    let verification = Verification {
        mode,
        server_name,
        subject_alt_names: None,
        ca_cert: ca_cert.map(Into::into),
        client_cert: client_cert.map(Into::into),
        client_key: client_key.map(Into::into),
    };
    Tls {
        enabled,
        version: None,
        allow_renegotiation,
        verification: Some(verification),
    }
}

/// Which proxy calls the server.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Style {
    /// An egress, or a proxy that calls a server in a way that only Ikada has.
    Egress,
    /// A sidecar or gateway. As in Kuma, it leaves the TLS versions to Envoy.
    Direct,
}

pub(crate) fn upstream(
    caller: &Caller,
    style: Style,
    host: &str,
    tls: &Tls,
    credentials: &Credentials,
) -> Result<TransportSocket, NoSystemCas> {
    let verification = tls.verification.clone().unwrap_or_default();
    let name = verification.server_name.as_deref().unwrap_or(host);
    let mut common = message!(CommonTlsContext {
        tls_params: (style == Style::Egress)
            .then(|| parameters(&tls.version.clone().unwrap_or_default())),
    });
    let source = |pem: &str| source(caller, style, pem);
    if let Some(client) = &credentials.client {
        let certificate_chain = source(&client.cert_pem);
        let private_key = source(&client.key_pem);
        common.tls_certificates.push(message!(TlsCertificate {
            certificate_chain,
            private_key,
        }));
    }
    // Envoy refuses to check names that no CA vouches for: anybody can write them.
    if matches!(
        verification.mode,
        VerificationMode::Secured | VerificationMode::SkipSan
    ) {
        let trusted_ca = match &credentials.ca {
            Some(ca) => source(ca),
            None if caller.lacks_system_ca => return Err(NoSystemCas),
            None => Some(system_ca(caller)),
        };
        let match_typed_subject_alt_names = if verification.mode == VerificationMode::Secured {
            names(&verification, name)
        } else {
            Vec::new()
        };
        let context = message!(CertificateValidationContext {
            trusted_ca,
            match_typed_subject_alt_names,
        });
        common.validation_context_type = Some(ValidationContextType::ValidationContext(context));
    }
    let sni = if name.parse::<IpAddr>().is_ok() {
        String::new()
    } else {
        name.to_owned()
    };
    let common_tls_context = Some(common).filter(|common| *common != CommonTlsContext::default());
    let context = message!(UpstreamTlsContext {
        common_tls_context,
        sni,
        allow_renegotiation: tls.allow_renegotiation,
    });
    Ok(transport_socket(TLS, &context))
}

/// The server's certificate has to have one of them.
fn names(verification: &Verification, server: &str) -> Vec<SubjectAltNameMatcher> {
    let listed = verification
        .subject_alt_names
        .iter()
        .flatten()
        .filter(|san| !san.value.is_empty());
    let mut wanted: Vec<_> = listed.map(|san| (san.kind, san.value.as_str())).collect();
    if wanted.is_empty() {
        wanted.push((SanMatchType::Exact, server));
    }
    let mut all = Vec::new();
    for (kind, value) in wanted {
        let matcher = Some(if kind == SanMatchType::Exact {
            exact(value)
        } else {
            prefix(value)
        });
        let types: &[SanType] = if value.contains("://") {
            &[SanType::Uri]
        } else {
            &[SanType::Dns, SanType::IpAddress]
        };
        all.extend(types.iter().map(|t| {
            message!(SubjectAltNameMatcher {
                san_type: *t as i32,
                matcher: matcher.clone(),
            })
        }));
    }
    all
}

fn parameters(versions: &TlsVersions) -> TlsParameters {
    let protocol = |version| match version {
        TlsVersion::Auto => TlsProtocol::TlsAuto,
        TlsVersion::V1_0 => TlsProtocol::TlSv10,
        TlsVersion::V1_1 => TlsProtocol::TlSv11,
        TlsVersion::V1_2 => TlsProtocol::TlSv12,
        TlsVersion::V1_3 => TlsProtocol::TlSv13,
    };
    // For a client, Envoy's default for both ends of the range is TLS 1.2.
    let max = if versions.max == TlsVersion::Auto {
        TlsVersion::V1_3
    } else {
        versions.max
    };
    let min = if versions.min == TlsVersion::Auto && max < TlsVersion::V1_2 {
        max
    } else {
        versions.min
    };
    message!(TlsParameters {
        tls_minimum_protocol_version: protocol(min) as i32,
        tls_maximum_protocol_version: protocol(max) as i32,
    })
}

fn system_ca(caller: &Caller) -> core::DataSource {
    let said = &caller.system_ca;
    local_file(if said.is_empty() { SYSTEM_CA } else { said })
}

fn source(caller: &Caller, style: Style, pem: &str) -> Option<core::DataSource> {
    const REDACTED: &str = "[redacted]";
    match style {
        _ if !caller.redacted => inline(pem),
        Style::Direct => inline(REDACTED),
        Style::Egress => Some(inline_text(REDACTED)),
    }
}
