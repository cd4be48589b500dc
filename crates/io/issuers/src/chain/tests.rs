//! The system test `test_chains.py` has many more chains, and Envoy as their judge.

use super::*;
use crate::testing::{Authority, HOUR, URI};
use rcgen::{BasicConstraints, CustomExtension, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose};

fn verdict(answer: &PemPair, root: &Authority) -> String {
    let uris = [URI.to_owned()];
    let verified = Leaf::verify(answer, &uris, Some(&root.chain), SystemTime::now());
    verified.err().map(|e| e.to_string()).unwrap_or_default()
}

/// Permits the URIs with this host.
fn only_uris_of(host: &str) -> CustomExtension {
    let der = |tag: u8, content: &[u8]| [&[tag, content.len() as u8], content].concat();
    let subtree = der(0x30, &der(0x86, host.as_bytes()));
    CustomExtension::from_oid_content(&[2, 5, 29, 30], der(0x30, &der(0xa0, &subtree)))
}

#[test]
fn a_leaf_needs_a_key_with_which_envoys_connect() {
    let root = Authority::root("root", |_| ());
    for (algorithm, name) in [
        (&rcgen::PKCS_ECDSA_P384_SHA384, "P-384"),
        (&rcgen::PKCS_ECDSA_P521_SHA512, "P-521"),
        (&rcgen::PKCS_ED25519, "Ed25519"),
    ] {
        let why = verdict(&root.leaf_with(algorithm, |_| ()), &root);
        assert!(why.contains(&format!("its key is {name}")), "{why}");
    }
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_RSA_SHA256] {
        assert_eq!(verdict(&root.leaf_with(algorithm, |_| ()), &root), "");
    }
}

#[test]
fn a_root_may_be_limited_to_the_mesh() {
    let limited = |host| Authority::root("root", |p| p.custom_extensions.push(only_uris_of(host)));
    let root = limited("m");
    assert_eq!(verdict(&root.below(|_| ()).leaf(|_| ()), &root), "");
    let constraints = NameConstraints::of(&root.chain);
    assert!(constraints.check(&["kuma://app/web".to_owned()]).is_err());
    let other = limited("other");
    let why = verdict(&other.below(|_| ()).leaf(|_| ()), &other);
    assert!(why.contains("do not allow the host \"m\""), "{why}");
}

#[test]
fn each_ca_below_the_root_must_be_fit_to_sign() {
    let root = Authority::root("root", |_| ());
    let last = root.below(|p| p.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    assert_eq!(verdict(&last.leaf(|_| ()), &root), "");
    let for_servers = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for (ca, reason) in [
        (last.below(|_| ()), "path length"),
        (root.below(|p| p.is_ca = IsCa::ExplicitNoCa), "CA:TRUE"),
        (
            root.below(|p| p.key_usages = vec![KeyUsagePurpose::CrlSign]),
            "keyCertSign",
        ),
        (
            root.below(|p| p.extended_key_usages = for_servers),
            "clientAuth",
        ),
        (root.below(|p| p.not_after -= 1000 * HOUR), "has expired"),
    ] {
        let why = verdict(&ca.leaf(|_| ()), &root);
        assert!(why.contains(reason), "{reason}: {why}");
    }
}

#[test]
fn a_root_of_the_same_name_is_another_root() {
    let trusted = Authority::root("root", |_| ());
    let answer = Authority::root("root", |_| ()).leaf(|_| ());
    assert_eq!(verdict(&answer, &trusted), Flaw::OtherRoot.to_string());
}

#[test]
fn the_clock_of_the_ca_may_be_five_minutes_ahead() {
    let root = Authority::root("root", |_| ());
    let beginning_in = |seconds| {
        let begins = SystemTime::now() + Duration::from_secs(seconds);
        verdict(&root.leaf(|p| p.not_before = begins.into()), &root)
    };
    assert_eq!(beginning_in(240), "");
    assert!(beginning_in(3000).contains("compare the clocks"));
}

#[test]
fn a_chain_loses_the_certificates_that_are_not_on_its_path() {
    let issuing = Authority::root("root", |_| ()).below(|_| ());
    let other = Authority::root("other", |_| ()).below(|_| ());
    let mixed = CaChain::parse(&format!("{}{}", issuing.chain, other.chain)).unwrap();
    assert_eq!(mixed.pem(), issuing.chain);
}
