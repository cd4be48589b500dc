//! Reads the tags of IAM roles. IAM allows few calls, so all proxies of a role share one.

use crate::{
    Failure,
    aws::{Aws, Global},
    caller::Caller,
};
use anyhow::{Context, Result};
use ikada_access::login::workloads::Principal;
use ikada_aws::{Credentials, Request, ServiceError};
use parking_lot::Mutex;
use serde::Deserialize;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::OnceCell;

/// A changed tag counts after this time.
const MAX_AGE: Duration = Duration::from_secs(30);
/// After a failure, IAM is asked again after this time.
const RETRY: Duration = Duration::from_secs(3);
/// The most roles that are read within [`MAX_AGE`].
const MAX_ROLES: usize = 5000;

type Lookup = Arc<OnceCell<Result<Principal, Failure>>>;

#[derive(Default)]
pub struct Roles(Mutex<HashMap<Caller, (Instant, Lookup)>>);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    #[serde(rename = "GetRoleResult", alias = "AssumeRoleResult")]
    result: Found,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Found {
    role: Option<Role>,
    credentials: Option<Credentials>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Role {
    role_id: String,
    #[serde(default)]
    tags: Tags,
}

#[derive(Default, Deserialize)]
struct Tags {
    #[serde(default)]
    member: Vec<Tag>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tag {
    key: String,
    #[serde(default)]
    value: String,
}

/// `reader` is the role in the caller's account that may read its tags.
async fn get_role(aws: &Aws, caller: &Caller, reader: Option<&str>) -> Result<Role> {
    let mut credentials = aws.own.credentials().await?;
    if let Some(reader) = reader {
        let arn = Caller {
            role: reader.to_owned(),
            ..caller.clone()
        }
        .role_arn();
        let fields = [
            ("Action", "AssumeRole"),
            ("Version", "2011-06-15"),
            ("RoleArn", &arn),
            ("RoleSessionName", "ikada-cp"),
        ];
        let request = Request::form(aws.sts()?, &fields).sign(
            &credentials,
            aws.region(),
            "sts",
            SystemTime::now(),
        );
        let answer = aws
            .client
            .send(&request)
            .await
            .and_then(|response| response.xml::<Answer>());
        credentials = answer
            .with_context(|| format!("cannot assume {arn}"))?
            .result
            .credentials
            .context("STS returned no credentials")?;
    }
    let (url, region) = aws.global(Global::Iam)?;
    let request = Request::form(
        url,
        &[
            ("Action", "GetRole"),
            ("Version", "2010-05-08"),
            ("RoleName", &caller.role),
        ],
    );
    let response = aws
        .client
        .send(&request.sign(&credentials, region, "iam", SystemTime::now()))
        .await?;
    response
        .xml::<Answer>()?
        .result
        .role
        .context("IAM returned no role")
}

async fn read(aws: &Aws, caller: &Caller, reader: Option<&str>) -> Result<Principal, Failure> {
    let name = caller.role_arn();
    match get_role(aws, caller, reader).await {
        // IAM looks a name up in the account of whoever asks, so it may find another role with the
        // same name.
        Ok(role) if role.role_id == caller.role_id => Ok(Principal {
            name,
            tags: role
                .tags
                .member
                .into_iter()
                .map(|tag| (tag.key, tag.value))
                .collect(),
        }),
        Err(e)
            if e.downcast_ref::<ServiceError>()
                .is_none_or(|error| error.code != "NoSuchEntity") =>
        {
            Err(Failure::Unavailable(format!(
                "the control plane cannot read the tags of {name}: {e:#}"
            )))
        }
        _ => Err(Failure::Refused(format!(
            "{name} was deleted, or its account needs an entry in awsIAM.rolesToAssumeForAccounts"
        ))),
    }
}

impl Roles {
    fn lookup(&self, caller: &Caller) -> Option<Lookup> {
        let is_fresh = |(at, lookup): &(Instant, Lookup)| {
            at.elapsed()
                < if lookup.get().is_some_and(Result::is_err) {
                    RETRY
                } else {
                    MAX_AGE
                }
        };
        let mut all = self.0.lock();
        if !all.get(caller).is_some_and(is_fresh) {
            all.retain(|_, entry| is_fresh(entry));
            if all.len() >= MAX_ROLES {
                return None;
            }
        }
        Some(
            all.entry(caller.clone())
                .or_insert_with(|| (Instant::now(), Lookup::default()))
                .1
                .clone(),
        )
    }

    pub async fn of(
        &self,
        aws: &Aws,
        caller: &Caller,
        reader: Option<&str>,
    ) -> Result<Principal, Failure> {
        self.lookup(caller)
            .ok_or(Failure::Busy)?
            .get_or_init(|| read(aws, caller, reader))
            .await
            .clone()
    }
}
