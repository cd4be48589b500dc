//! The proxy's token.
//!
//! With `dpServer.authn.enableReloadableTokens`, Envoy reads the token from a file for each stream
//! and sends the bytes as they are. A final line break or a byte order mark then fails every
//! stream. So Envoy gets a clean copy in the work directory, which follows the user's file.
//!
//! A renewed token is saved in the state directory. It replaces the user's only if it has the same
//! id, so a new token in the user's file wins.
//!
//! A token of a new key is used only once it is saved, because its use tells a rotation that the
//! old key can go.

use crate::host::{
    lasting,
    workdir::{WorkDir, write_secret},
};
use anyhow::{Context, ensure};
use ikada_dp_common::{input::read_file, logging::ThrottledWarning};
use ikada_enroll::check_in::{RENEW_FOR, may_renew_as};
use ikada_pki::token::{key_id, unverified_claims};
use parking_lot::Mutex;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::Notify;

/// The file in the work directory that Envoy reads.
pub const COPY: &str = "ikada-dp.token";
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The renewed token's file in the state directory.
pub const RENEWED_FILE: &str = "token";

/// The `iat` and `exp` of a token, in seconds since the epoch.
#[derive(Clone, Copy)]
pub struct Lifetime {
    issued: u64,
    expires: u64,
}

impl Lifetime {
    pub fn of_renewable(token: &str) -> Option<Lifetime> {
        let claims = unverified_claims(token).filter(|claims| claims.get(RENEW_FOR).is_some())?;
        Some(Lifetime {
            issued: claims["iat"].as_u64()?,
            expires: claims["exp"].as_u64()?,
        })
    }

    pub fn length(self) -> Duration {
        Duration::from_secs(self.expires.saturating_sub(self.issued))
    }

    /// A token is renewed after a tenth of its life, so a machine can be off for most of it.
    pub fn is_due(self, now: SystemTime) -> bool {
        let now = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        now.saturating_sub(self.issued) >= self.length().as_secs() / 10
    }
}

/// The token's `jti`.
pub fn id(token: &str) -> Option<String> {
    Some(unverified_claims(token)?["jti"].as_str()?.to_owned())
}

/// The name that the token is bound to.
pub fn name(token: &str) -> Option<String> {
    Some(
        unverified_claims(token)?["Name"]
            .as_str()
            .filter(|name| !name.is_empty())?
            .to_owned(),
    )
}

/// Returns `renewed` if it is a renewal of `token`, and otherwise `token`.
pub fn newest(token: String, renewed: Option<String>) -> String {
    // A later token may end sooner, if the control plane has got a limit meanwhile.
    let order = |token: &str| {
        Lifetime::of_renewable(token).map(|lifetime| (lifetime.issued, lifetime.expires))
    };
    // A clone's token replaces that of its original, whenever that ends.
    let is_newer = |renewed: &str| match name(&token)
        .zip(name(renewed))
        .filter(|(old, new)| old != new)
    {
        Some((old, new)) => may_renew_as(&old, &new),
        None => order(renewed) > order(&token),
    };
    renewed
        .filter(|renewed| id(renewed) == id(&token) && is_newer(renewed))
        .unwrap_or(token)
}

/// Where the token comes from.
#[derive(Clone, Default)]
pub struct TokenSettings {
    pub is_from_login: bool,
    pub file: Option<PathBuf>,
    pub value: Option<String>,
    /// A renewed token is kept here.
    pub state_dir: Option<PathBuf>,
}

#[derive(Clone, Default)]
pub struct Token {
    value: Arc<Mutex<String>>,
    /// A renewal that has yet to be saved.
    unsaved: Arc<Mutex<Option<String>>>,
    /// The file that Envoy reads.
    pub copy: PathBuf,
    source: Option<PathBuf>,
    renewed: Option<PathBuf>,
    is_from_login: bool,
    /// Signals that the next login is due early.
    pub login_request: Arc<Notify>,
}

fn cleaned(text: &str, origin: &dyn std::fmt::Display) -> anyhow::Result<String> {
    ensure!(!text.trim().is_empty(), "the token in {origin} is empty");
    Ok(text.trim().to_owned())
}

fn read(path: &Path) -> anyhow::Result<String> {
    cleaned(&read_file(path, "token")?, &path.display())
}

impl Token {
    /// Reads the token and writes its copy. Returns `None` if the flags give no token.
    pub fn load(settings: &TokenSettings, dir: &WorkDir) -> anyhow::Result<Option<Token>> {
        if settings.is_from_login {
            // The last login has left it, so a reload does not depend on the cloud once it has
            // begun. A proxy that starts from its saved configuration may not have logged in.
            let copy = dir.path().join(COPY);
            return Ok(Some(Token {
                value: Arc::new(Mutex::new(read(&copy).unwrap_or_default())),
                copy,
                is_from_login: true,
                ..Token::default()
            }));
        }
        let value = match (&settings.file, &settings.value) {
            (Some(path), _) => read(path)?,
            (None, Some(token)) => cleaned(token, &"--dataplane-token")?,
            (None, None) => return Ok(None),
        };
        let renewed = settings
            .state_dir
            .as_ref()
            .map(|dir| dir.join(RENEWED_FILE));
        let value = newest(value, renewed.as_ref().and_then(|path| read(path).ok()));
        let copy = dir.write_secret(COPY, value.as_bytes())?;
        Ok(Some(Token {
            copy,
            value: Arc::new(Mutex::new(value)),
            source: settings.file.clone(),
            renewed,
            ..Token::default()
        }))
    }

    pub fn current(&self) -> String {
        self.value.lock().clone()
    }

    /// Whether it comes from a login, and has expired.
    pub fn needs_login(&self) -> bool {
        self.is_from_login && super::login::time_left(&self.current()).is_zero()
    }

    /// Whether no login has succeeded yet.
    pub fn is_missing(&self) -> bool {
        self.value.lock().is_empty()
    }

    /// Takes a renewed token, which [`Token::save`] then saves.
    pub fn renew(&self, renewed: String) {
        let current = self.current();
        let has_same_key = key_id(&renewed) == key_id(&current);
        *self.unsaved.lock() = Some(newest(current, Some(renewed)));
        if has_same_key {
            self.use_renewal();
        }
    }

    /// Whether a renewal has yet to be saved.
    pub fn is_unsaved(&self) -> bool {
        self.unsaved.lock().is_some()
    }

    /// Saves the renewal, if there is one, and switches to it.
    pub fn save(&self) -> anyhow::Result<()> {
        let Some(value) = self.unsaved.lock().clone() else {
            return Ok(());
        };
        let path = self.renewed.as_ref().context("--state-dir is not set")?;
        // The next start would use it, and so confirm the new key.
        ensure!(
            key_id(&value) == key_id(&self.current())
                || lasting::is_lasting(path, self.source.as_deref()),
            "--state-dir is in memory, so a reboot would lose it"
        );
        lasting::save(path, value.as_bytes(), self.source.as_deref())?;

        self.use_renewal();
        *self.unsaved.lock() = None;
        Ok(())
    }

    /// Switches to the renewal, even if it is not saved.
    pub fn use_renewal(&self) {
        let value = newest(self.current(), self.unsaved.lock().clone());
        if value != self.current() {
            tracing::info!(id = id(&value), "renewed the token");
            *self.value.lock() = value;
        }
    }

    /// Switches to the token of a new login. An error means that it is in use, but its copy was not
    /// written.
    pub fn replace(&self, value: String) -> anyhow::Result<()> {
        self.value.lock().clone_from(&value);
        write_secret(&self.copy, value.as_bytes())
    }

    /// Keeps the token and its copy up to date until dropped.
    pub async fn follow(self) {
        let warning = ThrottledWarning::default();
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            if let Err(e) = self.reload() {
                warning.log(format_args!("the previous token stays in use: {e:#}"));
            }
        }
    }

    fn reload(&self) -> anyhow::Result<()> {
        // A pipe can be read only once.
        let Some(source) = self.source.as_ref().filter(|path| path.is_file()) else {
            return Ok(());
        };
        let value = newest(read(source)?, Some(self.current()));
        if value != self.current() {
            write_secret(&self.copy, value.as_bytes())?;
            *self.value.lock() = value;
            tracing::info!(file = %source.display(), "reloaded the token");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    use std::fs;

    fn load(dir: &WorkDir, source: &Path) -> Token {
        let settings = TokenSettings {
            file: Some(source.to_owned()),
            state_dir: Some(dir.path().to_owned()),
            ..TokenSettings::default()
        };
        Token::load(&settings, dir).unwrap().unwrap()
    }

    #[test]
    fn envoy_reads_a_clean_copy_that_follows_the_file() {
        let dir = WorkDir::open(None).unwrap();
        let source = dir.path().join("web.token");
        fs::write(&source, "\u{feff}a.b.c\r\n").unwrap();
        let token = load(&dir, &source);
        assert_eq!(fs::read_to_string(&token.copy).unwrap(), "a.b.c");
        // A file is empty for a moment while a shell rewrites it.
        for (written, is_read, expected) in [("", false, "a.b.c"), ("d.e.f\n", true, "d.e.f")] {
            fs::write(&source, written).unwrap();
            assert_eq!(
                (
                    token.reload().is_ok(),
                    fs::read_to_string(&token.copy).unwrap().as_str()
                ),
                (is_read, expected)
            );
        }
    }

    #[test]
    fn a_token_of_a_new_key_is_used_only_once_it_is_saved() {
        let jwt = |kid: &str, iat: u64| {
            let header = serde_json::json!({"alg": "RS256", "kid": kid});
            let claims = serde_json::json!({"jti": "a", "iat": iat, "exp": 100, RENEW_FOR: 100});
            let [header, claims] =
                [header, claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
            format!("{header}.{claims}.c2ln")
        };
        let dir = WorkDir::open(None).unwrap();
        let source = dir.path().join("web.token");
        fs::write(&source, jwt("1", 0)).unwrap();
        let token = load(&dir, &source);
        let obstacle = dir.path().join(RENEWED_FILE);
        fs::create_dir(&obstacle).unwrap();

        token.renew(jwt("1", 1));
        assert!(token.save().is_err());
        assert_eq!(token.current(), jwt("1", 1));

        token.renew(jwt("2", 2));
        assert!(token.save().is_err());
        assert_eq!(token.current(), jwt("1", 1));

        fs::remove_dir(&obstacle).unwrap();
        token.save().unwrap();
        assert_eq!(token.current(), jwt("2", 2));
        assert_eq!(load(&dir, &source).current(), jwt("2", 2));
    }

    #[test]
    fn a_renewed_token_outlives_a_restart_but_not_another_token() {
        let jwt = |id: &str, exp: u64| {
            format!(
                "h.{}.s",
                URL_SAFE_NO_PAD.encode(
                    serde_json::json!({"jti": id, "iat": 0, "exp": exp, RENEW_FOR: 100})
                        .to_string()
                )
            )
        };
        let dir = WorkDir::open(None).unwrap();
        let source = dir.path().join("web.token");
        fs::write(&source, jwt("a", 100)).unwrap();
        let token = load(&dir, &source);
        token.renew(jwt("a", 200));
        token.save().unwrap();
        token.reload().unwrap();
        assert_eq!(
            [token.current(), load(&dir, &source).current()],
            [jwt("a", 200), jwt("a", 200)]
        );
        fs::write(&source, jwt("b", 50)).unwrap();
        token.reload().unwrap();
        assert_eq!(
            [token.current(), load(&dir, &source).current()],
            [jwt("b", 50), jwt("b", 50)]
        );
        let is_due = |seconds| {
            Lifetime::of_renewable(&jwt("a", 100))
                .unwrap()
                .is_due(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
        };
        assert!(!is_due(9) && is_due(10));
    }
}
