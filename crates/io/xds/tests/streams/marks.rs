//! Resources whose versions are their owner's texts, and of which the client has what nobody else
//! knows.

use crate::support::*;
use ikada_xds::{
    Encoded,
    type_url::{CLUSTER, LISTENER, SECRET},
};

#[tokio::test]
async fn what_the_client_has_is_not_sent_again_and_nobody_needs_it() {
    let (fake, address) = serve(options()).await;
    fake.publish(marked([
        Encoded::marked(&resource(SECRET, "own", "key"), "mark-1"),
        Encoded::marked(&resource(SECRET, "ca", "ca"), "mark-ca"),
    ]));
    let mut c = DeltaClient::new(address, "m.dp").await;
    c.subscribe(SECRET, &["own", "ca"]).await;
    let r = c.next().await;
    assert_eq!(
        versions(&r),
        [
            ("ca".to_owned(), "mark-ca".to_owned()),
            ("own".to_owned(), "mark-1".to_owned())
        ]
    );
    c.ack(&r).await;
    drop(c);
    // A server that knows the version only.
    let (fake, address) = serve(options()).await;
    let held = |mark| Encoded::held(&"own".into(), SECRET, mark);
    fake.publish(marked([held("mark-1")]));
    let mut c = DeltaClient::new(address, "m.dp").await;
    c.resume(SECRET, &["own"], &[("own", "mark-1")]).await;
    fake.heard("has Secret").await;
    fake.heard("synced newest").await;
    c.silence().await;
    assert!(
        !fake
            .journal()
            .iter()
            .any(|e| e.starts_with("missing") || e.starts_with("sent")),
        "{:?}",
        fake.journal()
    );
    // It asks for it all the same: it may have lost it.
    c.subscribe(SECRET, &["own"]).await;
    fake.heard("missing Secret own").await;
    c.silence().await;
    fake.publish(marked([Encoded::marked(
        &resource(SECRET, "own", "new key"),
        "mark-2",
    )]));
    assert_eq!(
        versions(&c.next().await),
        [("own".to_owned(), "mark-2".to_owned())]
    );
}

#[tokio::test]
async fn what_the_client_does_not_have_is_told_to_the_owner() {
    let (fake, address) = serve(options()).await;
    fake.publish(marked([
        Encoded::held(&"own".into(), LISTENER, "mark-1"),
        Encoded::marked(&resource(LISTENER, "l", "l1"), "mark-l"),
    ]));
    for (client, has) in [
        ("m.a", &[("own", "mark-0"), ("l", "mark-l")][..]),
        ("m.b", &[("l", "mark-l")]),
    ] {
        let mut c = DeltaClient::new(address, client).await;
        c.resume(LISTENER, &[], has).await;
        c.silence().await;
    }
    assert_eq!(
        fake.journal()
            .iter()
            .filter(|e| *e == "missing Listener own")
            .count(),
        2
    );
}

#[tokio::test]
async fn what_is_not_decided_is_left_as_it_is() {
    let (fake, address) = serve(options()).await;
    let undecided = || Encoded::undecided(&"own".into(), SECRET);
    fake.publish(marked([
        undecided(),
        Encoded::marked(&resource(CLUSTER, "c", "c1"), "mark-c"),
    ]));
    let mut back = DeltaClient::new(address, "m.back").await;
    back.resume(SECRET, &["own"], &[("own", "mark-1")]).await;
    let mut new = DeltaClient::new(address, "m.new").await;
    new.subscribe(SECRET, &["own"]).await;
    back.silence().await;
    new.silence().await;
    fake.publish(marked([
        undecided(),
        Encoded::marked(&resource(CLUSTER, "c", "c2"), "mark-c2"),
    ]));
    fake.publish(marked([Encoded::marked(
        &resource(SECRET, "own", "key"),
        "mark-1",
    )]));
    assert_eq!(new.expect(SECRET).await.0, ["own"]);
    back.silence().await;
    assert!(!fake.journal().iter().any(|e| e.starts_with("missing")));
}
