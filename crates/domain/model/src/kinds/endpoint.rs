//! Addresses in kinds with `spec`, whose messages differ from those of flat kinds.

use crate::{
    checks,
    violation::{Path, Violations},
};

/// An IP address or a DNS name.
pub(super) fn address(address: &str, at: &Path, out: &mut Violations) {
    if checks::ip(address).is_none() && !checks::is_dns_name(address) {
        out.add(at, "address has to be a valid IP or hostname");
    }
}
