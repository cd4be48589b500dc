//! The client of the identity provider: bearer tokens, and the authorization code flow.

use super::{
    ClientAuth, Identity, OidcOptions, challenge,
    claims::{Claims, Origin},
    issuer::{Answer, Issuer, MIN_INTERVAL, Metadata, Purpose, secure_url},
};
use ikada_model::JsonExt;
use reqwest::StatusCode;
use serde_json::Value;
use std::{
    fmt,
    time::{Duration, SystemTime},
};

/// Why a user is not logged in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The token or the code is not acceptable.
    #[error("{0}")]
    Rejected(String),
    /// The provider cannot be reached, or its answer cannot be used.
    #[error("the identity provider is not available: {0}")]
    Unavailable(String),
    /// The settings cannot work.
    #[error("{0}")]
    Settings(String),
}

/// One identity provider.
pub struct Provider {
    options: OidcOptions,
    issuer: Issuer,
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

impl Provider {
    /// Creates the client without contacting the provider.
    ///
    /// # Errors
    /// The issuer is not an HTTPS URL, or there are no usable CAs.
    pub fn new(options: OidcOptions) -> Result<Provider, LoginError> {
        Ok(Provider {
            issuer: Issuer::new(&options.issuer, Purpose::Login, options.ca_pem.clone())?,
            options,
        })
    }

    /// Its settings.
    pub fn options(&self) -> &OidcOptions {
        &self.options
    }

    /// Fetches the keys if none of them has signed this bearer token, or if they are old. Call it
    /// before [`Provider::verify`].
    ///
    /// # Errors
    /// The key is unknown, and the provider is down.
    pub async fn fetch_keys_for(&self, token: &str) -> Result<(), LoginError> {
        if self.options.bearer_tokens {
            self.issuer.fetch_keys(token, MIN_INTERVAL).await
        } else {
            Ok(())
        }
    }

    /// Verifies a bearer token with the known keys.
    ///
    /// # Errors
    /// Bearer tokens are off, or its signature or its claims are not acceptable.
    pub fn verify(&self, token: &str) -> Result<Identity, LoginError> {
        if !self.options.bearer_tokens {
            return Err(LoginError::Rejected(
                "apiServer.authn.oidc.bearerTokens is off: log in, or use a user token".to_owned(),
            ));
        }
        self.claims(token, Origin::Bearer)?.identity()
    }

    fn claims(&self, token: &str, origin: Origin<'_>) -> Result<Claims<'_>, LoginError> {
        let signed = self.issuer.signed_claims(token).map_err(|error| {
            LoginError::Rejected(format!("the provider's token is not valid: {error}"))
        })?;
        Claims::validate(
            &self.options,
            signed,
            origin,
            SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs_f64(),
        )
    }

    /// The address at which a browser logs in. `verifier` is the secret of this attempt: the state
    /// and the nonce are derived from it.
    ///
    /// # Errors
    /// The provider is down.
    pub async fn authorization_url(
        &self,
        redirect_uri: &str,
        verifier: &str,
    ) -> Result<String, LoginError> {
        let known = self.issuer.refresh(MIN_INTERVAL).await?;
        let mut url = secure_url(&known.metadata.authorization_endpoint)
            .map_err(|e| LoginError::Unavailable(e.to_string()))?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", self.options.client_id.as_str()),
            ("redirect_uri", redirect_uri),
            ("scope", self.options.scopes.join(" ").as_str()),
            ("state", Provider::state(verifier).as_str()),
            ("nonce", nonce(verifier).as_str()),
            ("code_challenge", challenge(verifier).as_str()),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url.into())
    }

    /// The `state` with which the provider returns the browser of this attempt.
    pub fn state(verifier: &str) -> String {
        challenge(&format!("state {verifier}"))
    }

    /// Exchanges an authorization code for the user's identity.
    ///
    /// # Errors
    /// The provider is down or rejects the code, or its token is not acceptable.
    pub async fn redeem(
        &self,
        code: &str,
        redirect_uri: &str,
        verifier: &str,
    ) -> Result<Identity, LoginError> {
        let known = match self.issuer.known() {
            Some(known) => known,
            None => self.issuer.refresh(MIN_INTERVAL).await?,
        };
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect_uri),
            ("code_verifier", verifier),
        ];
        let answer = self.request_tokens(&known.metadata, &form).await?;
        let is_final =
            !answer.status.is_server_error() && answer.status != StatusCode::TOO_MANY_REQUESTS;
        let tokens = answer
            .object()
            .filter(|_| is_final)
            .ok_or_else(|| answer.unusable())?;
        let Some(token) = tokens["id_token"]
            .as_str()
            .filter(|_| answer.status.is_success())
        else {
            let text = |field: &str| tokens[field].text();
            return Err(LoginError::Rejected(format!(
                "the provider issued no ID token: {} {}",
                text("error"),
                text("error_description")
            )));
        };
        // This token comes from the provider itself, so a new key is a reason to fetch at once.
        self.issuer.fetch_keys(token, Duration::ZERO).await?;
        let mut claims = self.claims(
            token,
            Origin::Login {
                nonce: &nonce(verifier),
            },
        )?;
        let source = known
            .metadata
            .userinfo_endpoint
            .as_ref()
            .zip(tokens["access_token"].as_str());
        if let Some((url, access_token)) = source.filter(|_| claims.is_incomplete()) {
            let user_info = self
                .user_info(url, access_token)
                .await
                .map_err(|error| match error {
                    LoginError::Unavailable(cause) => LoginError::Unavailable(format!(
                        "the user's name or groups could not be read from UserInfo: {cause}"
                    )),
                    other => other,
                });
            if let Some(user_info) = user_info? {
                claims.add_user_info(user_info)?;
            }
        }
        claims.identity()
    }

    async fn request_tokens(
        &self,
        metadata: &Metadata,
        form: &[(&str, &str)],
    ) -> Result<Answer, LoginError> {
        let id = self.options.client_id.as_str();
        let post = || self.issuer.http.post(&metadata.token_endpoint);
        let Some(secret) = self.options.client_secret.as_deref() else {
            return Answer::to(post().form(&[form, &[("client_id", id)]].concat())).await;
        };
        let supported = &metadata.token_endpoint_auth_methods_supported;
        let offers_basic = supported.is_empty()
            || supported
                .iter()
                .any(|method| method == "client_secret_basic");
        if self
            .options
            .client_auth
            .map_or(offers_basic, |chosen| chosen == ClientAuth::Basic)
        {
            let answer = Answer::to(
                post()
                    .basic_auth(form_encoded(id), Some(form_encoded(secret)))
                    .form(form),
            )
            .await?;
            // The metadata lists what the provider can do, but a client may be registered for only
            // one method.
            let is_wrong_method = answer.status == StatusCode::UNAUTHORIZED
                || answer
                    .object()
                    .is_some_and(|body| body["error"] == "invalid_client");
            if self.options.client_auth.is_some() || !is_wrong_method {
                return Ok(answer);
            }
        }
        Answer::to(post().form(&[form, &[("client_id", id), ("client_secret", secret)]].concat()))
            .await
    }

    /// The UserInfo response. It is `None` if the provider does not serve this client, as AD FS
    /// does where the access token is for another resource. Any other failure is an error, because
    /// a session would lack its groups for hours.
    async fn user_info(&self, url: &str, access_token: &str) -> Result<Option<Value>, LoginError> {
        let answer = Answer::to(self.issuer.http.get(url).bearer_auth(access_token)).await?;
        if answer.is_refusal() {
            tracing::warn!(
                url,
                status = answer.status.as_u16(),
                "OIDC UserInfo refused the access token; the login has only the ID token's claims"
            );
            return Ok(None);
        }
        let signed = || {
            self.issuer
                .signed_claims(std::str::from_utf8(&answer.body).ok()?.trim())
                .ok()
        };
        answer
            .object()
            .or_else(signed)
            .filter(|_| answer.status.is_success())
            .map(Some)
            .ok_or_else(|| answer.unusable())
    }
}

fn nonce(verifier: &str) -> String {
    challenge(&format!("nonce {verifier}"))
}

/// OAuth encodes the client's id and secret as form values before it uses them for basic
/// authentication.
fn form_encoded(text: &str) -> String {
    text.bytes()
        .map(|b| {
            if b.is_ascii_alphanumeric() || b"-._*".contains(&b) {
                char::from(b).to_string()
            } else {
                format!("%{b:02X}")
            }
        })
        .collect()
}
