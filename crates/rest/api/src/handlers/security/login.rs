//! Login and logout, for browsers and for `ikadactl login`.
//!
//! A login keeps no state on a node: the attempt travels in a cookie, and the session is
//! replicated. Each step can reach another node.

use crate::base::{
    auth::User,
    body,
    call::Call,
    cookies::{self, PublicUrl, SESSION},
    credential::{self, Credential, LOGIN_TITLE, login_error, seconds},
    error::ApiError,
    origin,
    reply::{Content, Describe, Json, Prepared, Schemas},
};
use axum::response::{IntoResponse, Response};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderValue, StatusCode, header};
use ikada_access::{
    audit::{Activity, Outcome, Record},
    login::{
        Identity, LoginError, Provider, challenge, random_secret,
        session::{self, Origin, Pasted},
    },
};
use ikada_api_types::auth::{EndedSessions, LoginMethods, PastedToken, Principal};
use serde::{Deserialize, Serialize};

const LOGOUT: &str = "Could not log out";
const CALLBACK: &str = "/auth/callback";
/// The time that a user has at the provider, in seconds.
const ATTEMPT_LIFETIME: u64 = 600;
/// The longest that a session with a pasted token lasts, in seconds.
const PASTED_LIFETIME: u64 = 12 * 3600;
/// The same for a session that cannot be stored, and that therefore no logout can end.
const SEALED_LIFETIME: u64 = 15 * 60;
/// The session stores the token, so this bounds its size. A longer cookie may be dropped, too.
const MAX_PASTED: usize = 3800;

/// A redirect of the browser, or a page for the user.
pub struct Redirect;

impl Describe for Redirect {
    fn describe(_: &mut Schemas) -> Vec<Content> {
        vec![
            Content::other("").with_status(StatusCode::SEE_OTHER),
            Content::other("text/plain"),
        ]
    }
}

/// A login between its start and the browser's return from the provider.
#[derive(Serialize, Deserialize)]
struct Attempt {
    /// The PKCE verifier towards the provider.
    verifier: String,
    /// The path to which a browser goes afterwards.
    next: String,
    /// For `ikadactl`: the challenge of its half of the session token, and the loopback port at
    /// which it waits for the other half.
    challenge: Option<String>,
    port: Option<u16>,
}

/// Each attempt has its own cookie, so that logins in several tabs do not disturb each other.
fn attempt_cookie(state: &str) -> String {
    format!(
        "ikada_login_{}",
        state
            .chars()
            .filter(char::is_ascii_alphanumeric)
            .take(12)
            .collect::<String>()
    )
}

fn provider(call: &Call) -> Result<&Provider, ApiError> {
    let off = || {
        ApiError::new(
            StatusCode::NOT_FOUND,
            LOGIN_TITLE,
            "OIDC is not configured: set apiServer.authn.oidc.issuer, or use a user token",
        )
    };
    call.state.options.oidc.as_deref().ok_or_else(off)
}

fn redirect(location: &str) -> Result<Response, ApiError> {
    let mut response = body::nothing(StatusCode::SEE_OTHER);
    response.headers_mut().insert(
        header::LOCATION,
        HeaderValue::from_str(location).map_err(|e| ApiError::internal(LOGIN_TITLE, e))?,
    );
    Ok(response)
}

/// Only a path of this server is a target, so that a login link cannot lead to another site.
fn is_own_path(path: &str) -> bool {
    path.len() <= 1024
        && path.starts_with('/')
        && !path.starts_with("//")
        && path
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'\\')
}

/// The GUI, or without one the page that shows who has logged in.
fn home(call: &Call, url: &PublicUrl) -> String {
    let options = &call.state.options;
    let prefix = url
        .path
        .strip_suffix(options.base_path.trim_end_matches('/'))
        .unwrap_or(&url.path);
    match &options.gui {
        gui if !gui.enabled => format!("{}/who-am-i", url.path),
        gui if gui.root_url.is_some() => format!("{}/", gui.public_path()),
        gui => format!("{prefix}{}/", gui.base_path),
    }
}

/// `GET /auth`
pub async fn methods(call: Call) -> Result<Json<LoginMethods>, ApiError> {
    let options = &call.state.options;
    Ok(Json(LoginMethods {
        login_url: options
            .oidc
            .as_ref()
            .map(|_| PublicUrl::of(options, &call.parts).join("/auth/login")),
        access_type: if options.rbac.is_some() {
            "rbac"
        } else {
            "static"
        }
        .to_owned(),
        anonymous_access: options.anonymous_access.as_str().to_owned(),
    }))
}

/// `GET /auth/login`
pub async fn start(call: Call) -> Result<Prepared<Redirect>, ApiError> {
    let provider = provider(&call)?;
    let url = PublicUrl::of(&call.state.options, &call.parts);
    let next = call
        .query
        .get("next")
        .map_or_else(|| home(&call, &url), str::to_owned);
    if !is_own_path(&next) {
        return Err(ApiError::bad_request(
            "bad request: \"next\" must be a path of this server, such as /gui/",
        ));
    }
    let challenge = call.query.get("challenge").map(str::to_owned);
    if challenge.as_ref().is_some_and(|text| {
        !URL_SAFE_NO_PAD
            .decode(text)
            .is_ok_and(|hash| hash.len() == 32)
    }) {
        return Err(ApiError::bad_request(
            "bad request: \"challenge\" must be a SHA-256 hash in unpadded base64url",
        ));
    }
    let port = call.query.get("port").map(str::parse::<u16>).transpose();
    let port =
        port.map_err(|_| ApiError::bad_request("bad request: \"port\" must be a port number"))?;
    let attempt = Attempt {
        verifier: random_secret(),
        next,
        challenge,
        port,
    };
    let mut response = redirect(
        &provider
            .authorization_url(&url.join(CALLBACK), &attempt.verifier)
            .await
            .map_err(|e| login_error(&e))?,
    )?;
    let value = URL_SAFE_NO_PAD
        .encode(serde_json::to_vec(&attempt).map_err(|e| ApiError::internal(LOGIN_TITLE, e))?);
    url.set_cookie(
        &mut response,
        &attempt_cookie(&Provider::state(&attempt.verifier)),
        &value,
        ATTEMPT_LIFETIME,
    );
    Ok(response.into())
}

/// `GET /auth/callback`
pub async fn callback(call: Call) -> Result<Prepared<Redirect>, ApiError> {
    let url = PublicUrl::of(&call.state.options, &call.parts);
    let state = call.query.get("state").unwrap_or_default();
    let cookie = attempt_cookie(state);
    let stored = cookies::get(&call.parts, &cookie).and_then(|value| {
        serde_json::from_slice::<Attempt>(&URL_SAFE_NO_PAD.decode(value).ok()?).ok()
    });
    let Some(attempt) = stored.filter(|attempt| {
        Provider::state(&attempt.verifier) == state && is_own_path(&attempt.next)
    }) else {
        let detail = format!(
            "this browser has not started this login, or it took more than 10 minutes: start \
             again at {}",
            url.join("/auth/login")
        );
        return Err(ApiError::new(StatusCode::BAD_REQUEST, LOGIN_TITLE, detail));
    };
    let mut response = finish(&call, &url, attempt).await.unwrap_or_else(|error| {
        call.caller.record(Record {
            reason: &error.detail,
            ..Record::new(Activity::Login, Outcome::Denied)
        });
        error.into_response()
    });
    url.set_cookie(&mut response, &cookie, "", 0);
    Ok(response.into())
}

/// Redeems the provider's code, stores the session, and hands it to the browser or to `ikadactl`.
async fn finish(call: &Call, url: &PublicUrl, attempt: Attempt) -> Result<Response, ApiError> {
    let provider = provider(call)?;
    let text = |name: &str| call.query.get(name).unwrap_or_default();
    let Some(code) = call.query.get("code") else {
        return Err(login_error(&LoginError::Rejected(format!(
            "the provider rejected the login: {} {}",
            text("error"),
            text("error_description")
        ))));
    };
    let mut identity = provider
        .redeem(code, &url.join(CALLBACK), &attempt.verifier)
        .await
        .map_err(|e| login_error(&e))?;
    let options = provider.options();
    let now = seconds();
    identity.expires = now.saturating_add(options.session_lifetime.as_secs());
    let verifier = random_secret();
    let code = random_secret();
    let client_half = attempt
        .challenge
        .clone()
        .unwrap_or_else(|| challenge(&verifier));
    let ops = session::start(
        &call.world(),
        &client_half,
        &code,
        Origin::provider(&options.issuer),
        &identity,
        now,
    );
    let caller = call
        .caller
        .as_user(User::authenticated(identity.name, identity.groups));
    caller
        .commit(call.state.replicator.new_id(), ops)
        .await
        .map_err(|e| ApiError::from_store(LOGIN_TITLE, &e))?;
    caller.record(Record::new(Activity::Login, Outcome::Allowed));
    match (attempt.challenge, attempt.port) {
        (Some(_), Some(port)) => redirect(&format!("http://127.0.0.1:{port}/?code={code}")),
        (Some(_), None) => {
            let page = format!(
                "Enter this code in the terminal in which you ran `ikadactl login`. Do not give \
                 it to anybody else.\n\n{code}\n"
            );
            Ok(body::with_type(StatusCode::OK, "text/plain", page))
        }
        (None, _) => {
            let mut response = redirect(&attempt.next)?;
            url.set_cookie(
                &mut response,
                SESSION,
                &session::token(&verifier, &code),
                options.session_lifetime.as_secs(),
            );
            Ok(response)
        }
    }
}

/// The user of a pasted token, and when the session with it must end.
async fn verify_pasted(call: &Call, token: &str) -> Result<(User, u64), ApiError> {
    if token.len() > MAX_PASTED {
        return Err(ApiError::bad_request(format!(
            "bad request: the token must be a JWT of at most {MAX_PASTED} characters"
        )));
    }

    let (user, credential) = Credential::verify(&call.state, token).await?;
    // Sessions would otherwise form chains, which each request has to follow.
    if credential.has_pasted_token() {
        return Err(ApiError::bad_request(
            "bad request: this is the cookie of another login: paste a user token",
        ));
    }

    let latest = seconds().saturating_add(PASTED_LIFETIME);
    Ok((user, credential.expires.unwrap_or(latest).min(latest)))
}

/// `POST /auth/session`: the cookie holds a session token, so that a logout can end the login and
/// leave the pasted token valid. If the session cannot be stored, the login is short, but succeeds:
/// operators need the GUI most when a node has no quorum.
pub async fn with_token(
    call: Call,
    Json(pasted): Json<PastedToken>,
) -> Result<Prepared<Json<Principal>>, ApiError> {
    cookies::check_write(&call.state.options, &call.parts)?;
    let pasted = pasted.token.trim();
    let (user, expires) = verify_pasted(&call, pasted).await.inspect_err(|error| {
        call.caller.record(Record {
            reason: &error.detail,
            ..Record::new(Activity::Login, Outcome::Denied)
        });
    })?;

    let verifier = random_secret();
    let code = random_secret();
    let token = session::token(&verifier, &code);
    let origin = Origin::pasted(pasted, &token)
        .ok_or_else(|| ApiError::internal(LOGIN_TITLE, "the token cannot be encrypted"))?;
    // Each request takes the groups from the token.
    let identity = Identity {
        name: user.name.clone(),
        groups: Vec::new(),
        expires,
    };
    let now = seconds();
    let mut ops = session::start(
        &call.world(),
        &challenge(&verifier),
        &code,
        origin,
        &identity,
        now,
    );
    // No logout could end the session whose cookie this login replaces.
    let replaced = cookies::get(&call.parts, SESSION).filter(|cookie| *cookie != pasted);
    ops.extend(replaced.and_then(session::key_of).map(session::end));

    let principal = Principal {
        name: user.name.clone(),
        groups: user.groups.clone(),
    };
    let caller = call.caller.as_user(user);
    let stored = caller.commit(call.state.replicator.new_id(), ops).await;
    let (token, expires) = if let Err(error) = stored {
        let short = Pasted {
            token: pasted.to_owned(),
            expires: expires.min(now.saturating_add(SEALED_LIFETIME)),
        };
        let sealed = credential::seal(&call.state, &short)
            .filter(|sealed| sealed.len() <= MAX_PASTED)
            .ok_or_else(|| ApiError::from_store(LOGIN_TITLE, &error))?;
        (sealed, short.expires)
    } else {
        (token, expires)
    };
    caller.record(Record::new(Activity::Login, Outcome::Allowed));

    let mut response = body::json(StatusCode::OK, &principal);
    let url = PublicUrl::of(&call.state.options, &call.parts);
    url.set_cookie(&mut response, SESSION, &token, expires.saturating_sub(now));
    Ok(response.into())
}

/// Deletes the session of a token, and returns whether there was one.
async fn end_session(call: &Call, token: &str) -> Result<bool, ApiError> {
    let verified = Credential::verify(&call.state, token).await;
    let Some(key) = session::key_of(token) else {
        return Ok(false);
    };
    if call.state.replicator.world().get(&key).is_none() {
        return match verified {
            Err(error) if error.status.is_server_error() => Err(error),
            _ => Ok(false),
        };
    }

    // A session whose token fails now is ended too, because that token may work again later.
    let caller = verified.map_or_else(
        |_| call.caller.clone(),
        |(user, _)| call.caller.as_user(user),
    );
    caller
        .commit(call.state.replicator.new_id(), vec![session::end(key)])
        .await
        .map_err(|e| ApiError::from_store(LOGOUT, &e))?;
    caller.record(Record::new(Activity::Logout, Outcome::Allowed));
    Ok(true)
}

/// `DELETE /auth/session`: a browser always gets rid of its cookie, even if that is no longer valid
/// or its session cannot be ended.
pub async fn logout(call: Call) -> Result<Prepared<Json<EndedSessions>>, ApiError> {
    let bearer = origin::bearer(&call.parts.headers);
    let token = match bearer {
        Some(token) => token,
        None => cookies::session(&call.state.options, &call.parts)?.unwrap_or_default(),
    };

    let mut result = EndedSessions::default();
    if token.starts_with(session::SEALED_PREFIX) {
        result.warning = Some(format!(
            "This login could not be stored, so it cannot be ended. A copy of its cookie works \
             for at most {} more minutes.",
            SEALED_LIFETIME / 60
        ));
    } else if !token.is_empty() {
        match end_session(&call, token).await {
            Ok(is_ended) => result.ended = usize::from(is_ended),
            Err(error) if bearer.is_some() => return Err(error),
            Err(error) => {
                result.warning = Some(format!(
                    "The session could not be ended: {}. A copy of its cookie works until it \
                     expires, or until `ikadactl logout --user` ends it.",
                    error.detail
                ));
            }
        }
    }

    let mut response = body::json(StatusCode::OK, &result);
    PublicUrl::of(&call.state.options, &call.parts).set_cookie(&mut response, SESSION, "", 0);
    Ok(response.into())
}

/// `DELETE /auth/sessions/{user}`
pub async fn end_sessions(call: Call) -> Result<Json<EndedSessions>, ApiError> {
    let ops = session::end_all(&*call.fresh_world().await?, call.target.param("user"));
    let ended = ops.len();
    if ended > 0 {
        call.caller
            .commit(call.state.replicator.new_id(), ops)
            .await
            .map_err(|e| ApiError::from_store(LOGOUT, &e))?;
    }
    Ok(Json(EndedSessions {
        ended,
        warning: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_leads_only_to_paths_of_this_server() {
        assert!(is_own_path("/gui/meshes?x=1#y") && is_own_path("/"));
        for path in [
            "",
            "gui",
            "//other.example",
            "/\\other.example",
            "https://other.example",
            "/\t/other.example",
            "/a\r\nb: c",
        ] {
            assert!(!is_own_path(path), "{path:?}");
        }
    }
}
