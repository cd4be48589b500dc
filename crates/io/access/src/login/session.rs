//! Sessions are stored in the replicated state, so that every node knows them and a logout applies
//! on all nodes.
//!
//! A session token is `ikada-session.VERIFIER.CODE`. The client chooses the verifier, and the
//! control plane chooses the code after the login. Neither part is of use alone, so the code can
//! travel through a browser. The state holds only a hash of both.
//!
//! A login with a pasted token stores that token, encrypted with a key that follows from the
//! session token. Each request verifies it again, so that its expiry and revocation apply. Neither
//! the state nor the cookie reveals it alone.
//!
//! If no session can be stored, as without a quorum, the cookie itself carries the pasted token and
//! an expiry, sealed with a secret of the nodes. No logout can end that login, so it must be short.

use super::{Identity, challenge};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ikada_model::{Json, Key, Kind, Labels, Resource};
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::cmp::Reverse;

/// The start of every session token.
pub const TOKEN_PREFIX: &str = "ikada-session.";
/// The start of a token that carries its session.
pub const SEALED_PREFIX: &str = "ikada-sealed.";
/// The start of the names of the Config resources that hold sessions.
const NAME_PREFIX: &str = "ikada-session-";
/// A further login ends the user's session that expires first.
const MAX_PER_USER: usize = 20;
/// A further login ends the session that expires first.
const MAX_SESSIONS: usize = 10_000;
/// The most sessions that one login deletes.
const MAX_DELETED: usize = 200;

#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    origin: Origin,
    user: Identity,
}

/// What has confirmed the user of a session.
#[derive(Clone, Serialize, Deserialize)]
pub struct Origin {
    /// A change of the provider ends the sessions of the former one. It is empty for a pasted
    /// token, so that a release which would not verify that token rejects the session.
    issuer: String,
    /// The nonce and the encrypted token, in base64url.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pasted: Option<String>,
}

impl Origin {
    /// A login at this OIDC provider.
    pub fn provider(issuer: &str) -> Origin {
        Origin {
            issuer: issuer.to_owned(),
            pasted: None,
        }
    }

    /// A login with a pasted token. It is `None` if the cryptographic library fails.
    pub fn pasted(pasted: &str, session_token: &str) -> Option<Origin> {
        Some(Origin {
            issuer: String::new(),
            pasted: Some(seal(pasted, session_token.as_bytes())?),
        })
    }
}

fn cipher(secret: &[u8]) -> Option<RandomizedNonceKey> {
    let key = ikada_pki::sha256(&[b"pasted token of ".as_slice(), secret].concat());
    RandomizedNonceKey::new(&AES_256_GCM, &key).ok()
}

/// The nonce and the encrypted text, in base64url.
fn seal(text: &str, secret: &[u8]) -> Option<String> {
    let mut text = text.as_bytes().to_vec();
    let nonce = cipher(secret)?
        .seal_in_place_append_tag(Aad::empty(), &mut text)
        .ok()?;
    let nonce: &[u8; NONCE_LEN] = nonce.as_ref();

    Some(URL_SAFE_NO_PAD.encode([nonce.as_slice(), text.as_slice()].concat()))
}

fn open(sealed: &str, secret: &[u8]) -> Option<String> {
    let mut sealed = URL_SAFE_NO_PAD.decode(sealed).ok()?;
    let (nonce, text) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
    let text = cipher(secret)?
        .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), text)
        .ok()?;

    String::from_utf8(text.to_vec()).ok()
}

fn read(resource: &Resource) -> Option<Stored> {
    serde_json::from_str(resource.spec.parsed()["config"].as_str()?).ok()
}

fn key(challenge: &str, code: &str) -> Key {
    let hash = hex::encode(ikada_pki::sha256(format!("{challenge}.{code}").as_bytes()));
    Key::new(Kind::Config, "", &format!("{NAME_PREFIX}{hash}"))
}

fn all(world: &World) -> impl Iterator<Item = (&Key, Option<Stored>)> {
    world
        .list(Kind::Config)
        .filter(|r| r.name().starts_with(NAME_PREFIX))
        .map(|r| (&r.key, read(r)))
}

/// Joins the two parts of a token.
pub fn token(verifier: &str, code: &str) -> String {
    format!("{TOKEN_PREFIX}{verifier}.{code}")
}

/// Where the session of a token is stored. It is `None` for other kinds of token.
pub fn key_of(token: &str) -> Option<Key> {
    let (verifier, code) = token.strip_prefix(TOKEN_PREFIX)?.split_once('.')?;
    Some(key(&challenge(verifier), code))
}

/// The user of a session from this provider, unless it has expired. `now` is in seconds since 1970.
pub fn find(world: &World, key: &Key, issuer: &str, now: u64) -> Option<Identity> {
    read(world.get(key)?)
        .filter(|stored| stored.origin.issuer == issuer && stored.user.expires > now)
        .map(|stored| stored.user)
}

/// The token with which a session was started. The caller must verify it.
pub struct Pasted {
    /// The token.
    pub token: String,
    /// When the session ends, in seconds since 1970.
    pub expires: u64,
}

impl Pasted {
    /// A token that carries this session. It is `None` if the cryptographic library fails.
    pub fn seal(&self, secret: &[u8]) -> Option<String> {
        let sealed = seal(&format!("{} {}", self.expires, self.token), secret)?;
        Some(format!("{SEALED_PREFIX}{sealed}"))
    }

    /// The session in a token that was sealed with this secret, unless it has expired.
    pub fn open(sealed: &str, secret: &[u8], now: u64) -> Option<Pasted> {
        let text = open(sealed.strip_prefix(SEALED_PREFIX)?, secret)?;
        let (expires, token) = text.split_once(' ')?;

        Some(Pasted {
            token: token.to_owned(),
            expires: expires.parse().ok().filter(|expires| *expires > now)?,
        })
    }
}

/// The pasted token of a stored session that has not expired.
pub fn find_pasted(world: &World, session_token: &str, now: u64) -> Option<Pasted> {
    let stored = read(world.get(&key_of(session_token)?)?).filter(|it| it.user.expires > now)?;

    Some(Pasted {
        token: open(&stored.origin.pasted?, session_token.as_bytes())?,
        expires: stored.user.expires,
    })
}

/// The operations that start a session. They also delete expired sessions, and those above the
/// limits.
pub fn start(
    world: &World,
    challenge: &str,
    code: &str,
    origin: Origin,
    user: &Identity,
    now: u64,
) -> Vec<Op> {
    let mut others: Vec<(&Key, Option<Identity>)> = all(world)
        .map(|(key, stored)| (key, stored.map(|stored| stored.user)))
        .collect();
    others.sort_by_key(|(_, other)| Reverse(other.as_ref().map(|other| other.expires)));
    let mut kept = 1;
    let mut own = 1;
    let mut ops = Vec::new();
    for (key, other) in others {
        let live = other.filter(|other| other.expires > now);
        own += usize::from(live.as_ref().is_some_and(|other| other.name == user.name));
        if live.is_some_and(|other| other.name != user.name || own <= MAX_PER_USER)
            && kept < MAX_SESSIONS
        {
            kept += 1;
        } else if ops.len() < MAX_DELETED {
            ops.push(end(key.clone()));
        }
    }
    let stored = json!(Stored {
        origin,
        user: user.clone()
    })
    .to_string();
    ops.push(Op::Put(Put::new(
        key(challenge, code),
        Labels::new(),
        Json::from_value(&json!({ "config": stored })),
    )));
    ops
}

/// The operation that ends a session, if it exists.
pub fn end(key: Key) -> Op {
    Op::Delete {
        key,
        expect: Expect::Any,
    }
}

/// The operations that end all sessions of a user.
pub fn end_all(world: &World, name: &str) -> Vec<Op> {
    let own = all(world).filter(|(_, stored)| {
        stored
            .as_ref()
            .is_some_and(|stored| stored.user.name == name)
    });
    own.map(|(key, _)| end(key.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_world::{Command, EntryMeta};

    fn apply(world: &World, ops: Vec<Op>) -> World {
        let index = world.index() + 1;
        world
            .apply(
                EntryMeta {
                    index,
                    time: Default::default(),
                },
                &Command {
                    id: u128::from(index).to_be_bytes(),
                    ops,
                },
            )
            .0
    }

    fn login(world: &World, name: &str, verifier: &str, now: u64) -> World {
        let user = Identity {
            name: name.into(),
            groups: Vec::new(),
            expires: now + 100,
        };
        let origin = Origin::provider("issuer");
        apply(
            world,
            start(world, &challenge(verifier), "code", origin, &user, now),
        )
    }

    fn user(world: &World, verifier: &str, now: u64) -> Option<String> {
        find(
            world,
            &key_of(&token(verifier, "code")).unwrap(),
            "issuer",
            now,
        )
        .map(|user| user.name)
    }

    #[test]
    fn a_session_needs_both_parts_and_expires() {
        let world = login(&World::empty(), "ann", "v", 0);
        assert_eq!(
            (user(&world, "v", 99).as_deref(), user(&world, "v", 100)),
            (Some("ann"), None)
        );
        assert_eq!(user(&world, &challenge("v"), 0), None);
        assert_eq!(
            find(&world, &key_of(&token("v", "other")).unwrap(), "issuer", 0),
            None
        );
        assert_eq!(
            find(
                &world,
                &key_of(&token("v", "code")).unwrap(),
                "another issuer",
                0
            ),
            None
        );
        assert_eq!(
            login(&world, "bob", "w", 100).len(),
            1,
            "a login deletes expired sessions"
        );
    }

    #[test]
    fn a_pasted_token_is_stored_encrypted_and_counts_for_no_provider() {
        let session = token("v", "code");
        let key = key_of(&session).unwrap();
        let ann = Identity {
            name: "ann".into(),
            groups: Vec::new(),
            expires: 100,
        };
        let origin = Origin::pasted("the.user.token", &session).unwrap();
        let empty = World::empty();

        let world = apply(
            &empty,
            start(&empty, &challenge("v"), "code", origin, &ann, 0),
        );

        assert_eq!(
            find_pasted(&world, &session, 99).unwrap().token,
            "the.user.token"
        );
        assert!(find_pasted(&world, &session, 100).is_none());
        assert!(find_pasted(&world, &token("v", "other"), 0).is_none());
        assert_eq!(find(&world, &key, "issuer", 0), None);
        let stored = world.get(&key).unwrap().spec.parsed().to_string();
        assert!(!stored.contains("the.user.token"), "{stored}");
    }

    #[test]
    fn a_sealed_session_needs_its_secret_and_expires() {
        let pasted = Pasted {
            token: "the.user.token".into(),
            expires: 100,
        };

        let sealed = pasted.seal(b"secret").unwrap();

        let opened = Pasted::open(&sealed, b"secret", 99).unwrap();
        assert_eq!(opened.token, pasted.token);
        assert!(Pasted::open(&sealed, b"secret", 100).is_none());
        assert!(Pasted::open(&sealed, b"another", 0).is_none());
        assert!(Pasted::open(&sealed[..sealed.len() - 4], b"secret", 0).is_none());
    }

    #[test]
    fn a_session_of_a_provider_is_stored_as_every_release_reads_it() {
        let world = login(&World::empty(), "ann", "v", 0);

        let key = key_of(&token("v", "code")).unwrap();
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(
                world.get(&key).unwrap().spec.parsed()["config"]
                    .as_str()
                    .unwrap()
            )
            .unwrap(),
            json!({"issuer": "issuer", "user": {"name": "ann", "groups": [], "expires": 100}})
        );
    }

    #[test]
    fn many_logins_end_only_the_oldest_sessions_of_that_user() {
        let world = (1..=25).fold(login(&World::empty(), "bob", "b", 0), |world, n| {
            login(&world, "ann", &n.to_string(), n)
        });
        assert_eq!(world.len(), MAX_PER_USER + 1);
        assert_eq!(
            [
                user(&world, "b", 30),
                user(&world, "5", 30),
                user(&world, "6", 30)
            ]
            .map(|name| name.is_some()),
            [true, false, true]
        );
        assert_eq!(apply(&world, end_all(&world, "ann")).len(), 1);
    }
}
