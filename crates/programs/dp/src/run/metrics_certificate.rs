//! The certificate of `--metrics-cert-path`, which each new Envoy reads from its file.

use anyhow::Context;
use std::{fs, time::SystemTime};

/// The file, and what it had when the running Envoy was started.
pub struct MetricsCertificate {
    path: String,
    pem: String,
}

impl MetricsCertificate {
    pub fn read(path: &str) -> MetricsCertificate {
        MetricsCertificate {
            path: path.to_owned(),
            pem: fs::read_to_string(path).unwrap_or_default(),
        }
    }

    /// Fails if scrapers would reject what the file has now. Only Envoy sees which names they dial,
    /// so all count as in use.
    pub fn check_file(&self) -> anyhow::Result<()> {
        let new = MetricsCertificate::read(&self.path);
        let chain = ikada_pki::parse_chain(&self.pem).unwrap_or_default();
        let names = chain.first().map(ikada_pki::CertInfo::sans);

        let names = names.unwrap_or_default();
        ikada_pki::check_replacement(&self.pem, &new.pem, &names, SystemTime::now())
            .with_context(|| format!("scrapers would reject {}", self.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_reload_needs_a_certificate_that_is_valid_and_has_the_same_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |name: &str, at| {
            let pair = ikada_pki::self_signed_server(&[name.to_owned()], &[], at).unwrap();
            fs::write(file.path(), pair.cert_pem).unwrap();
        };
        let now = SystemTime::now();
        write("web-1", now);
        let certificate = MetricsCertificate::read(file.path().to_str().unwrap());

        for (name, at, is_accepted) in [
            ("web-1", now, true),
            ("web-2", now, false),
            ("web-1", now + Duration::from_secs(86_400), false),
        ] {
            write(name, at);
            assert_eq!(certificate.check_file().is_ok(), is_accepted, "{name}");
        }
    }
}
