//! Gives the proxy's service the AWS identity with which `join` has logged in.
//!
//! The service has another user, no home and none of the shell's variables. It would otherwise fall
//! back to the instance's role, and could become another service of the mesh.

use anyhow::{Context, ensure};
use ikada_aws::Identity;
use ikada_enroll::Environment;
use std::path::Path;

/// The variables that name a file of credentials.
const FILES: [&str; 4] = [
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
];

/// The other variables that `ikada-dp` reads, except for secrets: every user may read the file.
const SETTINGS: [&str; 18] = [
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_STS",
    "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
    "AWS_STS_REGIONAL_ENDPOINTS",
    "AWS_USE_FIPS_ENDPOINT",
    "AWS_USE_DUALSTACK_ENDPOINT",
    "AWS_CA_BUNDLE",
];

/// Copies the variables of `join` to the service's file, and fails unless both then choose the same
/// identity. `is_hidden` says whether the unit's sandbox hides a file.
pub fn save(
    own: &ikada_aws::Environment,
    service: &mut Environment,
    is_hidden: impl Fn(&Path) -> bool,
) -> anyhow::Result<()> {
    for name in SETTINGS {
        if let Some(value) = own.get(name) {
            service.set(name, value)?;
        }
    }
    for name in FILES {
        let Some(value) = own.get(name) else { continue };
        let path = Path::new(value);
        ensure!(
            path.is_absolute() && !is_hidden(path),
            "the proxy's service cannot read {value}: set {name} to an absolute path outside of \
             /home, /root and /tmp"
        );
        service.set(name, value)?;
    }
    let joined = Identity::of(own).context("no AWS credentials")?;
    let later = Identity::of(&service.variables().collect());
    ensure!(
        later.is_ok_and(|later| later == joined),
        "the proxy's service would not have the AWS identity of this command. It gets neither \
         secrets in variables nor ~/.aws, and keeps the AWS_* variables that its .env file already \
         has. Name files that the user ikada-dp can read in AWS_CONFIG_FILE and \
         AWS_SHARED_CREDENTIALS_FILE, or set those to /dev/null for the machine's role"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the service's file after a join with these variables.
    fn saved(before: &str, variables: &[(&str, &str)]) -> anyhow::Result<String> {
        let no_metadata = [("AWS_EC2_METADATA_DISABLED", "true")];
        let own = variables.iter().copied().chain(no_metadata).collect();
        let mut service = Environment::parse(before);
        save(&own, &mut service, |path| path.starts_with("/root"))?;
        Ok(service.text())
    }

    #[test]
    fn the_service_gets_the_identity_of_join_or_join_fails() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join(".aws/config");
        std::fs::create_dir(config.parent().unwrap()).unwrap();
        let profiles = "[default]\ncredential_process = a\n[profile web]\ncredential_process = b\n";
        std::fs::write(&config, profiles).unwrap();
        let config = config.to_str().unwrap();

        let text = saved("", &[("AWS_CONFIG_FILE", config), ("AWS_PROFILE", "web")]).unwrap();
        assert!(text.contains("AWS_PROFILE=web\n") && text.contains(config));

        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        assert!(saved("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b", &keys).is_ok());
        let in_home = [("HOME", home.path().to_str().unwrap())];
        for (before, variables, reason) in [
            ("", &keys[..], "would not have"),
            ("", &in_home, "would not have"),
            (text.as_str(), &[], "would not have"),
            ("", &[("AWS_CONFIG_FILE", "/root/config")], "cannot read"),
            ("", &[("AWS_CONFIG_FILE", "config")], "cannot read"),
        ] {
            let error = saved(before, variables).unwrap_err().to_string();
            assert!(error.contains(reason), "{variables:?}: {error}");
        }
    }
}
