//! The settings of proxies that join with an IAM role or a JWT, and of records in Route 53.

use super::load::Values;
use anyhow::{Context, Result, bail, ensure};
use ikada_access::login::workloads::{IssuerOptions, WorkloadIssuer};
use serde::Deserialize;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The type of authentication that accepts IAM roles.
pub(super) const AWS_IAM: &str = "aws-iam";
const ACCOUNTS: &str = "awsIAM.authorizedAccountIds";
const ROLES: &str = "awsIAM.rolesToAssumeForAccounts";
const ISSUERS: &str = "dpServer.authn.jwt.issuers";

/// What the control plane does with clouds.
#[derive(Clone, Debug)]
pub struct Cloud {
    /// Sidecars and gateways may join with an IAM role.
    pub aws_dataplanes: bool,
    /// Zone ingresses and egresses may.
    pub aws_zone_proxies: bool,
    /// The accounts of those roles, each with the role that is assumed to read their tags, if any.
    pub aws_accounts: BTreeMap<String, Option<String>>,
    /// `dpServer.authn.jwt.issuers`.
    pub issuers: Vec<Arc<WorkloadIssuer>>,
    /// `dpServer.authn.login.tokenLifetime`.
    pub token_lifetime: Duration,
    /// `dpServer.authn.login.freeLabels`.
    pub free_labels: Vec<String>,
    /// `runtime.aws.route53`, if it is enabled.
    pub route53: Option<Route53>,
}

/// The hosted zone that gets the names of services.
#[derive(Clone, Debug)]
pub struct Route53 {
    /// Its id, without `/hostedzone/`.
    pub hosted_zone_id: String,
    /// The shortest time between two updates.
    pub refresh_interval: Duration,
    /// The text that marks this zone's records, if the operator has chosen one.
    pub owner: Option<String>,
}

fn consists_of(text: &str, others: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

fn at_least_a_second(v: &Values, key: &str) -> Result<Duration> {
    let duration = v.duration(key)?;
    ensure!(
        duration >= Duration::from_secs(1),
        "{key}{} must be at least 1s",
        v.origin(key)
    );
    Ok(duration)
}

fn accounts(v: &Values) -> Result<BTreeMap<String, Option<String>>> {
    let account = |key: &str, id: &str| {
        ensure!(
            id.len() == 12 && id.bytes().all(|b| b.is_ascii_digit()),
            "{key}{}: {id:?} is not 12 digits; write it in quotes",
            v.origin(key)
        );
        Ok(id.to_owned())
    };
    let mut all = BTreeMap::new();
    for id in v.list(ACCOUNTS).unwrap_or_default() {
        all.insert(account(ACCOUNTS, &id)?, None);
    }
    for item in v.list(ROLES).unwrap_or_default() {
        let Some((id, role)) = item
            .split_once('=')
            .filter(|(_, role)| consists_of(role, "+=,.@_-/"))
        else {
            bail!(
                "{ROLES}{}: {item:?} must have the form ACCOUNT=ROLE, with the role's name and \
                 not its ARN",
                v.origin(ROLES)
            );
        };
        all.insert(account(ROLES, id)?, Some(role.to_owned()));
    }
    Ok(all)
}

fn issuers(v: &Values) -> Result<Vec<Arc<WorkloadIssuer>>> {
    let mut all: Vec<Arc<WorkloadIssuer>> = Vec::new();
    for (at, item) in v.items(ISSUERS).iter().enumerate() {
        let read = || {
            let options = IssuerOptions::deserialize(item)?;
            ensure!(
                all.iter().all(|earlier| earlier.name() != options.issuer),
                "{} is listed twice",
                options.issuer
            );
            let ca = options.ca_file.as_ref().map(|path| {
                ikada_fs::read_text(path.as_ref()).with_context(|| format!("cannot read {path}"))
            });
            Ok(WorkloadIssuer::new(options, ca.transpose()?)?)
        };
        let issuer = read().with_context(|| format!("{ISSUERS}[{at}]{}", v.origin(ISSUERS)))?;
        all.push(Arc::new(issuer));
    }
    Ok(all)
}

fn route53(v: &Values) -> Result<Route53> {
    let id = v.text("runtime.aws.route53.hostedZoneId");
    let owner = v.optional("runtime.aws.route53.owner");
    let hosted_zone_id = id.trim_start_matches("/hostedzone/").to_owned();
    ensure!(
        consists_of(&hosted_zone_id, ""),
        "runtime.aws.route53.hostedZoneId must be the id of a hosted zone, such as Z0123456789ABC"
    );
    let is_plain = owner
        .as_ref()
        .is_none_or(|owner| consists_of(owner, "._-/") && owner.len() <= 150);
    ensure!(
        is_plain,
        "runtime.aws.route53.owner must have at most 150 letters, digits and ._-/"
    );
    Ok(Route53 {
        hosted_zone_id,
        owner,
        refresh_interval: at_least_a_second(v, "runtime.aws.route53.refreshInterval")?,
    })
}

impl Cloud {
    pub(super) fn read(v: &mut Values) -> Result<Cloud> {
        let cloud = Cloud {
            aws_dataplanes: v.text("dpServer.authn.dpProxy.type") == AWS_IAM,
            aws_zone_proxies: v.text("dpServer.authn.zoneProxy.type") == AWS_IAM,
            aws_accounts: accounts(v)?,
            issuers: issuers(v)?,
            token_lifetime: at_least_a_second(v, "dpServer.authn.login.tokenLifetime")?,
            free_labels: v
                .list("dpServer.authn.login.freeLabels")
                .unwrap_or_default(),
            route53: v
                .flag("runtime.aws.route53.enabled")
                .then(|| route53(v))
                .transpose()?,
        };
        if let Some(label) = cloud
            .free_labels
            .iter()
            .find(|label| label.contains("kuma.io/") || *label == "app")
        {
            bail!(
                "dpServer.authn.login.freeLabels: {label:?} says which service a proxy is, so the \
                 proxy cannot choose it"
            );
        }
        match (
            cloud.aws_dataplanes || cloud.aws_zone_proxies,
            cloud.aws_accounts.is_empty(),
        ) {
            (true, true) => bail!("the authentication {AWS_IAM:?} needs {ACCOUNTS} or {ROLES}"),
            (false, false) => v.warnings.push(format!(
                "awsIAM has no effect until dpServer.authn.dpProxy.type is {AWS_IAM:?}"
            )),
            _ => {}
        }
        Ok(cloud)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Flags};

    fn load(yaml: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), yaml).unwrap();
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Config::load(Some(file.path()), variables, &Flags::default())
            .map(|(config, _)| config)
            .map_err(|e| format!("{e:#}"))
    }

    #[test]
    fn kong_meshs_settings_are_read_and_roles_count_only_while_all_nodes_accept_them() {
        let variables = [
            ("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "aws-iam"),
            ("KMESH_AWSIAM_AUTHORIZEDACCOUNTIDS", "111111111111"),
            ("KMESH_RUNTIME_AWS_ROUTE53_ENABLED", "true"),
            ("KMESH_RUNTIME_AWS_ROUTE53_HOSTED_ZONE_ID", "Z1"),
        ];
        let config = load(
            "kmesh: {awsIAM: {rolesToAssumeForAccounts: {'022222222222': reader}}}",
            &variables,
        )
        .unwrap();
        let accounts = [
            ("022222222222".to_owned(), Some("reader".to_owned())),
            ("111111111111".to_owned(), None),
        ];
        assert_eq!(config.cloud.aws_accounts, accounts.into());
        assert!(
            config.cloud.aws_dataplanes
                && !config.cloud.aws_zone_proxies
                && config.cloud.route53.is_some()
        );
        let usual = load("{}", &[]).unwrap();
        let open = load("dpServer: {authn: {dpProxy: {type: none}}}", &[]).unwrap();
        assert!(
            !config
                .strictest(&[&usual.shared_values()])
                .cloud
                .aws_dataplanes
        );
        assert!(
            open.strictest(&[&config.shared_values()])
                .bootstrap
                .dp_token_required
        );
    }

    #[test]
    fn what_cannot_work_refuses_the_start() {
        for (yaml, said) in [
            (
                "dpServer: {authn: {dpProxy: {type: aws-iam}}}",
                "needs awsIAM.authorizedAccountIds",
            ),
            ("awsIAM: {authorizedAccountIds: [1234]}", "not 12 digits"),
            (
                "awsIAM: {rolesToAssumeForAccounts: {'111111111111': 'arn:aws:iam::1:role/a'}}",
                "not its ARN",
            ),
            ("runtime: {aws: {route53: {enabled: true}}}", "hostedZoneId"),
            (
                "dpServer: {authn: {login: {freeLabels: [kuma.io/service]}}}",
                "cannot choose",
            ),
            (
                "dpServer: {authn: {jwt: {issuers: [{issuer: 'http://a', audience: a, rules: \
                 [{claims: {sub: a}, type: egress}]}]}}}",
                "https://",
            ),
        ] {
            let error = load(yaml, &[]).unwrap_err();
            assert!(error.contains(said), "{error}");
        }
    }
}
