//! Asks STS who has signed a `GetCallerIdentity`. The address, the method, the body and the
//! audience are the control plane's own, so a caller can make it send no other request.

use crate::{Failure, aws::Aws};
use ikada_aws::{Arn, Request, ServiceError};
use ikada_enroll::login::{AUDIENCE_HEADER, AwsProof, GET_CALLER_IDENTITY};
use serde::Deserialize;
use time::{Duration, OffsetDateTime, PrimitiveDateTime, macros::format_description};

/// How far the time of a signature may be from this node's. AWS itself allows 15 minutes.
const MAX_AGE: Duration = Duration::minutes(5);

/// A session of an IAM role.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Caller {
    pub partition: String,
    pub account: String,
    pub role: String,
    /// A role that is deleted and created again has another id.
    pub role_id: String,
}

impl Caller {
    /// The ARN without the role's path, which STS does not tell.
    pub fn role_arn(&self) -> String {
        format!(
            "arn:{}:iam::{}:role/{}",
            self.partition, self.account, self.role
        )
    }

    fn parse(arn: &str, user_id: &str) -> Option<Caller> {
        let arn = Arn::parse(arn).filter(|arn| arn.service == "sts")?;
        let (role, _session) = arn
            .resource
            .strip_prefix("assumed-role/")?
            .split_once('/')?;
        let role_id = user_id.split_once(':')?.0.to_owned();
        Some(Caller {
            partition: arn.partition.to_owned(),
            account: arn.account.to_owned(),
            role: role.to_owned(),
            role_id,
        })
    }
}

/// Whether a header has exactly the form that `ikada-dp` writes, and covers the audience. STS might
/// read a looser form differently.
fn signs_audience(authorization: &str, has_session: bool) -> bool {
    let signed = format!(
        "content-type;host;x-amz-date;{}{AUDIENCE_HEADER}",
        if has_session {
            "x-amz-security-token;"
        } else {
            ""
        }
    );
    let parts = authorization
        .strip_prefix("AWS4-HMAC-SHA256 Credential=")
        .and_then(|rest| rest.split_once(&format!(", SignedHeaders={signed}, Signature=")));
    parts.is_some_and(|(credential, signature)| {
        let is_plain = credential.len() < 256
            && credential
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"/-_".contains(&b));
        is_plain && signature.len() == 64 && signature.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

fn check(proof: &AwsProof, audience: &str, now: OffsetDateTime) -> Result<(), &'static str> {
    if proof.audience != audience {
        let is_own_cluster = proof.audience.split('/').next() == audience.split('/').next();
        return Err(if is_own_cluster {
            "the proof is for another certificate than this node's: it was relayed, or a load \
             balancer ends TLS"
        } else {
            "the proof is for another cluster"
        });
    }
    let is_header = |token: &String| token.bytes().all(|b| b.is_ascii_graphic());
    if !signs_audience(&proof.authorization, proof.session_token.is_some())
        || !proof.session_token.iter().all(is_header)
    {
        return Err("the proof is malformed, or its signature does not cover the audience");
    }
    let signed = PrimitiveDateTime::parse(
        &proof.date,
        format_description!("[year][month][day]T[hour][minute][second]Z"),
    );
    if signed.is_ok_and(|signed| (now - signed.assume_utc()).abs() <= MAX_AGE) {
        return Ok(());
    }
    Err("the proof was not signed within five minutes of now: check the clocks")
}

/// The request that the proof claims to have signed. It fails for what can be refused without AWS.
pub fn request(aws: &Aws, proof: &AwsProof, audience: &str) -> Result<Request, Failure> {
    check(proof, audience, OffsetDateTime::now_utc())
        .map_err(|why| Failure::Refused(why.to_owned()))?;
    let request = Request::form(
        aws.sts()
            .map_err(|e| Failure::Unavailable(format!("{e:#}")))?,
        &GET_CALLER_IDENTITY,
    );
    let request = request
        .header(AUDIENCE_HEADER, audience)
        .header("x-amz-date", &proof.date)
        .header("authorization", &proof.authorization);
    Ok(proof.session_token.iter().fold(request, |request, token| {
        request.header("x-amz-security-token", token)
    }))
}

pub async fn ask(aws: &Aws, request: &Request) -> Result<Caller, Failure> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Answer {
        get_caller_identity_result: Identity,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Identity {
        arn: String,
        user_id: String,
    }
    let answer = aws
        .client
        .send(request)
        .await
        .and_then(|response| response.xml::<Answer>());
    let Identity { arn, user_id } = answer
        .map(|answer| answer.get_caller_identity_result)
        .map_err(|e| match e.downcast_ref::<ServiceError>() {
            // Only the code is repeated, because AWS's message may quote the request.
            Some(error)
                if matches!(error.status.as_u16(), 400 | 401 | 403)
                    && !error.code.contains("Throttl") =>
            {
                Failure::Refused(
                    format!(
                        "STS does not accept the proof: {} {}",
                        error.status, error.code
                    )
                    .trim_end()
                    .to_owned(),
                )
            }
            _ => Failure::Unavailable(format!("STS cannot be asked: {e:#}")),
        })?;
    Caller::parse(&arn, &user_id)
        .ok_or_else(|| Failure::Refused(format!("{arn} is not the session of an IAM role")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_aws::Credentials;
    use proptest::{prelude::*, test_runner::RngSeed};

    const NOW: OffsetDateTime = time::macros::datetime!(2026-01-02 03:04:05 UTC);

    fn proof(header: &str) -> AwsProof {
        let credentials = Credentials {
            session_token: Some("t".to_owned()),
            ..Credentials::new("ASIA", "s")
        };
        let request = Request::form("https://sts.test/".parse().unwrap(), &GET_CALLER_IDENTITY)
            .header(header, "east/1");
        let headers = request
            .sign(&credentials, "us-east-1", "sts", NOW.into())
            .headers;
        let [date, authorization] =
            ["x-amz-date", "authorization"].map(|name| headers[name].clone());
        AwsProof {
            audience: "east/1".to_owned(),
            date,
            authorization,
            session_token: credentials.session_token,
        }
    }

    #[test]
    fn a_proof_for_another_server_or_time_is_refused_without_aws() {
        let good = proof(AUDIENCE_HEADER);
        assert_eq!(check(&good, "east/1", NOW + MAX_AGE), Ok(()));
        for (proof, audience, minutes, said) in [
            (&good, "west/1", 0, "another cluster"),
            (&good, "east/2", 0, "another certificate"),
            (&good, "east/1", 6, "clocks"),
            (&good, "east/1", -6, "clocks"),
            (
                &proof("x-vault-aws-iam-server-id"),
                "east/1",
                0,
                "does not cover",
            ),
            (
                &AwsProof {
                    session_token: Some("t\r\na: b".to_owned()),
                    ..good.clone()
                },
                "east/1",
                0,
                "malformed",
            ),
        ] {
            assert!(
                check(proof, audience, NOW + Duration::minutes(minutes))
                    .unwrap_err()
                    .contains(said),
                "{said}"
            );
        }
    }

    #[test]
    fn only_the_session_of_a_role_is_a_caller() {
        let role = |arn: &str| Caller::parse(arn, "AROA1:i-1").map(|caller| caller.role_arn());
        assert_eq!(
            role("arn:aws:sts::1:assumed-role/web/i-1").as_deref(),
            Some("arn:aws:iam::1:role/web")
        );
        assert_eq!(
            [
                role("arn:aws:iam::1:user/assumed-role/web/x"),
                role("arn:aws:sts::1:federated-user/web")
            ],
            [None, None]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]
        #[test]
        fn no_second_field_can_be_put_into_the_header(at: prop::sample::Index, field in "[, ](SignedHeaders|Signature|Credential)=[a-z;]{0,8}") {
            let mut header = proof(AUDIENCE_HEADER).authorization;
            header.insert_str(at.index(header.len() + 1), &field);
            prop_assert!(!signs_audience(&header, true));
        }
    }
}
