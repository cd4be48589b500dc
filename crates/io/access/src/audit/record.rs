//! One line of the audit log. `date`, `action`, `resource`, `token` and `user` are as in Kong Mesh.

use ikada_model::{Key, Kind, Timestamp, escape::escape_json, kinds::access::Access};
use serde::{Serialize, Serializer};
use serde_json::Value;

/// The longest text from a request that a record repeats, in bytes.
const MAX_TEXT: usize = 1024;
/// The most bytes of a user's groups, and of a token's claims.
const MAX_LIST: usize = 4096;

/// What a record is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// An action that rules can name.
    Access(Access),
    /// A request below `/cluster` or `/zone`.
    AdministerCluster,
    /// The start of a session, or a credential that was rejected.
    Login,
    /// The end of a session.
    Logout,
    /// Records are missing in this file.
    Gap,
}

impl Serialize for Activity {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(match self {
            Activity::Access(access) => access.as_str(),
            Activity::AdministerCluster => "ADMINISTER_CLUSTER",
            Activity::Login => "LOGIN",
            Activity::Logout => "LOGOUT",
            Activity::Gap => "GAP",
        })
    }
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It was allowed.
    Allowed,
    /// It was denied.
    Denied,
    /// This node does not know what happened.
    Unknown,
}

/// A resource, or with empty parts a list of them.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ResourceId<'a> {
    /// Its name.
    #[serde(skip_serializing_if = "is_empty", serialize_with = "bounded")]
    pub name: &'a str,
    /// Its mesh.
    #[serde(skip_serializing_if = "is_empty", serialize_with = "bounded")]
    pub mesh: &'a str,
    /// Its kind.
    #[serde(rename = "type", serialize_with = "kind_name")]
    pub kind: Kind,
}

impl<'a> From<&'a Key> for ResourceId<'a> {
    fn from(key: &'a Key) -> Self {
        ResourceId {
            name: &key.name,
            mesh: &key.mesh,
            kind: key.kind,
        }
    }
}

/// Who acted.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Actor<'a> {
    /// The user's name.
    #[serde(serialize_with = "bounded")]
    pub name: &'a str,
    /// The user's groups.
    #[serde(serialize_with = "first_groups")]
    pub groups: &'a [String],
}

impl Actor<'_> {
    pub(super) fn is_authenticated(self) -> bool {
        self.groups
            .iter()
            .any(|group| group == "mesh-system:authenticated")
    }
}

/// A token that was generated. The token itself is never recorded.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    /// The id by which it can be revoked.
    pub id: String,
    /// When it expires.
    pub expires_at: Timestamp,
    /// What it allows.
    #[serde(serialize_with = "bounded_claims")]
    pub claims: Value,
}

impl Token {
    /// Describes a JWT that the caller has issued or verified.
    pub fn of(jwt: &str) -> Option<Token> {
        let Value::Object(mut claims) = ikada_pki::token::unverified_claims(jwt)? else {
            return None;
        };
        let [id, expires, ..] =
            ["jti", "exp", "nbf", "iat"].map(|name| claims.remove(name).unwrap_or_default());
        let expires_at = Timestamp(expires.as_i64().unwrap_or(0).saturating_mul(1_000_000_000));
        let claims = claims
            .into_iter()
            .filter(|(_, value)| *value != "")
            .map(|(name, value)| (name.to_ascii_lowercase(), value))
            .collect();
        Some(Token {
            id: id
                .as_str()
                .unwrap_or_default()
                .chars()
                .take(MAX_TEXT)
                .collect(),
            expires_at,
            claims,
        })
    }
}

/// One action.
#[derive(Clone, Debug, Serialize)]
pub struct Record<'a> {
    /// What was done or tried.
    pub action: Activity,
    /// The resource that it applied to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<ResourceId<'a>>,
    /// The mesh of an action without a resource.
    #[serde(skip_serializing_if = "is_empty", serialize_with = "bounded")]
    pub mesh: &'a str,
    /// The token that was generated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// Who acted, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Actor<'a>>,
    /// How it ended.
    pub result: Outcome,
    /// Why it was denied, or the author's note on a change.
    #[serde(skip_serializing_if = "is_empty", serialize_with = "bounded")]
    pub reason: &'a str,
    /// The method and path of the request.
    #[serde(skip_serializing_if = "is_empty", serialize_with = "bounded")]
    pub request: &'a str,
    /// The client's address.
    #[serde(skip_serializing_if = "is_empty", serialize_with = "bounded")]
    pub address: &'a str,
    /// The revision of a change. It is the same in the files of all nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

impl Record<'_> {
    /// A record without details.
    pub fn new(action: Activity, result: Outcome) -> Self {
        Record {
            action,
            resource: None,
            mesh: "",
            token: None,
            user: None,
            result,
            reason: "",
            request: "",
            address: "",
            revision: None,
        }
    }

    /// The mesh that a rule's `mesh` is compared with.
    pub(super) fn owning_mesh(&self) -> Option<&str> {
        let mesh = match self.resource {
            Some(ResourceId {
                kind: Kind::Mesh | Kind::MeshInsight,
                name,
                ..
            }) => name,
            Some(resource) => resource.mesh,
            None => self.mesh,
        };
        Some(mesh).filter(|mesh| !mesh.is_empty())
    }

    pub(super) fn line(&self, date: Timestamp, node: &str) -> String {
        #[derive(Serialize)]
        struct Line<'a> {
            date: Timestamp,
            #[serde(flatten)]
            record: &'a Record<'a>,
            node: &'a str,
        }
        escape_json(
            &serde_json::to_string(&Line {
                date,
                record: self,
                node,
            })
            .unwrap_or_default(),
        )
        .into_owned()
            + "\n"
    }
}

fn is_empty(text: &&str) -> bool {
    text.is_empty()
}

fn bounded<S: Serializer>(text: &&str, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&text[..text.floor_char_boundary(MAX_TEXT)])
}

/// Writes the groups that fit, and then the number of the others.
fn first_groups<S: Serializer>(groups: &&[String], out: S) -> Result<S::Ok, S::Error> {
    let sizes = groups.iter().scan(0, |size, group| {
        *size += group.len() + 3;
        Some(*size)
    });
    let (shown, others) = groups.split_at(sizes.take_while(|size| *size <= MAX_LIST).count());
    let more = (!others.is_empty()).then(|| format!("and {} more", others.len()));
    out.collect_seq(shown.iter().chain(&more))
}

/// Long claims are replaced by the start of their text.
fn bounded_claims<S: Serializer>(claims: &Value, out: S) -> Result<S::Ok, S::Error> {
    match claims.to_string() {
        text if text.len() > MAX_LIST => {
            out.collect_map([("truncated", &text[..text.floor_char_boundary(MAX_LIST)])])
        }
        _ => claims.serialize(out),
    }
}

fn kind_name<S: Serializer>(kind: &Kind, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(kind.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_record_is_bounded_and_has_no_character_that_controls_a_terminal() {
        let long = "\u{9b}2J\u{202e}".repeat(100_000);
        let groups: Vec<String> = (0..100_000).map(|n| n.to_string()).collect();
        let record = Record {
            resource: Some(ResourceId {
                name: &long,
                mesh: &long,
                kind: Kind::Secret,
            }),
            user: Some(Actor {
                name: &long,
                groups: &groups,
            }),
            token: Some(Token {
                id: String::new(),
                expires_at: Timestamp(0),
                claims: json!({"groups": groups}),
            }),
            reason: &long,
            request: &long,
            ..Record::new(Activity::Login, Outcome::Denied)
        };
        let line = record.line(Timestamp(0), "n");
        assert!(
            line.len() < 32 << 10 && line.is_ascii(),
            "{} bytes",
            line.len()
        );
        let read: Value = serde_json::from_str(&line).unwrap();
        assert!(
            long.starts_with(read["user"]["name"].as_str().unwrap())
                && line.contains(" more\"]")
                && line.contains("truncated")
        );
    }
}
