//! Verifies the identities that clouds give to proxies, and writes the names of services to
//! Route 53.

mod aws;
mod caller;
mod claims;
mod failures;
mod roles;
pub mod route53;
mod throttle;

pub use failures::Failures;

use ikada_access::login::{LoginError, workloads::Principal};
use ikada_config::{Cloud, Config};
use ikada_enroll::login::{Challenge, Proof};
use ikada_pki::token::unverified_claims;
use serde_json::Value;
use std::{net::IpAddr, sync::Arc, time::Instant};

/// Why a proxy gets no token. The proxy is told the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The proof is wrong, or its owner may not join.
    #[error("{0}")]
    Refused(String),
    /// The control plane cannot tell.
    #[error("{0}")]
    Unavailable(String),
    #[error(
        "too many logins are being verified, or too many from this address have failed; try again"
    )]
    Busy,
}

/// Verifies proofs. It contacts nobody until one arrives.
#[derive(Default)]
pub struct Verifier {
    aws: aws::Aws,
    throttle: throttle::Throttle,
    roles: roles::Roles,
    failures: Arc<Failures>,
}

fn require_aws(cloud: &Cloud) -> Result<(), Failure> {
    if cloud.aws_dataplanes || cloud.aws_zone_proxies {
        return Ok(());
    }
    Err(Failure::Refused(
        "this control plane accepts no IAM roles: set dpServer.authn.dpProxy.type to aws-iam on \
         all nodes"
            .to_owned(),
    ))
}

impl Verifier {
    pub fn new(failures: Arc<Failures>) -> Verifier {
        Verifier {
            failures,
            ..Verifier::default()
        }
    }

    /// A refusal can be decided without the cloud, so it says nothing about it.
    fn recorded<T>(&self, task: &str, outcome: Result<T, Failure>) -> Result<T, Failure> {
        match &outcome {
            Ok(_) => self.failures.record(task, None),
            Err(Failure::Unavailable(reason)) => self.failures.record(task, Some(reason.clone())),
            Err(_) => {}
        }
        outcome
    }

    async fn verify_jwt(&self, cloud: &Cloud, token: &str) -> Result<Principal, Failure> {
        let claims = unverified_claims(token)
            .ok_or_else(|| Failure::Refused("the token is not a JWT".to_owned()))?;
        let Some(issuer) = cloud
            .issuers
            .iter()
            .find(|issuer| claims["iss"] == issuer.name())
        else {
            return Err(Failure::Refused(format!(
                "dpServer.authn.jwt.issuers does not list the token's issuer {:.200}",
                claims["iss"].to_string()
            )));
        };
        let outcome = issuer.verify(token).await.map_err(|error| match error {
            LoginError::Rejected(why) => Failure::Refused(why),
            other => Failure::Unavailable(other.to_string()),
        });
        self.recorded(
            &format!("verify the tokens of the issuer {}", issuer.name()),
            outcome,
        )
    }

    /// What a proxy with an IAM role has to sign.
    pub fn challenge(&self, cloud: &Cloud, cluster: &str) -> Result<Challenge, Failure> {
        require_aws(cloud)?;
        let sts_url = self
            .aws
            .sts()
            .map_err(|e| Failure::Unavailable(format!("{e:#}")))?
            .into();
        Ok(Challenge {
            cluster: cluster.to_owned(),
            sts_url,
            region: self.aws.region().to_owned(),
        })
    }

    /// Returns the name of the proof's owner, and the claims of its token. `audience` names this
    /// cluster and this node's certificate.
    pub async fn verify(
        &self,
        config: &Config,
        proof: &Proof,
        audience: &str,
        from: Option<IpAddr>,
    ) -> Result<(String, Value), Failure> {
        let cloud = &config.cloud;
        let permit = self
            .throttle
            .admit(from, Instant::now())
            .ok_or(Failure::Busy)?;
        let principal = match proof {
            Proof::Jwt(token) => self
                .verify_jwt(cloud, token)
                .await
                .inspect(|_| permit.refund())?,
            Proof::Aws(proof) => {
                require_aws(cloud)?;
                let request = caller::request(&self.aws, proof, audience)?;
                let caller =
                    self.recorded("verify IAM roles", caller::ask(&self.aws, &request).await)?;
                let Some(reader) = cloud.aws_accounts.get(&caller.account) else {
                    return Err(Failure::Refused(format!(
                        "{} is in an account that awsIAM.authorizedAccountIds does not list",
                        caller.role_arn()
                    )));
                };
                permit.refund();
                let role = self.roles.of(&self.aws, &caller, reader.as_deref()).await;
                let role = self.recorded(
                    &format!("read the roles of the AWS account {}", caller.account),
                    role,
                )?;
                let is_zone_proxy = claims::is_zone_proxy(&role);
                if !(if is_zone_proxy {
                    cloud.aws_zone_proxies
                } else {
                    cloud.aws_dataplanes
                }) {
                    let section = if is_zone_proxy {
                        "zoneProxy"
                    } else {
                        "dpProxy"
                    };
                    return Err(Failure::Refused(format!(
                        "{} may not join, because dpServer.authn.{section}.type is not aws-iam",
                        role.name
                    )));
                }
                role
            }
        };
        let claims = claims::of(&principal, &config.zone, &cloud.free_labels);
        Ok((
            principal.name.clone(),
            claims.map_err(|why| {
                Failure::Refused(format!("{} may not join: {why}", principal.name))
            })?,
        ))
    }
}
