//! Decides whether a signed token belongs to a user of this control plane. A login and a bearer
//! token pass the same checks.

use super::{Identity, LoginError, OidcOptions};
use ikada_model::JsonExt;
use serde_json::Value;

/// Names with this prefix belong to the control plane. A provider cannot hand them out.
const RESERVED: &str = "mesh-system:";
/// The most groups of one user.
const MAX_GROUPS: usize = 500;
/// The longest name of a user or a group, in bytes.
const MAX_NAME: usize = 512;
/// The allowed difference between the clocks of the provider and this node, in seconds.
const LEEWAY: f64 = 30.0;
/// The claims that name the client that a token was issued to: those of OpenID Connect, RFC 9068,
/// Entra ID and Okta.
const PARTY_CLAIMS: [&str; 4] = ["azp", "client_id", "appid", "cid"];
/// A token with one of these claims comes from a person's login.
const LOGIN_CLAIMS: [&str; 4] = ["nonce", "at_hash", "auth_time", "sid"];

/// How a token has arrived.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// The provider has issued it for the login with this nonce.
    Login { nonce: &'a str },
    /// A caller has sent it.
    Bearer,
}

/// The claims of a token that is valid for this control plane.
pub(super) struct Claims<'a> {
    options: &'a OidcOptions,
    token: Value,
    user_info: Value,
}

fn rejected<T>(why: impl Into<String>) -> Result<T, LoginError> {
    Err(LoginError::Rejected(why.into()))
}

/// The items of a list, or a single value.
pub(super) fn values(claim: &Value) -> &[Value] {
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
}

/// Dots in a name lead into nested objects, unless a claim has the whole name.
pub(super) fn claim<'a>(all: &'a Value, name: &str) -> Option<&'a Value> {
    all.get(name).or_else(|| {
        name.split('.')
            .try_fold(all, |object, field| object.get(field))
    })
}

fn is_listed<'a>(value: &Value, mut list: impl Iterator<Item = &'a String>) -> bool {
    list.any(|listed| value == listed)
}

/// Why a signed token is no credential of this issuer now, whoever it is for. `now` is in seconds
/// since 1970.
pub(super) fn fault(token: &Value, issuer: &str, now: f64) -> Option<&'static str> {
    if token["iss"] != issuer {
        return Some("it has another issuer");
    }
    if token["sub"].as_str().is_none_or(str::is_empty) {
        return Some("it has no subject");
    }
    if token["exp"].as_f64().is_none_or(|end| end + LEEWAY < now) {
        return Some("it has expired, or has no expiry");
    }
    if token
        .get("nbf")
        .is_some_and(|start| start.as_f64().is_none_or(|start| start - LEEWAY > now))
    {
        return Some("its validity has not begun; check the clocks");
    }
    // A logout token has the same issuer, audience and subject as an ID token.
    if token.get("events").is_some_and(Value::is_object) {
        return Some("it reports an event, and is not a credential");
    }
    None
}

impl<'a> Claims<'a> {
    /// Checks the issuer, the times, the audience and the party of a signed token. `now` is in
    /// seconds since 1970.
    pub(super) fn validate(
        options: &'a OidcOptions,
        token: Value,
        origin: Origin<'_>,
        now: f64,
    ) -> Result<Claims<'a>, LoginError> {
        let invalid = |why: &str| rejected(format!("the provider's token is not valid: {why}"));
        if let Some(why) = fault(&token, &options.issuer, now) {
            return invalid(why);
        }
        let (other_audiences, other_parties) = match origin {
            Origin::Login { nonce } if token["nonce"] != nonce => {
                return invalid("it belongs to another login");
            }
            Origin::Login { .. } => (&[][..], &[][..]),
            Origin::Bearer => (
                options.audiences.as_slice(),
                options.authorized_parties.as_slice(),
            ),
        };
        let audiences = || other_audiences.iter().chain([&options.client_id]);
        if !values(&token["aud"])
            .iter()
            .any(|audience| is_listed(audience, audiences()))
        {
            return invalid("it has another audience");
        }
        // Where a token names no party, any of its audiences may have obtained it.
        let parties = values(
            PARTY_CLAIMS
                .iter()
                .map(|name| &token[name])
                .find(|party| !party.is_null())
                .unwrap_or(&token["aud"]),
        );
        if let Some(party) = parties
            .iter()
            .find(|party| !is_listed(party, audiences().chain(other_parties)))
        {
            let advice = if matches!(origin, Origin::Bearer) {
                ", which apiServer.authn.oidc.authorizedParties does not list"
            } else {
                ""
            };
            return invalid(&format!(
                "it was issued to {:.200}{advice}",
                party.to_string()
            ));
        }
        Ok(Claims {
            options,
            token,
            user_info: Value::Null,
        })
    }

    /// The first value that is not empty, in the token or else in the UserInfo response.
    fn get(&self, name: &str) -> Option<&Value> {
        let found = [&self.token, &self.user_info].map(|all| claim(all, name));
        found
            .into_iter()
            .flatten()
            .find(|value| !value.is_null() && *value != "" && !values(value).is_empty())
    }

    /// Whether a claim that the settings name is missing. Many providers put only the subject into
    /// the ID token of the code flow.
    pub(super) fn is_incomplete(&self) -> bool {
        let OidcOptions {
            username_claim,
            groups_claim,
            required_claims,
            ..
        } = self.options;
        required_claims
            .keys()
            .chain([username_claim, groups_claim])
            .any(|name| !name.is_empty() && self.get(name).is_none())
    }

    /// Adds the UserInfo response.
    pub(super) fn add_user_info(&mut self, user_info: Value) -> Result<(), LoginError> {
        if user_info["sub"] != self.token["sub"] {
            return rejected(
                "the provider's UserInfo response is not about the user of the ID token",
            );
        }
        self.user_info = user_info;
        Ok(())
    }

    /// The user, if the settings admit them.
    pub(super) fn identity(&self) -> Result<Identity, LoginError> {
        let name = self.name()?;
        let groups = self.groups()?;
        for (claim, wanted) in &self.options.required_claims {
            let text = |value: &Value| {
                value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned)
            };
            if !self.get(claim).is_some_and(|found| {
                values(found)
                    .iter()
                    .any(|value| wanted.contains(&text(value)))
            }) {
                return rejected(format!(
                    "the claim {claim:?} of {name:?} has no value that \
                     apiServer.authn.oidc.requiredClaims lists"
                ));
            }
        }
        let required = &self.options.required_groups;
        if !required.is_empty() && !groups.iter().any(|group| required.contains(group)) {
            return rejected(format!(
                "{name:?} is in none of the groups that apiServer.authn.oidc.requiredGroups lists"
            ));
        }
        Ok(Identity {
            name,
            groups,
            expires: self.token["exp"].as_f64().unwrap_or(0.0) as u64,
        })
    }

    /// A person's access token need not show a login, so only a client that the settings name
    /// counts as a program.
    fn is_of_a_program(&self) -> bool {
        let party = PARTY_CLAIMS
            .iter()
            .find_map(|name| self.token[name].as_str());
        party.is_some_and(|party| {
            self.options
                .authorized_parties
                .iter()
                .any(|listed| listed == party)
        }) && LOGIN_CLAIMS
            .iter()
            .all(|name| self.token.get(name).is_none())
    }

    fn name(&self) -> Result<String, LoginError> {
        let OidcOptions {
            username_claim: claim,
            username_prefix: prefix,
            ..
        } = self.options;
        let is_unverified =
            |all: &Value| all["email_verified"] == false || all["email_verified"] == "false";
        let name = match self
            .get(claim)
            .and_then(Value::as_str)
            .map(|name| format!("{prefix}{name}"))
        {
            Some(_)
                if claim == "email"
                    && (is_unverified(&self.token) || is_unverified(&self.user_info)) =>
            {
                return rejected("the provider has not verified the user's email address");
            }
            Some(name) if name.starts_with(RESERVED) => {
                return rejected(format!("the user's name begins with {RESERVED:?}"));
            }
            Some(name) => name,
            None if !self.is_of_a_program() => {
                return rejected(format!(
                    "the token has no claim {claim:?}: check the scopes, or set \
                     apiServer.authn.oidc.usernameClaim"
                ));
            }
            // No person can have this name, whatever the provider lets them choose.
            None => format!("{RESERVED}program:{}", self.token["sub"].text()),
        };
        if name.len() > MAX_NAME {
            rejected(format!("the user's name is longer than {MAX_NAME} bytes"))
        } else {
            Ok(name)
        }
    }

    fn groups(&self) -> Result<Vec<String>, LoginError> {
        let OidcOptions {
            groups_claim: claim,
            groups_prefix: prefix,
            ..
        } = self.options;
        let Some(listed) = self.get(claim).map(values) else {
            // Entra ID replaces a long list by one of these two marks.
            let is_left_out = |all: &Value| {
                all["_claim_names"].get(claim).is_some()
                    || (claim == "groups" && all["hasgroups"] == true)
            };
            if is_left_out(&self.token) || is_left_out(&self.user_info) {
                return rejected(format!(
                    "the provider left out the claim {claim:?}, because the user has too many \
                     groups: filter them at the provider"
                ));
            }
            return Ok(Vec::new());
        };
        if !listed.iter().any(Value::is_string) {
            return rejected(format!(
                "the claim {claim:?} is not a list of group names: set \
                 apiServer.authn.oidc.groupsClaim"
            ));
        }
        let names = listed
            .iter()
            .filter_map(Value::as_str)
            .map(|group| format!("{prefix}{group}"));
        let groups: Vec<String> = names
            .filter(|name| !name.starts_with(RESERVED) && name.len() <= MAX_NAME)
            .collect();
        if groups.len() > MAX_GROUPS {
            rejected(format!(
                "the user has more than {MAX_GROUPS} groups: filter them at the provider"
            ))
        } else {
            Ok(groups)
        }
    }
}
