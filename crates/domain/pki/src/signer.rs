//! Signs certificates with the exact subject of a CA as their issuer.
//!
//! rcgen keeps a name as a map from attribute to value, which loses repeated attributes
//! (`DC=org, DC=example`), multi-valued RDNs and some string types. So rcgen encodes the
//! certificate without an issuer and without a signature, and both are added here.

use crate::{Error, Result, ca::crypto, ca::empty_params};
use ikada_text::pem;
use rcgen::{
    CertificateParams, Issuer, KeyIdMethod, KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey,
};
use x509_parser::{
    asn1_rs::Any,
    prelude::{FromDer, ParsedExtension, X509Certificate},
};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// Position of the issuer in a TBSCertificate: after version, serial number and signature
/// algorithm.
const ISSUER_FIELD: usize = 3;
/// The subject follows the issuer and the validity. After it come the key and the extensions.
const SUBJECT_FIELD: usize = 5;

#[derive(Debug)]
pub(crate) struct Signer {
    key: KeyPair,
    /// The subject of the CA, DER.
    name: Vec<u8>,
    key_id: KeyIdMethod,
}

/// Tells rcgen the algorithm of a key, and signs nothing.
struct Unsigned<'a>(&'a KeyPair);

impl PublicKeyData for Unsigned<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for Unsigned<'_> {
    fn sign(&self, _: &[u8]) -> std::result::Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}

impl Signer {
    pub(crate) fn new(ca_der: &[u8], key: KeyPair) -> Result<Signer> {
        let (_, ca) =
            X509Certificate::from_der(ca_der).map_err(|e| Error::Certificate(e.to_string()))?;
        let key_id =
            ca.iter_extensions()
                .find_map(|extension| match extension.parsed_extension() {
                    ParsedExtension::SubjectKeyIdentifier(id) => {
                        Some(KeyIdMethod::PreSpecified(id.0.to_vec()))
                    }
                    _ => None,
                });
        Ok(Signer {
            key,
            name: ca.subject().as_raw().to_vec(),
            key_id: key_id.unwrap_or(KeyIdMethod::Sha256),
        })
    }

    /// Returns the certificate as PEM.
    pub(crate) fn sign(
        &self,
        params: &CertificateParams,
        public_key: &impl PublicKeyData,
    ) -> Result<String> {
        self.sign_fields(params, public_key, None)
    }

    /// Signs the CA's own certificate again, with the serial number and the dates of `params`.
    pub(crate) fn sign_again(&self, ca_der: &[u8], params: &CertificateParams) -> Result<String> {
        let parts = elements(ca_der)?;
        let fields = elements(parts.first().copied().ok_or_else(malformed)?)?;
        let kept = fields.get(SUBJECT_FIELD..).ok_or_else(malformed)?;
        self.sign_fields(params, &self.key, Some(kept))
    }

    /// `from_subject` replaces the subject and all fields after it.
    fn sign_fields(
        &self,
        params: &CertificateParams,
        public_key: &impl PublicKeyData,
        from_subject: Option<&[&[u8]]>,
    ) -> Result<String> {
        let mut nameless = empty_params();
        nameless.key_identifier_method = self.key_id.clone();
        let draft = params
            .signed_by(public_key, &Issuer::new(nameless, Unsigned(&self.key)))
            .map_err(crypto)?;
        let parts = elements(draft.der())?;
        let [to_be_signed, algorithm, _] = parts.as_slice() else {
            return Err(malformed());
        };
        let mut fields = elements(to_be_signed)?;
        *fields.get_mut(ISSUER_FIELD).ok_or_else(malformed)? = &self.name;
        if let Some(kept) = from_subject {
            fields.truncate(SUBJECT_FIELD);
            fields.extend_from_slice(kept);
        }

        let to_be_signed = encode(SEQUENCE, &fields);
        let signature = self.key.sign(&to_be_signed).map_err(crypto)?;
        // A bit string begins with the number of its unused bits.
        let signature = encode(BIT_STRING, &[&[0], &signature]);
        Ok(pem::encode(
            "CERTIFICATE",
            &encode(SEQUENCE, &[&to_be_signed, algorithm, &signature]),
        ))
    }
}

fn malformed() -> Error {
    Error::Crypto("the encoded certificate has an unexpected structure".to_owned())
}

/// The encoded elements of a DER sequence.
fn elements(sequence: &[u8]) -> Result<Vec<&[u8]>> {
    let mut rest = Any::from_der(sequence).map_err(|_| malformed())?.1.data;
    let mut all = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).map_err(|_| malformed())?;
        all.push(rest.split_at(rest.len() - after.len()).0);
        rest = after;
    }
    Ok(all)
}

/// A DER value with these parts as its content.
fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length: Vec<u8> = content
        .len()
        .to_be_bytes()
        .into_iter()
        .skip_while(|byte| *byte == 0)
        .collect();
    let header = match u8::try_from(content.len()) {
        Ok(short) if short < 0x80 => vec![tag, short],
        _ => [&[tag, 0x80 | length.len() as u8][..], &length].concat(),
    };
    [header, content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Ca, PemPair, certificates_der, key, validate_provided};
    use rcgen::{BasicConstraints, IsCa, KeyUsagePurpose};
    use std::time::{Duration, SystemTime};

    const SET: u8 = 0x31;
    const DC: &[u8] = &[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 0x01, 0x19];
    const OU: &[u8] = &[0x55, 0x04, 0x0b];
    const O: &[u8] = &[0x55, 0x04, 0x0a];

    /// Object identifier, string type and value.
    type Attribute<'a> = (&'a [u8], u8, &'a [u8]);

    fn name(rdns: &[&[Attribute<'_>]]) -> Vec<u8> {
        let attribute = |(oid, tag, value): &Attribute<'_>| {
            encode(SEQUENCE, &[&encode(0x06, &[oid]), &encode(*tag, &[value])])
        };
        let rdns: Vec<u8> = rdns
            .iter()
            .flat_map(|rdn| encode(SET, &[&rdn.iter().flat_map(attribute).collect::<Vec<_>>()]))
            .collect();
        encode(SEQUENCE, &[&rdns])
    }

    /// A CA with this subject. Its own signature is not valid, which no verifier checks in a trust
    /// anchor.
    fn ca_named(subject: &[u8]) -> PemPair {
        let mut params = empty_params();
        let key = key::p256().unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let draft = params.self_signed(&key).unwrap();
        let parts = elements(draft.der()).unwrap();
        let mut fields = elements(parts[0]).unwrap();
        fields[ISSUER_FIELD] = subject;
        fields[SUBJECT_FIELD] = subject;
        let der = encode(SEQUENCE, &[&encode(SEQUENCE, &fields), parts[1], parts[2]]);
        PemPair {
            cert_pem: pem::encode("CERTIFICATE", &der),
            key_pem: key.serialize_pem(),
        }
    }

    #[test]
    fn the_issuer_is_the_subject_of_the_ca_byte_for_byte() {
        let long = [b'x'; 300];
        for subject in [
            name(&[&[(DC, 0x16, b"org")], &[(DC, 0x16, b"example")]]),
            name(&[
                &[(OU, 0x13, b"a")],
                &[(O, 0x0c, b"b")],
                &[(OU, 0x0c, &long)],
            ]),
            name(&[&[(O, 0x0c, b"Example"), (OU, 0x0c, b"Platform")]]),
            name(&[&[(O, 0x14, b"M\xfcller")], &[(OU, 0x1e, b"\0I\0T")]]),
        ] {
            let pair = ca_named(&subject);
            assert_eq!(validate_provided(&pair.cert_pem, &pair.key_pem), []);
            let ca = Ca::from_pair(&pair).unwrap();
            let now = SystemTime::now();
            let workload = ca
                .identity_certificate("spiffe://m/web", Duration::from_secs(60), now)
                .unwrap()
                .chain_pem;
            for issued in [workload, ca.admin_client_certificate().unwrap().cert_pem] {
                let chain = certificates_der(&(issued + &pair.cert_pem)).unwrap();
                let [leaf, root] = [0, 1].map(|i| X509Certificate::from_der(&chain[i]).unwrap().1);
                assert_eq!(leaf.issuer().as_raw(), subject);
                leaf.verify_signature(Some(root.public_key())).unwrap();
            }
        }
    }
}
