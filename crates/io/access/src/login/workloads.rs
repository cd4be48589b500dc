//! The JWTs that clouds and CI systems give to workloads, and the rules that say which proxy such a
//! workload may be.

use super::{
    LoginError,
    claims::{claim, fault, values},
    issuer::{Issuer, MIN_INTERVAL, Purpose},
};
use ikada_model::{
    JsonExt,
    ident::{mesh_error, name_error},
};
use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeMap, fmt, time::SystemTime};

/// Why a signed token admits no workload.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("the token is not valid: {reason}")]
    InvalidToken { reason: &'static str },
    #[error(
        "the token of {name:.300} has the audience {audience:.200}, which is not this cluster's"
    )]
    WrongAudience { name: String, audience: String },
    #[error("no rule admits {name:.300}: its claims differ from {differences}")]
    NoRule { name: String, differences: String },
    #[error("the rule for {name:.300} cannot be applied: {cause}")]
    Rule { name: String, cause: RuleError },
}

/// One item of `dpServer.authn.jwt.issuers`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct IssuerOptions {
    /// The claim `iss`.
    pub issuer: String,
    /// A value of the claim `aud`. It must name this cluster alone, or others could replay the
    /// tokens that they receive.
    pub audience: String,
    /// The URL of the keys. Without it, the issuer's discovery document names them.
    pub jwks_uri: Option<String>,
    /// The file with the CAs of the issuer's certificate.
    pub ca_file: Option<String>,
    rules: Vec<Rule>,
}

/// In `mesh`, `service` and `workload`, `{CLAIM}` stands for the value of a claim.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    /// Each claim needs one of its values. A value that ends with `*` is a prefix.
    claims: BTreeMap<String, Value>,
    #[serde(rename = "type")]
    proxy_type: Option<String>,
    mesh: Option<String>,
    service: Option<String>,
    workload: Option<String>,
}

/// A workload whose identity is confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// The ARN of an IAM role, or the issuer and the subject of a JWT.
    pub name: String,
    /// What it may be, in the form of the tags of an IAM role: `kuma.io/type`, `kuma.io/mesh`,
    /// `kuma.io/service` and so on.
    pub tags: BTreeMap<String, String>,
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Why a rule is not valid, or cannot be applied to a token.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("{template:?} lacks a closing brace")]
    UnclosedBrace { template: String },
    #[error("the token has no text in the claim {name:?}")]
    MissingClaim { name: String },
    #[error(
        "claims must name a claim besides iss and aud, with a value other than *, or anybody \
         with a token could join"
    )]
    AdmitsEverybody,
    #[error(
        "the claim {name:?} must have a value or a list of values; write nested claims with \
         dots"
    )]
    NestedClaim { name: String },
    #[error("it needs mesh and service")]
    IncompleteDataplane,
    #[error("an ingress or an egress has no mesh, service or workload")]
    ZoneProxyWithService,
    #[error("the type {proxy_type:?} is not dataplane, ingress or egress")]
    UnknownType { proxy_type: String },
    #[error("{quoted:.100} cannot be the {field}: {problem}")]
    InvalidName {
        quoted: String,
        field: &'static str,
        problem: &'static str,
    },
}

/// Replaces each `{NAME}`. What is put in is not searched again.
fn expand(template: &str, value_of: impl Fn(&str) -> Option<String>) -> Result<String, RuleError> {
    let mut parts = template.split('{');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part
            .split_once('}')
            .ok_or_else(|| RuleError::UnclosedBrace {
                template: template.to_owned(),
            })?;
        expanded += &value_of(name).ok_or_else(|| RuleError::MissingClaim {
            name: name.to_owned(),
        })?;
        expanded += rest;
    }
    Ok(expanded)
}

impl Rule {
    fn check(&self) -> Result<(), RuleError> {
        let is_specific = |wanted: &Value| values(wanted).iter().all(|value| value != "*");
        // Google and GitHub sign a token with any audience for any of their customers.
        if !self
            .claims
            .iter()
            .any(|(name, wanted)| !["iss", "aud"].contains(&name.as_str()) && is_specific(wanted))
        {
            return Err(RuleError::AdmitsEverybody);
        }
        if let Some((name, _)) = self
            .claims
            .iter()
            .find(|(_, wanted)| values(wanted).iter().any(|value| text(value).is_none()))
        {
            return Err(RuleError::NestedClaim {
                name: name.to_owned(),
            });
        }
        match (
            self.proxy_type.as_deref().unwrap_or("dataplane"),
            &self.mesh,
            self.service.as_ref().or(self.workload.as_ref()),
        ) {
            ("dataplane", Some(_), Some(_)) | ("ingress" | "egress", None, None) => {
                self.tags(|_| Some("a".to_owned())).map(drop)
            }
            ("dataplane", ..) => Err(RuleError::IncompleteDataplane),
            ("ingress" | "egress", ..) => Err(RuleError::ZoneProxyWithService),
            (other, ..) => Err(RuleError::UnknownType {
                proxy_type: other.to_owned(),
            }),
        }
    }

    /// The first claim that the token does not have as required.
    fn mismatch(&self, token: &Value) -> Option<&str> {
        let fits = |wanted: &str, found: &str| {
            wanted
                .strip_suffix('*')
                .map_or(wanted == found, |prefix| found.starts_with(prefix))
        };
        let has = |name: &str, wanted: &Value| {
            let mut found = claim(token, name)
                .into_iter()
                .flat_map(values)
                .filter_map(text);
            found.any(|found| {
                values(wanted)
                    .iter()
                    .filter_map(text)
                    .any(|wanted| fits(&wanted, &found))
            })
        };
        self.claims
            .iter()
            .find(|(name, wanted)| !has(name, wanted))
            .map(|(name, _)| name.as_str())
    }

    fn tags(
        &self,
        value_of: impl Fn(&str) -> Option<String>,
    ) -> Result<BTreeMap<String, String>, RuleError> {
        let mut tags = BTreeMap::from([(
            "kuma.io/type".to_owned(),
            self.proxy_type
                .clone()
                .unwrap_or_else(|| "dataplane".to_owned()),
        )]);
        for (field, template) in [
            ("mesh", &self.mesh),
            ("service", &self.service),
            ("workload", &self.workload),
        ] {
            let Some(template) = template else { continue };
            let value = expand(template, &value_of)?;
            // The names of legacy services may have underscores, as those of meshes may.
            if let Some(problem) = if field == "workload" {
                name_error(&value)
            } else {
                mesh_error(&value)
            } {
                return Err(RuleError::InvalidName {
                    quoted: format!("{value:?}"),
                    field,
                    problem,
                });
            }
            tags.insert(format!("kuma.io/{field}"), value);
        }
        Ok(tags)
    }
}

impl IssuerOptions {
    /// What the first rule that fits makes of signed claims. `now` is in seconds since 1970.
    fn principal(&self, token: &Value, now: f64) -> Result<Principal, Rejection> {
        if let Some(why) = fault(token, &self.issuer, now) {
            return Err(Rejection::InvalidToken { reason: why });
        }
        let name = format!("{} {}", self.issuer, token["sub"].text());
        if !values(&token["aud"])
            .iter()
            .any(|audience| *audience == self.audience)
        {
            return Err(Rejection::WrongAudience {
                name,
                audience: token["aud"].to_string(),
            });
        }
        let Some(rule) = self
            .rules
            .iter()
            .find(|rule| rule.mismatch(token).is_none())
        else {
            let differences = self
                .rules
                .iter()
                .take(5)
                .enumerate()
                .filter_map(|(at, rule)| Some(format!("rules[{at}] in {}", rule.mismatch(token)?)));
            return Err(Rejection::NoRule {
                name,
                differences: differences.collect::<Vec<_>>().join(", "),
            });
        };
        let tags = rule
            .tags(|name| text(claim(token, name)?))
            .map_err(|cause| Rejection::Rule {
                name: name.clone(),
                cause,
            })?;
        Ok(Principal { name, tags })
    }
}

/// An issuer of the tokens of workloads.
pub struct WorkloadIssuer {
    options: IssuerOptions,
    issuer: Issuer,
}

impl fmt::Debug for WorkloadIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

impl WorkloadIssuer {
    /// Checks the settings without contacting the issuer. `ca_pem` is the content of `caFile`.
    ///
    /// # Errors
    /// The settings cannot work, or a rule would admit anybody.
    pub fn new(
        options: IssuerOptions,
        ca_pem: Option<String>,
    ) -> Result<WorkloadIssuer, LoginError> {
        if options.audience.is_empty() || options.rules.is_empty() {
            return Err(LoginError::Settings(
                "audience and rules must not be empty".to_owned(),
            ));
        }
        for (at, rule) in options.rules.iter().enumerate() {
            rule.check()
                .map_err(|why| LoginError::Settings(format!("rules[{at}]: {why}")))?;
        }
        let issuer = Issuer::new(
            &options.issuer,
            Purpose::Workloads {
                jwks_uri: options.jwks_uri.clone(),
            },
            ca_pem,
        )?;
        Ok(WorkloadIssuer { options, issuer })
    }

    /// The claim `iss` of its tokens.
    pub fn name(&self) -> &str {
        &self.options.issuer
    }

    /// Verifies a token, and fetches the issuer's keys if it needs them.
    ///
    /// # Errors
    /// The token is not acceptable, or its key is unknown and the issuer is down.
    pub async fn verify(&self, token: &str) -> Result<Principal, LoginError> {
        self.issuer.fetch_keys(token, MIN_INTERVAL).await?;
        let claims = self
            .issuer
            .signed_claims(token)
            .map_err(|error| LoginError::Rejected(format!("the token is not valid: {error}")))?;
        self.options
            .principal(
                &claims,
                SystemTime::UNIX_EPOCH
                    .elapsed()
                    .unwrap_or_default()
                    .as_secs_f64(),
            )
            .map_err(|error| LoginError::Rejected(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};
    use serde_json::json;

    fn options() -> IssuerOptions {
        let rules = json!([
            {
                "claims": {"vm.project": 7, "email": ["a@x", "web-*"]},
                "mesh": "shop",
                "service": "{vm.group}",
            },
            {"claims": {"groups": "edge"}, "type": "ingress"},
        ]);
        serde_json::from_value(json!({"issuer": "i", "audience": "east", "rules": rules})).unwrap()
    }

    fn principal(changes: Value) -> Result<Principal, Rejection> {
        let mut token = json!({
            "iss": "i",
            "sub": "s",
            "aud": ["east"],
            "exp": 1000,
            "email": "web-1@x",
            "vm": {"project": 7, "group": "web"},
        });
        token
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        options().principal(&token, 500.0)
    }

    #[test]
    fn the_first_rule_that_fits_decides() {
        assert_eq!(
            Vec::from_iter(
                principal(json!({"groups": "edge"}))
                    .unwrap()
                    .tags
                    .into_values()
            ),
            ["shop", "web", "dataplane"]
        );
        assert_eq!(
            Vec::from_iter(
                principal(json!({"email": "b@x", "groups": ["x", "edge"]}))
                    .unwrap()
                    .tags
                    .into_values()
            ),
            ["ingress"]
        );
        for (changes, said) in [
            (json!({"aud": "west"}), "has the audience \"west\""),
            (json!({"iss": "j"}), "another issuer"),
            (json!({"exp": 400}), "expired"),
            (
                json!({"email": "a@xy"}),
                "rules[0] in email, rules[1] in groups",
            ),
            (json!({"vm": {"project": 77}}), "rules[0] in vm.project"),
            (
                json!({"vm": {"project": 7}}),
                "no text in the claim \"vm.group\"",
            ),
            (
                json!({"vm": {"project": 7, "group": "*"}}),
                "cannot be the service",
            ),
        ] {
            let error = principal(changes).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
    }

    #[test]
    fn a_rule_that_admits_anybody_or_nobody_is_rejected() {
        for (rule, said) in [
            (json!({"claims": {}, "type": "egress"}), "anybody"),
            (
                json!({"claims": {"aud": "a", "sub": ["s", "*"]}, "type": "egress"}),
                "anybody",
            ),
            (
                json!({"claims": {"vm": {"project": 7}}, "type": "egress"}),
                "with dots",
            ),
            (
                json!({"claims": {"sub": "s"}, "mesh": "m"}),
                "needs mesh and service",
            ),
            (
                json!({"claims": {"sub": "s"}, "mesh": "m", "service": "{sub"}),
                "closing brace",
            ),
        ] {
            let error = serde_json::from_value::<Rule>(rule)
                .unwrap()
                .check()
                .unwrap_err()
                .to_string();
            assert!(error.contains(said), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]
        #[test]
        fn a_claim_becomes_a_service_as_it_is_or_not_at_all(group in "([a-z{}*é]|\\{sub\\}){0,4}") {
            let service = principal(json!({
                "vm": {"project": 7, "group": group},
            })).ok().map(|found| found.tags["kuma.io/service"].clone());
            prop_assert_eq!(service, Some(group).filter(|group| mesh_error(group).is_none()));
        }
    }
}
