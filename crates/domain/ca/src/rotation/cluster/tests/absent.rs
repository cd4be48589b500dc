//! Those who hold a credential without being registered.

use super::*;
use crate::rotation::absent::{cleanup, on_deletion, on_enrollment};
use ikada_model::ProxyId;

const HOUR: i64 = 3_600_000_000_000;

fn enrolled() -> KeyReceipt {
    KeyReceipt {
        signed_by: Some(OLD_KEY.to_owned()),
        token_id: Some("id-1".to_owned()),
        token_expiry: Some(Timestamp(NOW.0 + 720 * HOUR)),
        renews: true,
        follows_ca: true,
        ..KeyReceipt::default()
    }
}

fn of_group() -> KeyReceipt {
    KeyReceipt {
        is_of_group: true,
        ..enrolled()
    }
}

impl Cluster {
    /// A proxy connects, and the control plane then deletes it.
    fn deregister(&mut self, name: &str, receipt: KeyReceipt) {
        self.report(name, receipt);
        let id = ProxyId::dataplane("m", name);
        let deletions = [id.key(), id.insight()].map(|key| Op::Delete {
            key,
            expect: Expect::Exists,
        });
        let record = on_deletion(&self.world, self.mode, &id);
        self.apply(deletions.into_iter().chain(record).collect());
    }

    fn clean_up(&mut self) {
        self.apply(cleanup(&self.world, self.now));
    }

    fn count_records(&self) -> usize {
        let records = self.world.list(Kind::Config);
        records.filter(|it| it.name().contains("absent")).count()
    }
}

#[tokio::test]
async fn a_rotation_waits_for_a_machine_that_reboots() {
    let mut cluster = Cluster::new(STANDALONE);
    let old = cluster.ca(NodeCaRole::Servers).cert;
    cluster.deregister("web", enrolled());
    cluster.now = Timestamp(NOW.0 + 100 * HOUR);

    let error = cluster.rotate(None).await.unwrap_err();
    assert!(error.ends_with("1 offline (web)"), "{error}");
    assert_eq!(cluster.ca(NodeCaRole::Servers).cert, old);

    cluster.acknowledge(OLD_KEY);
    cluster.rotate(None).await.unwrap_err();
    cluster.acknowledge(NEW_KEY);
    cluster.rotate(None).await.unwrap();
    assert!(cluster.left_behind.is_empty());

    cluster.clean_up();
    assert_eq!(cluster.count_records(), 0);
}

#[tokio::test]
async fn a_global_keeps_the_key_of_a_machine_that_reboots_in_a_zone() {
    let mut global = Cluster::new(Mode::Global);
    global.deregister("web", enrolled());

    let error = global.rotate(None).await.unwrap_err();

    assert!(error.ends_with("1 offline (/web)"), "{error}");
    assert!(global.has_secret(OLD_KEY));
}

#[tokio::test]
async fn nobody_waits_for_a_machine_that_cannot_return() {
    let mut cluster = Cluster::new(STANDALONE);
    cluster.deregister("left", enrolled());
    for (name, change) in [
        (
            "left",
            (|it| it.never_returns = true) as fn(&mut KeyReceipt),
        ),
        ("expired", |it| it.token_expiry = Some(NOW)),
        ("revoked", |it| it.token_id = Some("id-2".to_owned())),
        ("keyless", |it| it.signed_by = Some("deleted".to_owned())),
    ] {
        let mut receipt = enrolled();
        change(&mut receipt);
        cluster.deregister(name, receipt);
    }
    let revocations = secrets::spec(b"id-2").parsed();
    cluster.put(
        Kind::Secret,
        "m",
        "dataplane-token-revocations-m",
        revocations,
    );

    cluster.rotate(None).await.unwrap();

    assert!(cluster.left_behind.is_empty());
    cluster.clean_up();
    assert_eq!(cluster.count_records(), 0);
}

#[tokio::test]
async fn the_operator_skips_by_name_and_learns_what_each_needs() {
    let mut cluster = Cluster::new(STANDALONE);
    let of_login = KeyReceipt {
        logs_in: true,
        ..of_group()
    };
    cluster.deregister("cloud-1", of_login);
    cluster.deregister("web-1", enrolled());
    let of_stock_proxy = KeyReceipt {
        signed_by: Some(OLD_KEY.to_owned()),
        ..KeyReceipt::default()
    };
    cluster.deregister("stock", of_stock_proxy);
    let enrollment = on_enrollment("id-1 (web)".to_owned(), "m".to_owned(), enrolled());
    cluster.apply(Vec::from_iter(enrollment));

    let error = cluster.rotate_without(None, &["web-1"]).await.unwrap_err();
    assert!(error.ends_with("1 offline (cloud-1)"), "{error}");
    cluster
        .rotate_without(None, &["web-1", "cloud-*"])
        .await
        .unwrap();

    let expected = [
        ("Must join again", ": web-1"),
        ("Must be restarted with a new token, and", ": stock"),
        ("Must be restarted with the node's", ": cloud-1"),
        ("Enrollment tokens", ": id-1 (web)"),
    ];
    assert_eq!(cluster.left_behind.len(), expected.len());
    for (said, (remedy, names)) in cluster.left_behind.iter().zip(expected) {
        assert!(said.starts_with(remedy) && said.ends_with(names), "{said}");
    }
    assert_eq!(cluster.count_records(), 0);
}

#[tokio::test]
async fn a_machine_of_a_group_is_awaited_although_it_is_off_for_a_night() {
    let mut cluster = Cluster::new(STANDALONE);
    cluster.deregister("web-1", of_group());
    cluster.now = Timestamp(NOW.0 + 12 * HOUR);

    cluster.rotate(None).await.unwrap_err();
    cluster.rotate_without(None, &["web-*"]).await.unwrap();

    assert!(cluster.left_behind[0].ends_with(": web-1"));
}

#[test]
fn the_churn_of_a_group_is_bounded_and_displaces_no_other_machine() {
    let mut cluster = Cluster::new(STANDALONE);
    cluster.deregister("db", enrolled());
    for n in 0..10_010 {
        cluster.deregister(&format!("web-{n}"), of_group());
    }

    cluster.clean_up();

    assert_eq!(cluster.count_records(), 10_000);
    assert!(cluster.keys().status().absent[0].contains(": db, "));
}
