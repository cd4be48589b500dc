use super::*;
use crate::tls::{Identity, adopt};
use ikada_config::{Config, Flags};
use ikada_pki::{self_signed_server, server_ca, tls::Trust};
use ikada_raft::{Options, RaftStore};
use rustls::{ClientConnection, ServerConnection, pki_types::ServerName};
use std::{fs, path::Path};

/// Whether a client that trusts this text gets through to `host`.
fn accepted(trust: &str, identity: &Identity, host: &'static str) -> bool {
    let client = Arc::new(ikada_pki::tls::client_config(Trust::Bundle(trust)).unwrap());
    let mut client = ClientConnection::new(client, ServerName::try_from(host).unwrap()).unwrap();
    let rules = Config::load(None, [], &Flags::default())
        .unwrap()
        .0
        .api
        .tls_rules;
    let mut server = ServerConnection::new(identity.server(&rules).unwrap()).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut wire.as_slice()).unwrap();
        let mut back = Vec::new();
        if server.process_new_packets().is_err() {
            return false;
        }
        server.write_tls(&mut back).unwrap();
        client.read_tls(&mut back.as_slice()).unwrap();
        if client.process_new_packets().is_err() {
            return false;
        }
    }
    true
}

struct Node {
    issuer: Issuer,
    identity: Identity,
}

fn node(store: &Arc<RaftStore>, dir: &Path, names: &[&str]) -> Node {
    crate::tls::tests::init();
    let (shown, identity) = Identity::pending();
    let names = names.iter().map(|n| (*n).to_owned()).collect();
    Node {
        issuer: Issuer::start(store.clone(), dir.to_path_buf(), names, shown).unwrap(),
        identity,
    }
}

impl Node {
    fn renew_in(&self, days: u64) -> String {
        self.issuer
            .renew(SystemTime::now() + Duration::from_secs(days * 24 * 3600))
            .unwrap();
        self.identity
            .current()
            .unwrap()
            .info
            .clone()
            .unwrap()
            .serial
    }
}

fn file(dir: &Path) -> String {
    fs::read_to_string(dir.join("kuma-cp.crt")).unwrap()
}

#[tokio::test]
async fn the_file_of_one_node_opens_every_other_one() {
    let tmp = tempfile::tempdir().unwrap();
    let first = tmp.path().join("1");
    let second = tmp.path().join("2");
    let later = tmp.path().join("3");
    let store = RaftStore::open(Options::new(tmp.path().join("data")))
        .await
        .unwrap();
    let nodes = [
        node(&store, &first, &["cp-1", "cp.example.org"]),
        node(&store, &second, &["cp-2", "", "0.0.0.0", "[2001:db8::7]"]),
    ];
    assert!(
        nodes.iter().all(|n| n.identity.current().is_none()),
        "there is no CA yet"
    );
    // Nodes that start together make one.
    let made = tokio::join!(authority::ensure(&*store), authority::ensure(&*store));
    made.0.and(made.1).unwrap();
    for node in &nodes {
        node.issuer.renew(SystemTime::now()).unwrap();
    }
    let third = node(&store, &later, &["cp-3"]);
    assert_eq!(file(&first), file(&second));
    assert_eq!(file(&first), file(&later));
    assert!(!first.join("kuma-cp.key").exists());
    let trust = file(&first);
    for (node, host) in [
        (&nodes[0], "cp.example.org"),
        (&nodes[1], "127.0.0.1"),
        (&nodes[1], "2001:db8::7"),
        (&third, "cp-3"),
        (&third, "localhost"),
    ] {
        assert!(accepted(&trust, &node.identity, host), "{host}");
    }
    assert!(!accepted(&trust, &nodes[1].identity, "cp-1"));
    // Renewed before the end and not all the time; another name is another certificate.
    let serial = third.renew_in(0);
    assert_eq!(third.renew_in(59), serial);
    assert_ne!(third.renew_in(61), serial);
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_certificate_of_a_former_version_stays_until_the_change_which_locks_nobody_out() {
    let tmp = tempfile::tempdir().unwrap();
    let dir = tmp.path().join("tls");
    let old = self_signed_server(
        &["old-name".to_owned(), "localhost".to_owned()],
        &[],
        SystemTime::now(),
    )
    .unwrap();
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("kuma-cp.crt"), &old.cert_pem).unwrap();
    fs::write(dir.join("kuma-cp.key"), &old.key_pem).unwrap();
    let store = RaftStore::open(Options::new(tmp.path().join("data")))
        .await
        .unwrap();
    authority::ensure(&*store).await.unwrap();
    let before = node(&store, &dir, &["cp-1"]);
    assert_eq!(
        (
            file(&dir),
            before.identity.current().unwrap().anchor_pem.clone()
        ),
        (old.cert_pem.clone(), old.cert_pem.clone())
    );
    assert!(accepted(&old.cert_pem, &before.identity, "old-name"));

    let ca = adopt(&*store).await.unwrap();
    assert_eq!(
        adopt(&*store).await.unwrap(),
        ca,
        "once is enough, twice does no harm"
    );
    before.issuer.renew(SystemTime::now()).unwrap();
    let after = node(&store, &dir, &["cp-1"]);
    for node in [&before, &after] {
        for trust in [&old.cert_pem, &ca] {
            assert!(
                accepted(trust, &node.identity, "old-name")
                    && accepted(trust, &node.identity, "cp-1")
            );
        }
    }
    assert_eq!(
        (file(&dir), dir.join("kuma-cp.key").exists()),
        (ca.clone(), false)
    );
    // Cut off between two steps of the change.
    for key_is_there in [true, false] {
        fs::write(dir.join("kuma-cp.crt"), &old.cert_pem).unwrap();
        if key_is_there {
            fs::write(dir.join("kuma-cp.key"), &old.key_pem).unwrap();
        }
        let again = node(&store, &dir, &[]);
        assert!(
            accepted(&old.cert_pem, &again.identity, "old-name")
                && accepted(&ca, &again.identity, "old-name"),
            "{key_is_there}"
        );
        assert_eq!(
            (file(&dir), dir.join("kuma-cp.key").exists()),
            (ca.clone(), false)
        );
    }
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_certificate_of_the_operator_stays() {
    let tmp = tempfile::tempdir().unwrap();
    let dir = tmp.path().join("tls");
    let theirs = server_ca("theirs", SystemTime::now()).unwrap();
    let leaf = Ca::from_pair(&theirs)
        .unwrap()
        .server_certificate(&["cp.example.org".to_owned()], &[], LIFE, SystemTime::now())
        .unwrap();
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("kuma-cp.crt"), &leaf.cert_pem).unwrap();
    fs::write(dir.join("kuma-cp.key"), &leaf.key_pem).unwrap();
    let store = RaftStore::open(Options::new(tmp.path().join("data")))
        .await
        .unwrap();
    adopt(&*store).await.unwrap();
    let node = node(&store, &dir, &["cp-1"]);
    node.issuer.renew(SystemTime::now()).unwrap();
    assert!(accepted(&theirs.cert_pem, &node.identity, "cp.example.org"));
    assert_eq!(file(&dir), leaf.cert_pem);
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_certificate_from_the_future_is_replaced_when_the_clock_returns() {
    let tmp = tempfile::tempdir().unwrap();
    let dir = tmp.path().join("tls");
    let store = RaftStore::open(Options::new(tmp.path().join("data")))
        .await
        .unwrap();
    authority::ensure(&*store).await.unwrap();
    let node = node(&store, &dir, &["cp-1"]);
    node.renew_in(365);
    assert!(!accepted(&file(&dir), &node.identity, "cp-1"));

    tokio::time::timeout(CHECK_INTERVAL, node.issuer.due())
        .await
        .unwrap();
    node.renew_in(0);

    assert!(accepted(&file(&dir), &node.identity, "cp-1"));
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn renewals_of_the_ca_keep_its_copies_and_the_hash_in_tokens_valid() {
    let tmp = tempfile::tempdir().unwrap();
    let dir = tmp.path().join("tls");
    let store = RaftStore::open(Options::new(tmp.path().join("data")))
        .await
        .unwrap();
    store.leadership().wait_for(|leads| *leads).await.unwrap();
    authority::ensure(&*store).await.unwrap();
    let node = node(&store, &dir, &["cp-1"]);
    let first = file(&dir);

    for lives in 0..3 {
        let before = file(&dir);
        let now = SystemTime::now() + ikada_pki::CLUSTER_CA_EXPIRY * lives;
        authority::renew(&*store, now).await.unwrap();
        node.renew_in(0);

        assert_eq!(file(&dir) == before, lives == 0);
        assert!(accepted(&first, &node.identity, "cp-1"));
        assert!(accepted(&file(&dir), &node.identity, "cp-1"));
        assert_eq!(node.identity.current().unwrap().pinned_pem, first);
    }
    store.shutdown().await.unwrap();
}
