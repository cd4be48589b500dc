//! Logins and bearer tokens against a provider in this process. The end-to-end tests use a real
//! one.

use super::*;
use aws_lc_rs::{
    rand::SystemRandom,
    rsa::KeySize,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair},
};
use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse, Redirect, Response},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{collections::HashMap, sync::Arc};

/// The token endpoint's client authentication in its header, for `mesh` with the secret `hunter2`.
const BASIC: &str = "Basic bWVzaDpodW50ZXIy";

type Sign = Box<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

struct Signer {
    algorithm: &'static str,
    jwk: Value,
    sign: Sign,
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

impl Signer {
    fn new(algorithm: &'static str) -> Signer {
        let ecdsa = |curve: &str, kind| -> (Value, Sign) {
            let key = EcdsaKeyPair::generate(kind).unwrap();
            let point = &key.public_key().as_ref()[1..];
            let (x, y) = point.split_at(point.len() / 2);
            let jwk = json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)});
            (
                jwk,
                Box::new(move |message| {
                    key.sign(&SystemRandom::new(), message)
                        .unwrap()
                        .as_ref()
                        .to_vec()
                }),
            )
        };
        let (jwk, sign): (Value, Sign) = match algorithm {
            "ES256" => ecdsa("P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES384" => ecdsa("P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            "ES512" => ecdsa("P-521", &signature::ECDSA_P521_SHA512_FIXED_SIGNING),
            "EdDSA" => {
                let key = Ed25519KeyPair::generate().unwrap();
                (
                    json!({"kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key())}),
                    Box::new(move |message| key.sign(message).as_ref().to_vec()),
                )
            }
            _ => {
                let key = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
                // The modulus in the key's DER form, with its leading zero.
                let modulus = encode(&key.public_key().as_ref()[8..265]);
                let padding = if algorithm == "RS256" {
                    &signature::RSA_PKCS1_SHA256
                } else {
                    &signature::RSA_PSS_SHA384
                };
                let sign = move |message: &[u8]| {
                    let mut out = vec![0; key.public_modulus_len()];
                    key.sign(padding, &SystemRandom::new(), message, &mut out)
                        .unwrap();
                    out
                };
                (
                    json!({"kty": "RSA", "n": modulus, "e": "AQAB"}),
                    Box::new(sign),
                )
            }
        };
        Signer {
            algorithm,
            jwk,
            sign,
        }
    }

    fn token(&self, claims: &Value) -> String {
        let message = format!(
            "{}.{}",
            encode(json!({"alg": self.algorithm, "kid": self.jwk["kid"]}).to_string()),
            encode(claims.to_string())
        );
        format!("{message}.{}", encode((self.sign)(message.as_bytes())))
    }
}

/// The status and the body at each path. The body of a 302 is its location.
type Pages = Arc<Mutex<HashMap<String, (u16, String)>>>;

async fn serve(State(pages): State<Pages>, uri: Uri, headers: HeaderMap, form: String) -> Response {
    if headers
        .get("user-agent")
        .is_none_or(|agent| !agent.as_bytes().starts_with(b"ikada-cp/"))
    {
        return StatusCode::FORBIDDEN.into_response();
    }
    let path = match uri.path() {
        "/token"
            if headers
                .get("authorization")
                .is_some_and(|value| value == BASIC) =>
        {
            "/token by basic"
        }
        "/token" if form.contains("client_secret=hunter2") => "/token by post",
        path => path,
    };
    match pages
        .lock()
        .get(path)
        .cloned()
        .unwrap_or((400, json!({"error": "invalid_client"}).to_string()))
    {
        (302, location) => Redirect::temporary(&location).into_response(),
        (status, body) => (StatusCode::from_u16(status).unwrap(), body).into_response(),
    }
}

struct Idp {
    issuer: String,
    pages: Pages,
    signer: Signer,
    /// The page of the token endpoint for the one method that the client is registered with.
    token_page: &'static str,
}

const DISCOVERY: &str = "/.well-known/openid-configuration";

impl Idp {
    async fn start() -> Idp {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pages = Pages::default();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(
            axum::serve(
                listener,
                axum::Router::new()
                    .fallback(serve)
                    .with_state(pages.clone()),
            )
            .into_future(),
        );
        let idp = Idp {
            issuer,
            pages,
            signer: Signer::new("ES256"),
            token_page: "/token by basic",
        };
        idp.set(DISCOVERY, 200, idp.metadata());
        idp.set("/keys", 200, json!({"keys": [idp.signer.jwk]}));
        idp.set("/me", 200, json!({"sub": "u7"}));
        idp
    }

    fn metadata(&self) -> Value {
        let url = |path| format!("{}/{path}", self.issuer);
        json!({
            "issuer": self.issuer,
            "authorization_endpoint": url("auth"),
            "token_endpoint": url("token"),
            "jwks_uri": url("keys"),
            "userinfo_endpoint": url("me"),
        })
    }

    fn set(&self, path: &str, status: u16, body: impl ToString) {
        self.pages
            .lock()
            .insert(path.to_owned(), (status, body.to_string()));
    }

    fn rotate(&mut self, algorithm: &'static str, id: Value) {
        self.signer = Signer::new(algorithm);
        self.signer.jwk["kid"] = id;
        self.set("/keys", 200, json!({"keys": [self.signer.jwk]}));
    }

    fn client(&self, change: impl FnOnce(&mut OidcOptions)) -> Provider {
        let mut options = OidcOptions {
            issuer: self.issuer.clone(),
            client_id: "mesh".into(),
            client_secret: Some("hunter2".into()),
            client_auth: None,
            ca_pem: None,
            scopes: Vec::new(),
            bearer_tokens: true,
            audiences: Vec::new(),
            authorized_parties: Vec::new(),
            required_claims: BTreeMap::new(),
            required_groups: Vec::new(),
            username_claim: "email".into(),
            username_prefix: String::new(),
            groups_claim: "groups".into(),
            groups_prefix: String::new(),
            session_lifetime: Duration::ZERO,
        };
        change(&mut options);
        Provider::new(options).unwrap()
    }

    /// A token of Kim in the group `ops`, with these changes. A null removes a claim.
    fn token(&self, changes: &Value) -> String {
        let mut claims = json!({
            "iss": self.issuer,
            "aud": "mesh",
            "sub": "u7",
            "exp": 1_u64 << 40,
            "email": "kim@example.com",
            "groups": ["ops"],
        });
        let all = claims.as_object_mut().unwrap();
        all.extend(changes.as_object().unwrap().clone());
        all.retain(|_, value| !value.is_null());
        self.signer.token(&claims)
    }

    async fn login(&self, client: &Provider, changes: &Value) -> Result<Identity, LoginError> {
        let url = reqwest::Url::parse(
            &client
                .authorization_url("http://localhost/back", "verifier")
                .await?,
        )
        .unwrap();
        let mut claims =
            json!({"nonce": url.query_pairs().find(|(name, _)| name == "nonce").unwrap().1});
        claims
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        self.set(
            self.token_page,
            200,
            json!({"id_token": self.token(&claims), "access_token": "opaque"}),
        );
        client
            .redeem("code", "http://localhost/back", "verifier")
            .await
    }

    async fn bearer(&self, client: &Provider, changes: &Value) -> Result<Identity, LoginError> {
        let token = self.token(changes);
        client.fetch_keys_for(&token).await?;
        client.verify(&token)
    }

    /// The user's groups or the error, which must be the same for a login and for a bearer token.
    async fn both(&self, client: &Provider, changes: Value) -> String {
        let [login, bearer] = [
            self.login(client, &changes).await,
            self.bearer(client, &changes).await,
        ]
        .map(outcome);
        assert!(bearer.starts_with(&login), "{changes}: {login}; {bearer}");
        bearer
    }
}

fn outcome(result: Result<Identity, LoginError>) -> String {
    result.map_or_else(
        |error| error.to_string(),
        |user| format!("in [{}]", user.groups.join(" ")),
    )
}

#[tokio::test]
async fn logins_and_bearer_tokens_pass_the_same_checks() {
    let idp = Idp::start().await;
    let client = idp.client(|_| {});
    assert!(!format!("{client:?}").contains("hunter2"));
    for (changes, said) in [
        (json!({"aud": ["mesh", "wiki"], "azp": "mesh"}), "in [ops]"),
        (
            json!({"groups": ["web", "mesh-system:admin", 7]}),
            "in [web]",
        ),
        (json!({"groups": null}), "in []"),
        (json!({"azp": "wiki"}), "issued to \"wiki\""),
        (json!({"client_id": "wiki"}), "issued to \"wiki\""),
        (json!({"appid": "wiki"}), "issued to \"wiki\""),
        (json!({"aud": ["mesh", "wiki"]}), "issued to \"wiki\""),
        (json!({"aud": "wiki", "azp": "mesh"}), "another audience"),
        (json!({"aud": null}), "another audience"),
        (json!({"iss": "https://other.example"}), "another issuer"),
        (json!({"sub": null}), "no subject"),
        (json!({"exp": 5}), "expired"),
        (json!({"exp": null}), "no expiry"),
        (json!({"nbf": 1_u64 << 39}), "not begun"),
        (json!({"events": {}}), "not a credential"),
        (json!({"email_verified": "false"}), "not verified"),
        (json!({"email": "mesh-system:admin"}), "begins with"),
        (json!({"email": null, "auth_time": 1}), "no claim \"email\""),
        (
            json!({"groups": null, "_claim_names": {"groups": "src1"}}),
            "too many groups",
        ),
        (json!({"groups": [], "hasgroups": true}), "too many groups"),
        (
            json!({"groups": [{"name": "ops"}]}),
            "not a list of group names",
        ),
        (json!({"groups": vec!["g"; 501]}), "more than 500"),
    ] {
        let found = idp.both(&client, changes.clone()).await;
        assert!(found.contains(said), "{changes}: {found}");
    }
    assert!(
        outcome(idp.login(&client, &json!({"nonce": "other"})).await).contains("another login")
    );
}

#[tokio::test]
async fn the_settings_decide_who_is_admitted() {
    let idp = Idp::start().await;
    let claims = idp.client(|o| {
        o.required_claims = [
            ("org.id".into(), vec!["a".into(), "7".into()]),
            ("mfa".into(), vec!["true".into()]),
        ]
        .into()
    });
    assert_eq!(
        idp.both(&claims, json!({"org": {"id": [3, 7]}, "mfa": true}))
            .await,
        "in [ops]"
    );
    for changes in [
        json!({"org": {"id": "b"}, "mfa": true}),
        json!({"org": {"id": "a"}}),
    ] {
        assert!(idp.both(&claims, changes).await.contains("requiredClaims"));
    }
    let groups = idp.client(|o| {
        o.groups_claim = "https://a.example/g".into();
        o.groups_prefix = "x:".into();
        o.required_groups = vec!["x:sre".into()];
    });
    assert_eq!(
        idp.both(&groups, json!({"https://a.example/g": "sre"}))
            .await,
        "in [x:sre]"
    );
    assert!(
        idp.both(&groups, json!({"https://a.example/g": ["ops"]}))
            .await
            .contains("requiredGroups")
    );

    let programs = idp.client(|o| {
        o.audiences = vec!["api".into()];
        o.authorized_parties = vec!["ci".into()];
    });
    let of_ci = json!({"azp": "ci"});
    let program = idp
        .bearer(
            &programs,
            &json!({"aud": "api", "cid": "ci", "email": null}),
        )
        .await
        .unwrap();
    assert_eq!(program.name, "mesh-system:program:u7");
    assert!(
        idp.bearer(&programs, &json!({"aud": "api", "email": null}))
            .await
            .is_err(),
        "no listed party has obtained it"
    );
    assert!(
        idp.bearer(&programs, &of_ci).await.is_ok() && idp.login(&programs, &of_ci).await.is_err()
    );

    let only_logins = idp.client(|o| o.bearer_tokens = false);
    idp.login(&only_logins, &json!({})).await.unwrap();
    assert!(outcome(idp.bearer(&only_logins, &json!({})).await).contains("bearerTokens is off"));
}

#[tokio::test]
async fn a_login_fails_if_its_groups_could_not_be_read() {
    let idp = Idp::start().await;
    let client = idp.client(|_| {});
    let info = json!({"sub": "u7", "groups": ["dba"]});
    for (status, body, said) in [
        (200, info.to_string(), "in [dba]"),
        (200, idp.signer.token(&info), "in [dba]"),
        (200, Signer::new("ES256").token(&info), "no usable JSON"),
        (
            200,
            json!({"sub": "u8", "groups": ["dba"]}).to_string(),
            "not about the user",
        ),
        (200, "<html>".to_owned(), "could not be read from UserInfo"),
        (408, "{}".to_owned(), "status 408"),
        (502, info.to_string(), "status 502"),
        (403, "<html>".to_owned(), "in []"),
    ] {
        idp.set("/me", status, &body);
        let found = outcome(idp.login(&client, &json!({"groups": []})).await);
        assert!(found.contains(said), "{status} {body}: {found}");
    }
    idp.set("/me", 500, "");
    assert_eq!(outcome(idp.login(&client, &json!({})).await), "in [ops]");
    assert_eq!(
        outcome(
            idp.login(&idp.client(|o| o.groups_claim.clear()), &json!({}))
                .await
        ),
        "in []"
    );
}

#[tokio::test]
async fn a_replaced_key_is_fetched_whatever_its_algorithm_and_id() {
    let mut idp = Idp::start().await;
    let client = idp.client(|_| {});
    for (algorithm, id) in [
        ("ES384", None),
        ("ES512", None),
        ("ES512", None),
        ("RS256", Some("k")),
        ("PS384", Some("k")),
        ("EdDSA", Some("k")),
    ] {
        let former = idp.token(&json!({}));
        idp.rotate(algorithm, json!(id));
        assert_eq!(
            idp.both(&client, json!({})).await,
            "in [ops]",
            "{algorithm}"
        );
        assert!(client.verify(&former).is_err(), "{algorithm}");
    }
    // A bearer token causes a fetch too, but only one in two seconds.
    idp.rotate("EdDSA", json!("k"));
    let accepted = async {
        while idp.bearer(&client, &json!({})).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), accepted)
        .await
        .unwrap();
    for algorithm in ["none", "HS256"] {
        idp.signer.algorithm = algorithm;
        assert!(
            idp.both(&client, json!({}))
                .await
                .contains("is not supported"),
            "{algorithm}"
        );
    }
}

#[tokio::test]
async fn discovery_follows_redirects_and_explains_a_wrong_issuer() {
    let idp = Idp::start().await;
    let attempt = async || outcome(idp.bearer(&idp.client(|_| {}), &json!({})).await);
    idp.set(DISCOVERY, 302, "/v2/metadata");
    idp.set("/v2/metadata", 200, idp.metadata());
    idp.set("/keys", 302, format!("{}/v2/keys", idp.issuer));
    idp.set(
        "/v2/keys",
        200,
        json!({"keys": [{"kty": "oct", "k": "c2VjcmV0"}, idp.signer.jwk]}),
    );
    assert_eq!(attempt().await, "in [ops]");
    for (location, said) in [
        ("/keys", "status 307"),
        ("ftp://localhost/keys", "must begin with https://"),
    ] {
        idp.set("/keys", 302, location);
        assert!(attempt().await.contains(said), "{location}");
    }
    let mut metadata = idp.metadata();
    metadata["issuer"] = "https://id.example/{tenantid}/v2.0".into();
    idp.set(DISCOVERY, 200, metadata);
    assert!(attempt().await.contains("the id of your tenant"));
}

#[tokio::test]
async fn the_client_secret_is_sent_as_the_provider_wants_it() {
    for (token_page, method) in [
        ("/token by basic", ClientAuth::Basic),
        ("/token by post", ClientAuth::Post),
    ] {
        let idp = Idp {
            token_page,
            ..Idp::start().await
        };
        for chosen in [None, Some(ClientAuth::Basic), Some(ClientAuth::Post)] {
            let result = idp
                .login(&idp.client(|o| o.client_auth = chosen), &json!({}))
                .await;
            assert_eq!(
                result.is_ok(),
                chosen.is_none_or(|chosen| chosen == method),
                "{token_page}, {chosen:?}: {result:?}"
            );
        }
    }
}

#[test]
fn the_challenge_is_that_of_rfc_7636() {
    assert_eq!(
        challenge("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"),
        "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"
    );
}
