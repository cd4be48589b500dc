//! Chooses the source of credentials as the AWS CLI does, without calling anything.
//!
//! The order is: keys in variables, a profile's role, a web identity, SSO, the credentials file,
//! `credential_process`, the config file, the container's endpoint, IMDSv2. The first source that
//! is configured decides. If it is not supported or fails, the next is not tried, because its
//! identity may differ.

use crate::{
    Credentials, Environment,
    ini::Section,
    profiles::{Profile, Profiles, read_ini},
};
use anyhow::{Context, Result, bail, ensure};
use reqwest::Url;
use std::net::IpAddr;

/// The most roles that are assumed one after another. It also ends a loop of `source_profile`.
const MAX_ROLES: usize = 10;

/// The identity with which a process signs. It has no `Debug`, since it may hold keys.
#[derive(PartialEq, Eq)]
pub struct Identity {
    pub(crate) source: Source,
    /// They are assumed in this order, starting with the credentials of the source.
    pub(crate) roles: Vec<Role>,
}

#[derive(PartialEq, Eq)]
pub(crate) enum Source {
    Keys(Credentials),
    /// A program and its arguments.
    Process(Vec<String>),
    WebIdentity {
        role: Role,
        token_file: String,
    },
    Container {
        url: Url,
        token: Option<String>,
        token_file: Option<String>,
    },
    /// The address of the instance metadata service.
    Instance(String),
}

#[derive(PartialEq, Eq)]
pub(crate) struct Role {
    pub arn: String,
    pub session_name: Option<String>,
    pub external_id: Option<String>,
    pub duration_seconds: Option<String>,
}

impl Identity {
    /// Reads the variables and the files.
    pub fn of(env: &Environment) -> Result<Identity> {
        let profiles = Profiles::read(env)?;
        let profile = profiles.get(&profiles.selected);
        let source = if let Some(keys) = keys_in_variables(env)? {
            keys
        } else if assumes_role(&profile) {
            return Identity::of_role(env, &profiles, profile);
        } else if let Some(source) = source_in_profile(env, &profile)? {
            source
        } else {
            reject_legacy_files(env)?;
            container(env)?.map_or_else(|| instance(env), Ok)?
        };
        Ok(Identity {
            source,
            roles: Vec::new(),
        })
    }

    /// Follows `source_profile` until a profile has credentials.
    fn of_role(env: &Environment, profiles: &Profiles, mut profile: Profile) -> Result<Identity> {
        let mut roles = Vec::new();
        let mut visited = Vec::new();
        loop {
            let name = profile.name.clone();
            reject(&profile, &["mfa_serial"], "nobody can enter a code")?;
            ensure!(
                roles.len() < MAX_ROLES,
                "source_profile leads through more than {MAX_ROLES} roles"
            );
            roles.insert(0, role(&profile));
            let parent = match (
                profile.get("source_profile"),
                profile.get("credential_source"),
            ) {
                (Some(parent), None) => parent,
                (None, Some(kind)) => {
                    let source = named_source(env, kind)
                        .with_context(|| format!("credential_source of the profile {name:?}"))?;
                    return Ok(Identity { source, roles });
                }
                _ => bail!(
                    "role_arn of the profile {name:?} needs either source_profile or \
                     credential_source"
                ),
            };
            let has_keys = |p: &Profile| p.has("aws_access_key_id") || p.has(SECRET_KEY);
            let parent = profiles.get(parent);
            // A profile may be its own source, if it has keys.
            ensure!(
                !visited.contains(&parent.name) && (parent.name != name || has_keys(&parent)),
                "source_profile of the profile {name:?} leads into a loop"
            );
            if has_keys(&parent) || !assumes_role(&parent) {
                // The variables of a web identity do not apply to a source profile.
                let source = source_in_profile(&Environment::default(), &parent)?;
                let source = source.with_context(|| {
                    format!("source_profile {:?} has no credentials", parent.name)
                })?;
                return Ok(Identity { source, roles });
            }
            visited.push(name);
            profile = parent;
        }
    }
}

const SECRET_KEY: &str = "aws_secret_access_key";

fn assumes_role(profile: &Profile) -> bool {
    profile.has("role_arn") && !profile.has("web_identity_token_file")
}

fn role(profile: &Profile) -> Role {
    let setting = |name| profile.get(name).map(str::to_owned);
    Role {
        arn: setting("role_arn").unwrap_or_default(),
        session_name: setting("role_session_name"),
        external_id: setting("external_id"),
        duration_seconds: setting("duration_seconds"),
    }
}

fn reject(profile: &Profile, settings: &[&str], advice: &str) -> Result<()> {
    match settings.iter().find(|setting| profile.has(setting)) {
        Some(setting) => bail!(
            "{setting} of the profile {:?} is not supported: {advice}",
            profile.name
        ),
        None => Ok(()),
    }
}

fn named_source(env: &Environment, kind: &str) -> Result<Source> {
    match kind {
        "Environment" => keys_in_variables(env)?.context("AWS_ACCESS_KEY_ID is not set"),
        "EcsContainer" => container(env)?.context("the container has no credentials endpoint"),
        "Ec2InstanceMetadata" => instance(env),
        _ => bail!("it must be Environment, EcsContainer or Ec2InstanceMetadata"),
    }
}

fn keys_in_variables(env: &Environment) -> Result<Option<Source>> {
    let Some(id) = env.get("AWS_ACCESS_KEY_ID") else {
        return Ok(None);
    };
    let secret = env
        .get("AWS_SECRET_ACCESS_KEY")
        .context("AWS_ACCESS_KEY_ID is set without AWS_SECRET_ACCESS_KEY")?;
    let token = env
        .get("AWS_SECURITY_TOKEN")
        .or(env.get("AWS_SESSION_TOKEN"));
    Ok(Some(Source::Keys(Credentials {
        session_token: token.map(str::to_owned),
        ..Credentials::new(id, secret)
    })))
}

/// The key and its secret must be in the same file.
fn keys_in_section(profile: &Profile, section: &Section) -> Result<Option<Source>> {
    let Some(id) = section.get("aws_access_key_id") else {
        return Ok(None);
    };
    let secret = section
        .get(SECRET_KEY)
        .with_context(|| format!("the profile {:?} has no {SECRET_KEY}", profile.name))?;
    let token = section
        .get("aws_security_token")
        .or(section.get("aws_session_token"));
    Ok(Some(Source::Keys(Credentials {
        session_token: token.filter(|token| !token.is_empty()).cloned(),
        ..Credentials::new(id, secret)
    })))
}

fn source_in_profile(env: &Environment, profile: &Profile) -> Result<Option<Source>> {
    const EXPORT: &str = "use another profile whose credential_process is `aws configure \
                          export-credentials --profile NAME`";
    if let Some(source) = web_identity(env, profile)? {
        return Ok(Some(source));
    }
    reject(profile, &["sso_account_id", "sso_role_name"], EXPORT)?;
    if let Some(keys) = keys_in_section(profile, &profile.in_credentials)? {
        return Ok(Some(keys));
    }
    reject(profile, &["login_session"], EXPORT)?;
    let Some(command) = profile.get("credential_process") else {
        return keys_in_section(profile, &profile.in_config);
    };
    // shlex would drop the words from a `#` on, which the AWS CLI passes to the program.
    let has_comment = command.split_whitespace().any(|word| word.starts_with('#'));
    let words = shlex::split(command).filter(|words| !words.is_empty() && !has_comment);
    let words = words.with_context(|| {
        format!(
            "credential_process of the profile {:?} is empty, or has an open quote or a comment",
            profile.name
        )
    })?;
    Ok(Some(Source::Process(words)))
}

fn web_identity(env: &Environment, profile: &Profile) -> Result<Option<Source>> {
    let setting = |variable, name| {
        let value = env.get_even_if_empty(variable).or(profile.get(name));
        value.filter(|value| !value.is_empty()).map(str::to_owned)
    };
    let Some(token_file) = setting("AWS_WEB_IDENTITY_TOKEN_FILE", "web_identity_token_file") else {
        return Ok(None);
    };
    let role = Role {
        arn: setting("AWS_ROLE_ARN", "role_arn")
            .context("a web identity needs AWS_ROLE_ARN or role_arn")?,
        session_name: setting("AWS_ROLE_SESSION_NAME", "role_session_name"),
        external_id: None,
        duration_seconds: None,
    };
    Ok(Some(Source::WebIdentity { role, token_file }))
}

/// The AWS CLI prefers the keys in the files of older tools to the machine's role.
fn reject_legacy_files(env: &Environment) -> Result<()> {
    ensure!(
        env.get("AWS_CREDENTIAL_FILE").is_none(),
        "AWS_CREDENTIAL_FILE is not supported: use AWS_SHARED_CREDENTIALS_FILE"
    );
    for default in ["/etc/boto.cfg", "~/.boto"] {
        let has_key = read_ini(env, "BOTO_CONFIG", default)?
            .iter()
            .any(|(name, keys)| name == "Credentials" && keys.contains_key("aws_access_key_id"));
        ensure!(
            !has_key,
            "the key in {} is not supported: move it to ~/.aws/credentials",
            env.get("BOTO_CONFIG").unwrap_or(default)
        );
    }
    Ok(())
}

fn instance(env: &Environment) -> Result<Source> {
    env.metadata_endpoint().map(Source::Instance)
}

/// As in AWS's SDKs, plain HTTP may only lead to this machine or to the agents of ECS and EKS.
fn container(env: &Environment) -> Result<Option<Source>> {
    let relative = env
        .get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        .map(|path| format!("http://169.254.170.2{path}"));
    let Some(url) = relative
        .as_deref()
        .or_else(|| env.get("AWS_CONTAINER_CREDENTIALS_FULL_URI"))
    else {
        return Ok(None);
    };
    let url: Url = url
        .parse()
        .context("the container's credentials endpoint is not a URL")?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let local = [
        "localhost",
        "169.254.170.2",
        "169.254.170.23",
        "fd00:ec2::23",
    ]
    .contains(&host)
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    ensure!(
        local || url.scheme() == "https",
        "the container's credentials endpoint must use HTTPS, since {host} is not local"
    );
    let variable = |name| env.get(name).map(str::to_owned);
    Ok(Some(Source::Container {
        url,
        token: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
        token_file: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_endpoint_elsewhere_needs_https() {
        let is_accepted = |name, value| container(&Environment::from_iter([(name, value)])).is_ok();
        let full = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
        let relative = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
        assert!(!is_accepted(full, "http://example.test/"));
        assert!(!is_accepted(relative, "@example.test/"));
        assert!(is_accepted(full, "https://example.test/"));
    }
}
