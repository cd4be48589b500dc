//! The xDS version of an identity secret, by which a proxy keeps its certificate when it reconnects
//! to any node.
//!
//! The version has the times of the certificate and an HMAC whose key all nodes of the zone read
//! from the store. The HMAC covers the proxy, the CA, the tags and the mTLS settings, so a version
//! that was issued for anything else, or that nobody issued, is not recognized.

use ikada_model::ProxyId;
use ikada_pki::{MacKey, sha256};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

const PREFIX: &str = "identity1-";

/// A hash of what a certificate was issued for. A proxy needs a new certificate when it changes.
pub(super) type Subject = [u8; 32];

pub(super) fn subject(
    mtls: &str,
    tags: &BTreeMap<String, BTreeSet<String>>,
    services: &BTreeSet<String>,
    ca: &str,
) -> Subject {
    let mut all = Vec::with_capacity(4096);
    let mut put = |part: &str| {
        all.extend_from_slice(&(part.len() as u64).to_be_bytes());
        all.extend_from_slice(part.as_bytes());
    };
    put(mtls);
    put(ca);
    put(&services.len().to_string());
    services.iter().for_each(|s| put(s));
    for (tag, values) in tags {
        put(tag);
        put(&values.len().to_string());
        values.iter().for_each(|v| put(v));
    }
    sha256(&all)
}

fn millis(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|d| u64::try_from(d.as_millis()).ok())
        .unwrap_or(0)
}

fn signed_parts<'a>(id: &'a ProxyId, subject: &'a Subject, times: &'a [u8; 16]) -> [&'a [u8]; 4] {
    [id.mesh.as_bytes(), id.name.as_bytes(), subject, times]
}

fn times(issued_at: u64, not_after: u64) -> [u8; 16] {
    (u128::from(issued_at) << 64 | u128::from(not_after)).to_be_bytes()
}

pub(super) fn sign(
    key: &MacKey,
    id: &ProxyId,
    subject: &Subject,
    issued_at: SystemTime,
    not_after: SystemTime,
) -> String {
    let issued_at = millis(issued_at);
    let not_after = millis(not_after);
    let code = key.code(&signed_parts(id, subject, &times(issued_at, not_after)));
    format!("{PREFIX}{issued_at:x}-{not_after:x}-{code}")
}

/// Returns when the certificate was issued and when it expires, if this key signed the version for
/// this proxy and subject.
pub(super) fn verify(
    key: &MacKey,
    id: &ProxyId,
    subject: &Subject,
    version: &str,
) -> Option<(SystemTime, SystemTime)> {
    let mut parts = version.strip_prefix(PREFIX)?.split('-');
    let issued_at = parts.next()?;
    let not_after = parts.next()?;
    let code = parts.next()?;
    let number = |text: &str| {
        u64::from_str_radix(text, 16)
            .ok()
            .filter(|n| format!("{n:x}") == text)
    };
    let issued_at = number(issued_at)?;
    let not_after = number(not_after)?;
    let is_genuine = parts.next().is_none()
        && key.verify(
            &signed_parts(id, subject, &times(issued_at, not_after)),
            code,
        );
    let instant = |ms: u64| UNIX_EPOCH.checked_add(Duration::from_millis(ms));
    is_genuine.then_some((instant(issued_at)?, instant(not_after)?))
}

/// Finds the version of the identity secret among the versions that a proxy reports.
pub(super) fn find(versions: &HashMap<String, String>) -> Option<&str> {
    versions
        .values()
        .map(String::as_str)
        .find(|version| version.starts_with(PREFIX))
}
