use super::*;
use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*, test_runner::RngSeed};
use sha2::{Digest, Sha256};

fn row(service: u8, value: Option<Vec<u8>>) -> Row {
    Row {
        service: format!("service-{service}"),
        id: String::new(),
        value: value.map(Bytes::from),
    }
}

fn full_page() -> Page {
    let mut page = Page::empty("page");
    let rows = (0..200).map(|service| row(service, Some(vec![service; 8])));
    page.change(rows.collect()).unwrap();
    page
}

#[test]
fn a_change_is_small_and_applies_only_to_its_version() {
    let mut page = full_page();
    let first = page.clone();
    page.change(vec![row(7, None)]).unwrap();
    let change = page.since(first.version()).unwrap();
    assert!(change.len() * 10 < page.whole().len());

    let mut replica = Replica::default();
    let early = replica.apply("page", page.version(), &change);
    assert!(matches!(early, Err(PageError::OtherVersion)));
    replica
        .apply("page", first.version(), first.whole())
        .unwrap();
    let changed = replica.apply("page", page.version(), &change).unwrap();
    assert_eq!(Vec::from_iter(changed), ["service-7"]);
    let repeated = replica.apply("page", page.version(), &change);
    assert!(matches!(repeated, Err(PageError::OtherVersion)));
}

/// A row like those of services, which differ in few of their bytes.
fn service_row(service: u8, instance: u8) -> Row {
    let common = (0..=255_u8).map(|byte| byte.wrapping_mul(167));
    let own = Sha256::digest([service, instance]);
    row(service, Some(common.chain(own).collect()))
}

fn page_of_services() -> Page {
    let mut page = Page::empty("page");
    page.change((0..200).map(|n| service_row(n, 0)).collect())
        .unwrap();
    page
}

#[test]
fn a_sidecar_far_behind_gets_the_changes_compressed_together() {
    let mut page = page_of_services();
    let first = page.version();

    let mut one_by_one = 0;
    for service in 0..60 {
        let before = page.version();
        page.change(vec![service_row(service, 1)]).unwrap();
        let change = page.since(before).unwrap();
        one_by_one += change.len();
        assert_eq!(Update::decode(change).unwrap().rows().unwrap().len(), 1);
    }

    assert!(page.since(first).unwrap().len() * 4 < one_by_one);
}

#[test]
fn a_log_forgets_its_oldest_versions_and_serves_the_others() {
    let mut page = page_of_services();
    let mut earlier = Vec::new();
    for step in 0..400_u16 {
        earlier.push(page.clone());
        let row = service_row((step % 200) as u8, 1 + (step / 200) as u8);
        page.change(vec![row]).unwrap();
    }
    let current = Update::decode(page.whole().clone()).unwrap();

    let kept = earlier.partition_point(|old| page.since(old.version()).is_none());
    assert!((200..350).contains(&kept), "{kept}");
    for old in earlier[kept..].iter().step_by(10) {
        let body = page.since(old.version()).unwrap();
        assert!(body.len() <= page.whole().len());

        let mut replica = Replica::default();
        replica.apply("page", old.version(), old.whole()).unwrap();
        replica.apply("page", page.version(), &body).unwrap();
        assert_eq!(replica.content("page").unwrap(), current.content().unwrap());
    }
}

#[test]
fn the_version_does_not_depend_on_the_history() {
    let mut page = full_page();
    page.change(vec![row(250, Some(vec![1]))]).unwrap();
    assert_ne!(page.version(), full_page().version());
    page.change(vec![row(250, None)]).unwrap();
    assert_eq!(page.version(), full_page().version());
}

#[test]
fn a_service_stays_on_its_page_in_every_release() {
    assert_eq!(Table::Addresses.page_of("web"), "addresses/0");
    assert_eq!(Table::Destinations.page_of("web"), "destinations/24");
    let table = Table::Policies(0xab);
    assert_eq!(table.page_of("web"), "policies/ab/0");
    assert_eq!(Table::of_page(&table.page_of(EVERY_SERVICE)), Some(table));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_replica_follows_a_page_whichever_versions_it_skips(
        steps in vec((0..40_u8, option::of(vec(any::<u8>(), 0..40)), any::<bool>()), 1..120),
    ) {
        let mut page = Page::empty("page");
        let mut replica = Replica::default();
        let mut expected = BTreeMap::new();
        let mut held = 0;
        for (service, value, is_sent) in steps {
            let row = row(service, value);
            let key = (row.service.clone(), row.id.clone());
            match row.value.clone() {
                Some(value) => expected.insert(key, value),
                None => expected.remove(&key),
            };
            page.change(vec![row]).unwrap();
            prop_assert!(page.size() <= 4 * page.whole().len() + 64 * expected.len());
            if is_sent && held != page.version() {
                let body = page.since(held).unwrap_or_else(|| page.whole().clone());
                held = page.version();
                replica.apply("page", held, &body).unwrap();
                prop_assert_eq!(&replica.content("page").unwrap(), &expected);
            }
        }
    }

    #[test]
    fn every_earlier_version_of_a_large_page_catches_up(
        steps in vec((0..30_u8, option::of(0..3_u8)), 1..80),
    ) {
        let mut page = page_of_services();
        let mut expected = Update::decode(page.whole().clone()).unwrap().content().unwrap();
        let mut earlier = Vec::new();
        for (service, instance) in steps {
            earlier.push(page.clone());
            let row = instance.map_or(row(service, None), |n| service_row(service, n));
            let key = (row.service.clone(), row.id.clone());
            match row.value.clone() {
                Some(value) => expected.insert(key, value),
                None => expected.remove(&key),
            };
            page.change(vec![row]).unwrap();
        }

        for old in earlier.iter().filter(|old| old.version() != page.version()) {
            let mut replica = Replica::default();
            replica.apply("page", old.version(), old.whole()).unwrap();
            let body = page.since(old.version()).unwrap();
            replica.apply("page", page.version(), &body).unwrap();

            prop_assert_eq!(&replica.content("page").unwrap(), &expected);
        }
    }

    #[test]
    fn a_damaged_update_is_rejected_or_readable(flips in vec(any::<(usize, u8)>(), 1..4)) {
        let page = full_page();
        let mut body = page.whole().to_vec();
        for (at, bits) in flips {
            body[at % page.whole().len()] ^= bits;
        }
        let mut replica = Replica::default();
        let is_applied = replica.apply("page", 1, &body).is_ok();
        prop_assert_eq!(replica.versions().count(), usize::from(is_applied));
        prop_assert!(replica.content("page").is_ok());
    }
}
