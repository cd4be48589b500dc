//! Certificate authorities, certificates, signing keys and JWT tokens.
//!
//! Everything here works on PEM texts and plain values. The wall clock is passed in as
//! [`std::time::SystemTime`]; randomness (keys, serial numbers, token ids) comes from the operating
//! system through aws-lc-rs. Nothing is read from disk, network or environment.
//!
//! Making an RSA key ([`builtin_ca`], [`envoy_admin_ca`], [`token::generate_signing_key`]) takes
//! 50 ms to several seconds of CPU: call these from `spawn_blocking`. Everything else is far below
//! a millisecond.

mod ca;
mod cert;
mod cluster;
mod error;
mod external;
pub mod jwt;
mod key;
mod library;
mod listener;
mod mac;
mod provided;
mod renewal;
mod replacement;
mod server;
mod signer;
pub mod tls;
pub mod token;
mod trial;

pub use ca::{
    ADMIN_CA_COMMON_NAME, CLOCK_SKEW, Ca, DEFAULT_CA_EXPIRY, DEFAULT_WORKLOAD_EXPIRY, PemPair,
    WorkloadCertificate, builtin_ca, envoy_admin_ca, identity_ca, self_signed_server,
    workload_uris,
};
pub use cert::{
    CertInfo, bundle_pem, certificate_pem, certificates_der, check_bundle, forbids_handshakes,
    key_matches, parse_certificate, parse_chain, private_key_der,
};
pub use cluster::{
    CLUSTER_CA_EXPIRY, CertificateRequest, certificate_fingerprint, certificate_request,
    cluster_ca, generate_key, sha256,
};
pub use error::Error;
pub use external::{path_length, signing_request, signing_request_with_dns};
pub use library::{fips_line, install_provider, random};
pub use listener::{BundleFlaw, ServerKey, server_bundle};
pub use mac::MacKey;
pub use provided::{CaViolation, validate_provided};
pub use renewal::{RENEWAL_CHECK_INTERVAL, Renewal};
pub use replacement::{UnfitReplacement, check_replacement};
pub use server::server_ca;
pub use trial::verify_trial_certificate;

/// Result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
