//! Certificates in PEM texts: what of them everybody may read, and Envoy can.

use ikada_text::pem::{blocks, encode};
use x509_parser::prelude::{FromDer, X509Certificate};

const CERTIFICATE: &str = "CERTIFICATE";
/// First byte of every certificate.
const SEQUENCE: u8 = 0x30;

fn unreadable(der: &[u8]) -> Option<String> {
    match X509Certificate::from_der(der) {
        Ok(([], _)) => None,
        Ok(_) => Some("something follows it".to_owned()),
        Err(e) => Some(e.to_string()),
    }
}

/// Why a text is not one or more certificates and nothing else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// It is not PEM.
    Format,
    /// It has something that is no certificate; a text for people, without anything of the
    /// contents.
    Contents(String),
    /// It has a certificate that cannot be read, and which nobody gets. Kuma takes those.
    Unreadable(String),
}

/// Looks for the first flaw, of the worst kind there is.
///
/// # Errors
/// There is one.
pub fn check_certificates(text: &str) -> Result<(), Flaw> {
    let mut count = 0;
    let mut unread = None;
    for block in blocks(text) {
        count += 1;
        let block = block.ok_or(Flaw::Format)?;
        let label = block.tag();
        let data = block.contents();
        if label != CERTIFICATE {
            return Err(Flaw::Contents(format!(
                "block {count} ({label}) is no certificate, and everybody can read this"
            )));
        }
        if data.first() != Some(&SEQUENCE) {
            return Err(Flaw::Contents(format!(
                "block {count} does not begin like a certificate"
            )));
        }
        let flaw = |why| {
            Flaw::Unreadable(format!(
                "certificate {count} cannot be read ({why}), and no proxy gets it"
            ))
        };
        unread = unread.or_else(|| unreadable(data).map(flaw));
    }
    match unread {
        _ if count == 0 => Err(Flaw::Format),
        Some(flaw) => Err(flaw),
        None => Ok(()),
    }
}

/// The certificates of a text that can be read, each in the same form; nothing else of it, keys
/// least of all.
pub fn certificates(text: &str) -> String {
    blocks(text)
        .flatten()
        .filter(|block| block.tag() == CERTIFICATE && unreadable(block.contents()).is_none())
        .map(|block| encode(CERTIFICATE, block.contents()))
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Signed itself, until 2126.
    pub(crate) const CA: &str = "-----BEGIN CERTIFICATE-----
MIIBdDCCARugAwIBAgIUAj+OGz1quCDzgKV52uvy+x/PGKQwCgYIKoZIzj0EAwIw
DzENMAsGA1UEAwwEY2EgMTAgFw0yNjEyMjQyMjQ3MTFaGA8yMTI2MTEzMDIyNDcx
MVowDzENMAsGA1UEAwwEY2EgMTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABEr6
DRyexy5+AcSuPDX9Ki+MIrd6FAO5oUYtaxEAMrYSKYJlsJy2NA7yr/cBQ1NuqHql
iNYfpr3PJzD4IILkt4CjUzBRMB0GA1UdDgQWBBTs8dhtuqi9eG6wDRUDCHYc9odB
vDAfBgNVHSMEGDAWgBTs8dhtuqi9eG6wDRUDCHYc9odBvDAPBgNVHRMBAf8EBTAD
AQH/MAoGCCqGSM49BAMCA0cAMEQCIHqj0oaxyTHEoc/hA8pJR4aC/wpqkwJeVVIw
+2qmYIivAiAuftSgAemUuQrzMdHhnZqabQNCdqTOpvoSRNv25QPM+g==
-----END CERTIFICATE-----
";

    pub(crate) fn block(label: &str) -> String {
        format!("-----BEGIN {label}-----\nTUlJ\nQjk=\n-----END {label}-----\n")
    }

    #[test]
    fn nothing_but_certificates_that_can_be_read() {
        for text in [
            CA.to_owned(),
            format!("# mine\n{CA}"),
            CA.replace('\n', "\r\n"),
            CA.replace('\n', ""),
            CA.replace('\n', "\n\n"),
        ] {
            assert_eq!(check_certificates(&text), Ok(()), "{text}");
            assert_eq!(certificates(&text), CA);
        }
        for (other, why) in [
            (block("PRIVATE KEY"), "block 2 (PRIVATE KEY)"),
            (block("PUBLIC KEY"), "block 2 (PUBLIC KEY)"),
            (block("CERTIFICATE"), "block 2 does not begin"),
        ] {
            let text = format!("{CA}{other}{CA}");
            assert!(
                matches!(check_certificates(&text), Err(Flaw::Contents(e)) if e.starts_with(why)),
                "{why}"
            );
            assert_eq!(certificates(&text), format!("{CA}{CA}"));
        }
        let cut = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            CA.lines().nth(1).unwrap_or_default()
        );
        assert!(matches!(
            check_certificates(&format!("{CA}{cut}")),
            Err(Flaw::Unreadable(e)) if e.starts_with("certificate 2")
        ));
        assert!(matches!(
            check_certificates(&format!("{cut}{}", block("PRIVATE KEY"))),
            Err(Flaw::Contents(_))
        ));
        assert_eq!(certificates(&format!("{cut}{CA}")), CA);
        let cut_key = "-----BEGIN PRIVATE KEY-----\nTUlJ\n";
        assert_eq!(
            check_certificates(&format!("{CA}{cut_key}")),
            Err(Flaw::Format)
        );
        assert_eq!(certificates(&format!("{cut_key}{CA}")), CA);
        for text in [
            "",
            "x",
            "-----BEGIN CERTIFICATE-----\nTUlJ",
            "-----BEGIN CERTIFICATE-----\n%\n-----END CERTIFICATE-----",
        ] {
            assert_eq!(check_certificates(text), Err(Flaw::Format));
            assert_eq!(certificates(text), "");
        }
    }
}
