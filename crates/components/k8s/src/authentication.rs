//! Verifies the tokens of Pods' service accounts with a TokenReview.
//!
//! While the API server does not answer, a token counts if one of the cluster's public keys has
//! signed it for the API server. That cannot show that the Pod still exists, but the token opens
//! only the stored resource that has the Pod's uid. A node saves these keys, so that it also has
//! them if it restarts meanwhile.

use crate::{Api, ApiError, Collection};
use async_trait::async_trait;
use ikada_access::login::jwt::{PublicKey, signed_claims};
use ikada_k8s_resources::lenient;
use ikada_model::JsonExt;
use ikada_pki::token::unverified_claims;
use ikada_proxies::{AuthError, Pod, PodAuthenticator};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewStatus, UserInfo};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::{BTreeSet, HashMap},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout},
};

const TOKEN_REVIEWS: Collection =
    Collection::new("authentication.k8s.io/v1", "TokenReview", "tokenreviews");
/// The file of the data directory that has [`SavedKeys`].
const KEYS_FILE: &str = "kubernetes-keys.json";
/// How long an accepted token is not reviewed again, and how long the public keys are used before
/// they are read again.
const ACCEPTED_FOR: Duration = Duration::from_secs(600);
/// How long a rejection is cached, and how long the keys replace the API server after it has
/// failed.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// How long a review may take if the keys can replace it.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two reads of the public keys.
const KEY_INTERVAL: Duration = Duration::from_secs(60);
/// A token may have been issued this many seconds ahead of this node's clock.
const CLOCK_SKEW: u64 = 60;
const MAX_CACHED: usize = 65_536;
const MAX_REVIEWS: usize = 32;
/// Anybody can send a token that no known key has signed. Such tokens get one review in this time,
/// after a burst.
const UNSIGNED_INTERVAL: Duration = Duration::from_millis(20);
const UNSIGNED_BURST: u32 = 100;

/// The Pod of a token, or why the API server has rejected it.
type Answer = Result<Pod, TokenError>;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum TokenError {
    #[error("it is not bound to a Pod; use the token that the kubelet mounts")]
    Unbound,
    #[error("it has expired")]
    Expired,
    #[error("{}", .0.as_deref().unwrap_or("the API server does not accept it"))]
    Rejected(Option<String>),
    #[error("the API server names no Pod for it")]
    NoPod,
}

impl From<TokenError> for AuthError {
    fn from(error: TokenError) -> Self {
        AuthError::ServiceAccount(error.to_string())
    }
}

/// The claims of a service account's token.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Claims {
    /// The audience is a string or a list of strings.
    aud: Value,
    #[serde(deserialize_with = "lenient::field")]
    exp: Option<u64>,
    #[serde(deserialize_with = "lenient::field")]
    nbf: Option<u64>,
    #[serde(rename = "kubernetes.io", deserialize_with = "lenient::field")]
    binding: Option<Binding>,
}

#[derive(Deserialize)]
struct Binding {
    namespace: String,
    pod: BoundPod,
}

#[derive(Deserialize)]
struct BoundPod {
    name: String,
    uid: String,
}

/// The API server's OpenID Connect discovery document.
#[derive(Default, Deserialize)]
struct Discovery {
    issuer: Option<String>,
}

#[derive(Default, Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

/// What verifies a token without the API server. None of it is secret.
#[derive(Default, Deserialize, Serialize)]
struct SavedKeys {
    keys: Vec<Value>,
    audiences: BTreeSet<String>,
}

impl SavedKeys {
    /// A file that cannot be read counts as empty, and the next answer of the API server replaces
    /// it.
    fn read(file: &Path) -> SavedKeys {
        let bytes = std::fs::read(file).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    async fn write(&self, file: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        if tokio::fs::read(file).await.is_ok_and(|old| old == bytes) {
            return Ok(());
        }

        let file = file.to_owned();
        tokio::task::spawn_blocking(move || ikada_fs::atomic::write_private(&file, &bytes)).await?
    }
}

fn public_keys(jwks: &[Value]) -> Arc<Vec<PublicKey>> {
    Arc::new(jwks.iter().filter_map(PublicKey::from_jwk).collect())
}

#[derive(Default)]
struct State {
    /// By the hash of the token, each with its expiry.
    answers: HashMap<[u8; 32], (Answer, Instant)>,
    keys: Arc<Vec<PublicKey>>,
    keys_read_at: Option<Instant>,
    /// The audiences of the API server. A token for another audience was given to another service,
    /// which must not act as the Pod.
    audiences: BTreeSet<String>,
    failed_at: Option<Instant>,
    /// When the reviews of unsigned tokens are earned back.
    repaid_at: Option<Instant>,
}

impl State {
    fn cache(&mut self, hash: [u8; 32], answer: Answer, lifetime: Duration) {
        let now = Instant::now();
        if self.answers.len() >= self.answers.capacity().min(MAX_CACHED) {
            self.answers.retain(|_, (_, until)| *until > now);
            if self.answers.len() > MAX_CACHED / 2 {
                self.answers.clear();
            }
        }
        self.answers.insert(hash, (answer, now + lifetime));
    }

    fn may_review_unsigned(&mut self, now: Instant) -> bool {
        let repaid_at = self.repaid_at.map_or(now, |at| at.max(now));
        let is_allowed = repaid_at < now + UNSIGNED_INTERVAL * UNSIGNED_BURST;
        self.repaid_at = Some(if is_allowed {
            repaid_at + UNSIGNED_INTERVAL
        } else {
            repaid_at
        });
        is_allowed
    }

    fn is_for_api_server(&self, claims: &Claims, now: u64) -> bool {
        let mut audiences = claims.aud.texts().chain(claims.aud.as_str());
        audiences.any(|audience| self.audiences.contains(audience))
            && claims.nbf.is_none_or(|start| start <= now + CLOCK_SKEW)
    }
}

fn claimed_pod(claims: &Claims, now: u64) -> Result<Pod, TokenError> {
    let Binding { namespace, pod } = claims.binding.as_ref().ok_or(TokenError::Unbound)?;
    if claims.exp.is_none_or(|end| end <= now) {
        return Err(TokenError::Expired);
    }
    Ok(Pod {
        name: format!("{}.{namespace}", pod.name),
        uid: pod.uid.clone(),
    })
}

fn pod_of_user(user: &UserInfo) -> Option<Pod> {
    let username = user.username.as_deref()?;
    let account = username.strip_prefix("system:serviceaccount:")?;
    let (namespace, _) = account.split_once(':')?;
    let extra = |key: &str| user.extra.as_ref()?.get(key)?.first();
    let name = extra("authentication.kubernetes.io/pod-name")?;
    let uid = extra("authentication.kubernetes.io/pod-uid")?;
    Some(Pod {
        name: format!("{name}.{namespace}"),
        uid: uid.clone(),
    })
}

fn reviewed_pod(status: &TokenReviewStatus) -> Answer {
    if status.authenticated != Some(true) {
        return Err(TokenError::Rejected(status.error.clone()));
    }
    let pod = status.user.as_ref().and_then(pod_of_user);
    pod.ok_or(TokenError::NoPod)
}

/// Authenticates the Pods of one cluster.
pub struct ServiceAccounts {
    api: Api,
    keys_file: PathBuf,
    state: Mutex<State>,
    reviews: Semaphore,
    wants_keys: Notify,
}

impl ServiceAccounts {
    pub fn new(api: Api, data_dir: &Path) -> Arc<ServiceAccounts> {
        let keys_file = data_dir.join(KEYS_FILE);
        let saved = SavedKeys::read(&keys_file);
        let state = State {
            keys: public_keys(&saved.keys),
            audiences: saved.audiences,
            ..State::default()
        };

        Arc::new(ServiceAccounts {
            api,
            keys_file,
            state: Mutex::new(state),
            reviews: Semaphore::new(MAX_REVIEWS),
            wants_keys: Notify::new(),
        })
    }

    /// Reads the cluster's public keys at once, and again when a new token finds them old or
    /// lacking. It never returns.
    pub async fn follow_keys(self: Arc<Self>) {
        loop {
            match self.read_keys().await {
                Ok(()) => {}
                Err(
                    error @ ApiError::Status {
                        code: 403 | 404, ..
                    },
                ) => {
                    tracing::warn!(
                        %error,
                        "cannot read the cluster's public keys, so Pods cannot connect while the \
                         API server is down"
                    );
                }
                Err(_) => {
                    sleep(RETRY_AFTER).await;
                    continue;
                }
            }
            sleep(KEY_INTERVAL).await;
            self.wants_keys.notified().await;
        }
    }

    async fn read_keys(&self) -> Result<(), ApiError> {
        let discovery = self
            .api
            .get_path("/.well-known/openid-configuration")
            .await?;
        let discovery: Discovery = lenient::read(&discovery);
        let set: KeySet = lenient::read(&self.api.get_path("/openid/v1/jwks").await?);

        let saved = {
            let mut state = self.state.lock();
            state.keys = public_keys(&set.keys);
            state.keys_read_at = Some(Instant::now());
            // The issuer is the default audience. The first review names the real ones.
            if state.audiences.is_empty() {
                state.audiences.extend(discovery.issuer);
            }
            SavedKeys {
                keys: set.keys,
                audiences: state.audiences.clone(),
            }
        };

        if let Err(error) = saved.write(&self.keys_file).await {
            tracing::warn!(
                file = %self.keys_file.display(),
                %error,
                "cannot save the cluster's public keys"
            );
        }
        Ok(())
    }

    async fn review(&self, token: &str) -> Result<Answer, ApiError> {
        let _permit = self.reviews.acquire().await;
        let mut request = TokenReview::default();
        request.spec.token = Some(token.to_owned());
        let review = self.api.create(TOKEN_REVIEWS, "", &json!(request)).await?;
        // A review that cannot be read rejects the token. After an error, the keys would decide.
        let review: TokenReview = lenient::read(&review);
        let status = review.status.unwrap_or_default();
        let answer = reviewed_pod(&status);
        if answer.is_ok() {
            let mut state = self.state.lock();
            for audience in status.audiences.unwrap_or_default() {
                // The next read of the keys saves it.
                if state.audiences.insert(audience) {
                    self.wants_keys.notify_one();
                }
            }
        }
        Ok(answer)
    }

    /// Reviews a token that the keys have verified. The result is `None` if the API server does not
    /// answer in time, or has just failed to.
    async fn review_if_possible(&self, token: &str) -> Option<Answer> {
        if self
            .state
            .lock()
            .failed_at
            .is_some_and(|at| at.elapsed() < RETRY_AFTER)
        {
            return None;
        }
        let error = match timeout(SHORT_TIMEOUT, self.review(token)).await {
            Ok(Ok(answer)) => return Some(answer),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {SHORT_TIMEOUT:?}"),
        };
        if self
            .state
            .lock()
            .failed_at
            .replace(Instant::now())
            .is_none_or(|at| at.elapsed() >= RETRY_AFTER)
        {
            tracing::warn!(
                error,
                "a TokenReview failed, so the tokens of Pods are verified with the cluster's \
                 public keys"
            );
        }
        None
    }
}

#[async_trait]
impl PodAuthenticator for ServiceAccounts {
    async fn verify(&self, token: &str) -> Result<Pod, AuthError> {
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs();
        let claims: Claims = lenient::read(&unverified_claims(token).unwrap_or_default());
        let hash = ikada_pki::sha256(token.as_bytes());
        let claimed = claimed_pod(&claims, now)?;
        let (keys, are_old, is_for_api_server) = {
            let state = self.state.lock();
            if let Some((answer, _)) = state
                .answers
                .get(&hash)
                .filter(|(_, until)| *until > Instant::now())
            {
                return answer.clone().map_err(AuthError::from);
            }
            (
                state.keys.clone(),
                state
                    .keys_read_at
                    .is_none_or(|at| at.elapsed() > ACCEPTED_FOR),
                state.is_for_api_server(&claims, now),
            )
        };
        let is_signed = signed_claims(token, &keys).is_ok();
        if are_old || !is_signed {
            self.wants_keys.notify_one();
        }
        let reviewed = if is_signed && is_for_api_server {
            self.review_if_possible(token).await
        } else if is_signed || self.state.lock().may_review_unsigned(Instant::now()) {
            Some(
                self.review(token)
                    .await
                    .map_err(|error| AuthError::ApiServer(error.to_string()))?,
            )
        } else {
            return Err(AuthError::Overloaded);
        };
        let lifetime = if matches!(reviewed, Some(Ok(_))) {
            ACCEPTED_FOR
        } else {
            RETRY_AFTER
        };
        let answer = reviewed.unwrap_or(Ok(claimed));
        self.state.lock().cache(hash, answer.clone(), lifetime);
        answer.map_err(AuthError::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_token_of_a_pod_for_the_api_server_can_count_without_a_review() {
        let state = State {
            audiences: BTreeSet::from(["api".to_owned()]),
            ..State::default()
        };
        let counts = |field: &str, value: Value| {
            let mut claims = json!({
                "aud": ["api"],
                "nbf": 900,
                "exp": 1100,
                "kubernetes.io": {"namespace": "a", "pod": {"name": "b", "uid": "1"}},
            });
            claims[field] = value;
            let claims: Claims = lenient::read(&claims);
            claimed_pod(&claims, 1000)
                == Ok(Pod {
                    name: "b.a".into(),
                    uid: "1".into(),
                })
                && state.is_for_api_server(&claims, 1000)
        };
        assert!(counts("aud", json!(["vault", "api"])) && counts("aud", json!("api")));
        for (field, value) in [
            ("aud", json!(["vault"])),
            ("exp", json!(1000)),
            ("exp", Value::Null),
            ("nbf", json!(1061)),
            ("kubernetes.io", json!({"namespace": "a"})),
        ] {
            assert!(!counts(field, value), "{field}");
        }
    }

    #[test]
    fn unsigned_tokens_get_a_limited_rate_of_reviews() {
        let mut state = State::default();
        let now = Instant::now();
        let mut allowed = |at: Instant| (0..1000).filter(|_| state.may_review_unsigned(at)).count();
        assert_eq!(
            (allowed(now), allowed(now + Duration::from_secs(1))),
            (100, 50)
        );
    }
}
