//! Streams whose authenticator waits, as one that asks another service does.

use super::{
    grants::{connect, token},
    *,
};
use ikada_pki::token::{DataplaneClaims, ZoneClaims, unverified_claims};
use tokio::sync::RwLock;
use tonic::Code;

/// Verifies tokens as usual, and then waits while a test holds the gate.
struct Gated {
    tokens: Arc<dyn Authenticator>,
    gate: Arc<Gate>,
}

#[derive(Default)]
struct Gate {
    lock: RwLock<()>,
    calls: AtomicUsize,
}

impl Gated {
    async fn delayed<T>(&self, result: T) -> T {
        self.gate.calls.fetch_add(1, Ordering::Relaxed);
        drop(self.gate.lock.read().await);
        result
    }
}

#[async_trait::async_trait]
impl Authenticator for Gated {
    async fn any_proxy(&self, attempt: &Attempt<'_>) -> Result<(), AuthError> {
        self.delayed(self.tokens.any_proxy(attempt).await).await
    }
    async fn dataplane(
        &self,
        attempt: &Attempt<'_>,
        id: &ProxyId,
    ) -> Result<Verified<DataplaneClaims>, AuthError> {
        self.delayed(self.tokens.dataplane(attempt, id).await).await
    }
    async fn zone_proxy(
        &self,
        attempt: &Attempt<'_>,
        id: &ProxyId,
    ) -> Result<Verified<ZoneClaims>, AuthError> {
        self.delayed(self.tokens.zone_proxy(attempt, id).await)
            .await
    }
}

async fn bench() -> (Bench, Arc<Gate>) {
    let mut b = grants::bench().await;
    let gate = Arc::<Gate>::default();
    let options = b.proxies.options.clone();
    b.proxies = Proxies::with_authenticator(b.store.clone(), options, Arc::default(), |tokens| {
        Arc::new(Gated {
            tokens,
            gate: gate.clone(),
        })
    });
    (b, gate)
}

#[tokio::test]
async fn a_token_that_is_revoked_during_its_verification_registers_nothing() {
    let (b, gate) = bench().await;
    let token = token(&b, json!({"Mesh": "default"}));
    let web = resource("web");
    let closed = gate.lock.write().await;
    let revoke = async {
        eventually("the verification waits", LIMIT, || {
            gate.calls.load(Ordering::Relaxed) == 1
        })
        .await;
        let id = unverified_claims(&token).unwrap()["jti"]
            .as_str()
            .unwrap()
            .to_owned();
        let list = Key::new(
            Kind::GlobalSecret,
            "",
            "dataplane-token-revocations-default",
        );
        b.apply(vec![Op::Put(Put::new(
            list,
            Labels::new(),
            ikada_world::secrets::spec(id.as_bytes()),
        ))])
        .await;
        drop(closed);
    };
    let (opened, ()) = tokio::join!(connect(&b, &web, &token), revoke);
    assert_eq!(
        opened.err().unwrap().message(),
        "authentication failed: token is revoked"
    );
    assert!(b.dataplane("web").is_none());
}

#[tokio::test]
async fn opening_a_stream_asks_the_authenticator_once_whatever_the_size_of_its_dataplane() {
    let (b, gate) = bench().await;
    let token = token(&b, json!({"Mesh": "default"}));
    for (calls, padding) in [(1, 0), (2, ikada_request_budget::SMALL)] {
        let text = resource("web").to_string() + &" ".repeat(padding);
        let open = StreamOpen {
            credential: Some(token.clone()),
            ..b.opening("web", &json!({"dataplane.resource": text}), false)
        };
        ProxySource(b.proxies.clone()).open(open).await.unwrap();
        assert_eq!(gate.calls.load(Ordering::Relaxed), calls);
    }
}

#[tokio::test]
async fn a_silent_authenticator_holds_a_limited_number_of_streams_for_a_limited_time() {
    let (b, gate) = bench().await;
    let (max_pending, timeout) = authentication::Authentication::LIMITS;
    let closed = gate.lock.write().await;
    let check = || {
        let proxies = b.proxies.clone();
        tokio::spawn(async move { proxies.check_credential(None).await.unwrap_err() })
    };
    tokio::time::pause();
    let waiting: Vec<_> = (0..max_pending).map(|_| check()).collect();
    while gate.calls.load(Ordering::Relaxed) < max_pending {
        tokio::task::yield_now().await;
    }
    assert!(check().await.unwrap().message().contains("too many"));
    tokio::time::advance(timeout).await;
    for stream in waiting {
        assert_eq!(stream.await.unwrap().code(), Code::Unavailable);
    }
    drop(closed);
    assert_eq!(check().await.unwrap().code(), Code::Unauthenticated);
}
