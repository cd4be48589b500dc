//! The cryptographic library: AWS-LC, or its FIPS module in a build with the feature `fips`.

use crate::{Error, Result};

/// Makes the library the provider of TLS for the whole process. Every program calls this before it
/// uses a key.
///
/// # Errors
/// This is a FIPS build, and the module is not in FIPS mode or TLS would offer an algorithm that is
/// not approved.
pub fn install_provider() -> Result<()> {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    if cfg!(feature = "fips") && !provider.fips() {
        return Err(Error::Crypto(
            "this is a FIPS build, and its cryptographic module is not in FIPS mode".to_owned(),
        ));
    }
    // This fails only if a provider is installed already, and no other one is compiled in.
    provider.install_default().ok();
    Ok(())
}

/// The line that `version` adds, with its line break, if the linked module says that it is in FIPS
/// mode. Otherwise it is empty.
pub fn fips_line() -> String {
    aws_lc_rs::try_fips_mode()
        .map(|()| {
            format!(
                "FIPS mode: on, with AWS-LC FIPS {}\n",
                aws_lc_rs::awslc_version()
            )
        })
        .unwrap_or_default()
}

/// Random bytes from the library's generator. Use them for everything that must not be guessed.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // AWS-LC itself aborts the process when it gets no entropy, so this never happens. No secret
    // may be all zeros.
    if aws_lc_rs::rand::fill(&mut bytes).is_err() {
        std::process::abort();
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fips_build_says_that_it_is_one() {
        install_provider().unwrap();
        assert_eq!(
            fips_line().starts_with("FIPS mode: on"),
            cfg!(feature = "fips")
        );
        assert_ne!(random::<16>(), random::<16>());
    }
}
