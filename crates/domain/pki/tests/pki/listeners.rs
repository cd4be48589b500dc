//! Which certificates a gateway's listener can present.

use ikada_pki::{BundleFlaw, server_bundle};
use rcgen::{CertificateParams, CustomExtension, KeyPair};

const TLS_FEATURE: [u64; 9] = [1, 3, 6, 1, 5, 5, 7, 1, 24];
const STATUS_REQUEST: u8 = 5;

/// A certificate and its key. An extension with this OID lists the `features`.
fn certificate(oid: &[u64], features: &[u8]) -> (String, String) {
    let mut sequence = vec![0x30, 3 * features.len() as u8];
    sequence.extend(features.iter().flat_map(|feature| [2, 1, *feature]));
    let mut params = CertificateParams::new(["shop.test".to_owned()]).unwrap();
    params.custom_extensions = vec![CustomExtension::from_oid_content(oid, sequence)];
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

#[test]
fn only_the_feature_status_request_is_must_staple() {
    for (oid, features, is_must_staple) in [
        (&TLS_FEATURE[..], &[STATUS_REQUEST][..], true),
        (&TLS_FEATURE, &[17, STATUS_REQUEST], true),
        (&TLS_FEATURE, &[17], false),
        (&[1, 2, 3], &[STATUS_REQUEST], false),
    ] {
        let (certificate, key) = certificate(oid, features);

        let flaw = server_bundle(&(certificate + &key)).err();

        let expected = is_must_staple.then_some(BundleFlaw::MustStaple);
        assert_eq!(flaw, expected, "{oid:?} {features:?}");
    }
}

#[test]
fn must_staple_in_the_rest_of_a_chain_is_no_flaw() {
    let (own, key) = certificate(&TLS_FEATURE, &[17]);
    let (issuer, _) = certificate(&TLS_FEATURE, &[STATUS_REQUEST]);

    assert!(server_bundle(&[own, issuer, key].concat()).is_ok());
}
