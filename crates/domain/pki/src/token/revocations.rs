//! Lists of revoked tokens. An entry revokes the token whose id it contains, however the id is
//! written.

use super::unverified_claims;
use std::collections::BTreeSet;
use uuid::Uuid;

const HOW: &str =
    "write the ids (`jti`) of the tokens with commas, blanks or new lines between them";

/// One entry of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevocationEntry {
    /// An id as Ikada and Kuma issue it: a UUID in lower case.
    Id,
    /// Such an id in another form, such as in capitals or behind `jti=`. Kuma does not recognize
    /// it.
    Reformatted {
        /// The id in its usual form.
        id: String,
    },
    /// A whole token.
    Token {
        /// Its `jti`, if it has one that can be read.
        id: Option<String>,
        /// Its payload. The signature is not checked.
        claims: serde_json::Value,
    },
    /// It has the shape of a UUID but is none, as when a character was lost in copying.
    DamagedId,
    /// Anything else. Only a token of another issuer can have such an id.
    Other,
}

/// The UUID in an entry, with or without its hyphens.
fn uuid_in(entry: &str) -> Option<Uuid> {
    let mut runs = entry.split(|c: char| !c.is_ascii_hexdigit() && c != '-');
    runs.find_map(|run| Uuid::try_parse(run.trim_matches('-')).ok())
}

/// How many tokens and ids an entry has. Token files end without a new line, so `cat` joins them
/// into one entry.
fn count_in(entry: &str) -> usize {
    // A signature can begin like a payload, but no dot follows it.
    let tokens = entry
        .rsplit_once('.')
        .map_or(0, |(signed, _)| signed.matches(".eyJ").count());
    tokens
        + entry
            .as_bytes()
            .windows(36)
            .filter(|text| Uuid::try_parse_ascii(text).is_ok())
            .count()
}

impl RevocationEntry {
    fn read(entry: &str) -> RevocationEntry {
        // Every token begins with `{"` in base64.
        if let Some(token) = entry
            .find("eyJ")
            .and_then(|at| entry.get(at..))
            .filter(|token| token.len() > 40)
        {
            let claims = unverified_claims(token).unwrap_or_default();
            return RevocationEntry::Token {
                id: claims["jti"]
                    .as_str()
                    .filter(|id| !id.is_empty())
                    .map(str::to_owned),
                claims,
            };
        }
        match uuid_in(entry).map(|id| id.to_string()) {
            Some(id) if id == entry => RevocationEntry::Id,
            Some(id) => RevocationEntry::Reformatted { id },
            None if entry.len() > 24
                && entry.split('-').count() == 5
                && entry.chars().all(|c| c.is_ascii_hexdigit() || c == '-') =>
            {
                RevocationEntry::DamagedId
            }
            None => RevocationEntry::Other,
        }
    }
}

fn split(text: &str) -> impl Iterator<Item = &str> {
    let between = |c: char| {
        c == ',' || c.is_whitespace() || matches!(c, '\u{feff}' | char::REPLACEMENT_CHARACTER)
    };
    text.split(between).filter(|entry| !entry.is_empty())
}

/// Why a revocation list is rejected. It never contains a token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RevocationListError {
    #[error("is no text in UTF-8: {HOW}")]
    NotUtf8,
    #[error("entry {number} has several tokens or ids without a separator: {HOW}")]
    MissingSeparator { number: usize },
    #[error("entry {number} is a token without a readable id: {HOW}")]
    TokenWithoutId { number: usize },
    #[error("entry {number} has other text around a token: {HOW}")]
    TextAroundToken { number: usize },
    #[error("\"{entry:.64}\" is not a complete id, which has 36 characters: {HOW}")]
    IncompleteId { entry: String },
    #[error("\"{entry}\" is no id of a token: {HOW}")]
    NotAnId { entry: String },
}

/// Ids of revoked tokens.
#[derive(Debug, Clone, Default)]
pub struct Revocations(BTreeSet<String>);

impl Revocations {
    /// Reads a revocation secret's data: `jti`s with commas or white space between them. May be
    /// called for several secrets. Whatever an editor adds at the start of a file or at the end of
    /// lines does not bring a token back to life.
    pub fn add(&mut self, data: impl AsRef<[u8]>) {
        let text: String = String::from_utf8_lossy(data.as_ref())
            .chars()
            .filter(|c| *c != '\0')
            .collect();
        for entry in split(&text) {
            self.0.insert(entry.to_owned());
            self.0.extend(
                entry
                    .strip_prefix("jti=")
                    .filter(|id| !id.is_empty())
                    .map(str::to_owned),
            );
            if let RevocationEntry::Reformatted { id }
            | RevocationEntry::Token { id: Some(id), .. } = RevocationEntry::read(entry)
            {
                self.0.insert(id);
            }
        }
        // An id of a foreign issuer may have a blank in it: between commas it counts as a whole,
        // too.
        self.0.extend(
            text.split(',')
                .map(str::trim)
                .filter(|id| !id.is_empty())
                .map(str::to_owned),
        );
    }

    /// The entries of a list, in order.
    pub fn entries(text: &str) -> impl Iterator<Item = RevocationEntry> {
        split(text).map(RevocationEntry::read)
    }

    /// Whether data that is to be stored says what it revokes.
    ///
    /// # Errors
    /// An entry can revoke nothing.
    pub fn check(data: &[u8]) -> Result<(), RevocationListError> {
        let text = std::str::from_utf8(data).map_err(|_| RevocationListError::NotUtf8)?;
        let is_id_character = |c: char| c.is_ascii_alphanumeric() || "-_.:/+=@~".contains(c);
        for (entry, number) in split(text).zip(1..) {
            if count_in(entry) > 1 {
                return Err(RevocationListError::MissingSeparator { number });
            }
            let is_plain = entry.chars().all(is_id_character);
            match RevocationEntry::read(entry) {
                RevocationEntry::Token { id: None, .. } => {
                    return Err(RevocationListError::TokenWithoutId { number });
                }
                RevocationEntry::Token { .. } if !is_plain => {
                    return Err(RevocationListError::TextAroundToken { number });
                }
                RevocationEntry::DamagedId => {
                    return Err(RevocationListError::IncompleteId {
                        entry: entry.to_owned(),
                    });
                }
                _ if !is_plain => {
                    let shown: String = entry
                        .chars()
                        .take(64)
                        .flat_map(char::escape_debug)
                        .collect();
                    return Err(RevocationListError::NotAnId { entry: shown });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether this token id is revoked.
    pub fn contains(&self, id: &str) -> bool {
        self.0.contains(id) || Uuid::try_parse(id).is_ok_and(|id| self.0.contains(&id.to_string()))
    }
}
