//! TLS of our own servers.
//!
//! A server shows the certificate that the operator gave, or one that this node issued itself from
//! the CA of the servers. That CA is in the replicated state (`authority.rs`), so every node has
//! it, also one that joined later or was restored; proxies trust it by its file (`directory.rs`).
//! `issuer.rs` decides what is shown and renews it.

mod authority;
mod directory;
mod files;
mod identity;
mod issuer;

pub use authority::adopt;
pub use files::CertificateFiles;
pub use identity::{Certificate, Identity, LOCAL_ADDRESS};
pub use issuer::Issuer;

#[cfg(test)]
mod tests {
    /// The provider that `main` installs.
    pub fn init() {
        rustls::crypto::aws_lc_rs::default_provider()
            .install_default()
            .ok();
    }
}
