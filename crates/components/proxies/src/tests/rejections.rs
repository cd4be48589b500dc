//! Which proxy a rejection is about.

use super::{
    grants::{bench, connect, token},
    *,
};
use ikada_pki::token::{DataplaneClaims, KeyScope, SigningKey, issue};
use ikada_world::secrets;

fn expired_token(b: &Bench, claims: Value) -> String {
    let scope = KeyScope::Dataplane {
        mesh: "default".into(),
    };
    let all = secrets::all(&b.store.world(), "default");
    let stored = all.iter().map(|(name, data)| (name.as_str(), &data[..]));
    let key = SigningKey::latest(&scope, stored).unwrap().unwrap();
    let claims: DataplaneClaims = serde_json::from_value(claims).unwrap();
    let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(86_400);
    issue(&claims, &key, Duration::from_secs(3600), issued).unwrap()
}

#[tokio::test]
async fn a_rejection_is_about_a_proxy_only_with_a_token_that_was_signed_for_it() {
    let b = bench().await;
    let reported = Arc::new(Mutex::new(Vec::new()));
    let sink = reported.clone();
    b.proxies
        .observe_rejections(Box::new(move |rejection| sink.lock().push(rejection)));
    let rejection = async |token: &str| {
        assert!(connect(&b, &resource("web"), token).await.is_err());
        reported.lock().pop().unwrap()
    };
    let own = json!({"Mesh": "default", "Name": "web"});
    let expired = expired_token(&b, own.clone());
    let proven = rejection(&expired).await;
    assert_eq!(proven.who, Rejected::Proxy(b.id("web")));
    assert_eq!(proven.reason, "its token expired at 1970-01-02T01:00:00Z");

    // A check-in names no proxy, but its token does.
    let status = Status::unauthenticated("expired");
    b.proxies
        .report_refusal(None, Some(&expired), None, &status);
    assert_eq!(reported.lock().pop(), Some(proven));

    let valid = token(&b, own);
    let _stored = connect(&b, &resource("web"), &valid).await.unwrap();
    let (unsigned, _) = expired.rsplit_once('.').unwrap();
    let (_, other_signature) = valid.rsplit_once('.').unwrap();
    let other_name = json!({"Mesh": "default", "Name": "db"});
    let other_tags = json!({"Mesh": "default", "Name": "web", "Tags": {"team": ["other"]}});
    for foreign in [
        String::new(),
        format!("{unsigned}.{other_signature}"),
        token(&b, other_name.clone()),
        expired_token(&b, other_name),
        expired_token(&b, other_tags),
    ] {
        let who = rejection(&foreign).await.who;
        assert_eq!(who, Rejected::Client(Some(b.id("web"))), "{foreign}");
    }
}
