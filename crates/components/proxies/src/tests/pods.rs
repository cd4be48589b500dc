//! Which streams the token of a service account opens.

use super::{grants::token, *};
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ikada_model::labels::{KUBERNETES_UID, NAMESPACE};
use ikada_pki::token::unverified_claims;

/// Believes every token.
struct Cluster;

#[async_trait::async_trait]
impl PodAuthenticator for Cluster {
    async fn verify(&self, token: &str) -> Result<Pod, AuthError> {
        let claims = unverified_claims(token).unwrap();
        Ok(Pod {
            name: claims["name"].as_str().unwrap().into(),
            uid: claims["uid"].as_str().unwrap().into(),
        })
    }
}

fn pod_token(name: &str, uid: &str) -> String {
    format!(
        "e30.{}.e30",
        URL_SAFE_NO_PAD.encode(
            json!({"sub": "system:serviceaccount:shop:web", "name": name, "uid": uid}).to_string()
        )
    )
}

async fn store(b: &Bench, name: &str, uid: Option<&str>) {
    let labels = Labels::from_iter(uid.map(|uid| (KUBERNETES_UID.to_owned(), uid.to_owned())));
    b.apply(vec![Op::Put(Put::new(
        b.id(name).key(),
        labels,
        Json::from_value(&json!({"networking": resource(name)["networking"]})),
    ))])
    .await;
}

async fn open(
    b: &Bench,
    name: &str,
    metadata: Value,
    token: String,
) -> Result<session::ProxySession, String> {
    let open = StreamOpen {
        credential: Some(token),
        ..b.opening(name, &metadata, false)
    };
    ProxySource(b.proxies.clone())
        .open(open)
        .await
        .map_err(|status| status.message().to_owned())
}

async fn bench() -> Bench {
    let b = grants::bench().await;
    b.proxies.authenticate_pods(Arc::new(Cluster));
    store(&b, "web.shop", Some("1")).await;
    b
}

#[tokio::test]
async fn a_token_counts_only_for_its_own_pod_and_a_pod_takes_no_other_token() {
    let b = bench().await;
    store(&b, "vm.shop", None).await;
    let of_mesh = token(&b, json!({"Mesh": "default"}));
    let own = json!({"dataplane.resource": resource("web.shop").to_string()});
    tokio::time::pause();
    for (name, metadata, token, reason) in [
        (
            "web.shop",
            json!({}),
            pod_token("db.shop", "2"),
            "is different than in token",
        ),
        (
            "web.shop",
            json!({}),
            pod_token("web.shop", "2"),
            "is not that of the Pod",
        ),
        (
            "vm.shop",
            json!({}),
            pod_token("vm.shop", "3"),
            "is not that of the Pod",
        ),
        (
            "new.shop",
            json!({}),
            pod_token("new.shop", "4"),
            "has no Dataplane yet",
        ),
        (
            "web.shop",
            own.clone(),
            pod_token("web.shop", "1"),
            "cannot bring",
        ),
        ("web.shop", json!({}), of_mesh.clone(), "belongs to a Pod"),
        ("web.shop", own, of_mesh.clone(), "belongs to a Pod"),
    ] {
        let error = open(&b, name, metadata, token).await.err().unwrap();
        assert!(error.contains(reason), "{name}: {error}");
    }
    open(&b, "vm.shop", json!({}), of_mesh).await.unwrap();
    open(&b, "web.shop", json!({}), pod_token("web.shop", "1"))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_vm_joins_a_namespace_only_with_a_token_for_it() {
    let b = bench().await;
    let mut vm = resource("vm");
    vm["networking"]["inbound"][0]["tags"][NAMESPACE] = "shop".into();
    let refusal = grants::connect(&b, &vm, &token(&b, json!({"Mesh": "default"})))
        .await
        .err()
        .unwrap();
    assert!(
        refusal.message().contains("could join a Service"),
        "{refusal}"
    );
    grants::connect(
        &b,
        &vm,
        &token(
            &b,
            json!({"Mesh": "default", "Tags": {NAMESPACE: ["shop"]}}),
        ),
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn a_new_pod_waits_for_its_dataplane_and_the_stream_of_its_predecessor_ends() {
    let b = bench().await;
    let _old = open(&b, "web.shop", json!({}), pod_token("web.shop", "1"))
        .await
        .unwrap();
    let old = b.proxy("web.shop");
    let replace = async {
        tokio::task::yield_now().await;
        store(&b, "web.shop", Some("2")).await;
        assert!(b.proxies.check_grant(&old.id, &old.grant).is_err());
    };
    let (new, ()) = tokio::join!(
        open(&b, "web.shop", json!({}), pod_token("web.shop", "2")),
        replace
    );
    assert!(new.is_ok() && old.handle.is_ended());
}

#[tokio::test]
async fn a_stream_waits_for_its_dataplane_as_long_as_the_store_is_incomplete() {
    let b = bench().await;
    completeness::make_incomplete(&b);
    tokio::time::pause();
    let store_late = async {
        tokio::time::sleep(Duration::from_secs(120)).await;
        store(&b, "db.shop", Some("2")).await;
    };

    let (stream, ()) = tokio::join!(
        open(&b, "db.shop", json!({}), pod_token("db.shop", "2")),
        store_late
    );

    assert_eq!(stream.err(), None);
}
