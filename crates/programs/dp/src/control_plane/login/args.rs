//! The flags that `run` and `join` have for a proxy without a token.

use anyhow::ensure;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

const AUTH_TYPE: &str = "KUMA_DATAPLANE_RUNTIME_AUTH_TYPE";
const TOKEN_FILE: &str = "IKADA_DATAPLANE_IDENTITY_TOKEN_FILE";
const AUDIENCE: &str = "IKADA_DATAPLANE_IDENTITY_AUDIENCE";
const URL: &str = "IKADA_DATAPLANE_IDENTITY_URL";

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum AuthType {
    Aws,
    Jwt,
    Gcp,
    Azure,
    Github,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Cloud identity")]
pub struct Auth {
    /// Instead of a token, use this machine's IAM role, a JWT from a file, or the identity token of
    /// Google Cloud, Azure or GitHub Actions
    #[arg(long, env = AUTH_TYPE, value_enum, value_name = "TYPE")]
    pub auth_type: Option<AuthType>,
    /// With the type jwt, read the JWT from this file for each login
    #[arg(long, env = TOKEN_FILE, value_name = "FILE")]
    pub identity_token_file: Option<PathBuf>,
    /// With the types gcp, azure and github, ask for a token with this audience
    #[arg(long, env = AUDIENCE, value_name = "TEXT")]
    pub identity_audience: Option<String>,
    /// Ask for that token at this URL [default: the cloud's metadata service, or
    /// ACTIONS_ID_TOKEN_REQUEST_URL]
    #[arg(long, env = URL, value_name = "URL")]
    pub identity_url: Option<reqwest::Url>,
}

impl Auth {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        match self.auth_type {
            None | Some(AuthType::Aws) => {}
            Some(AuthType::Jwt) => ensure!(
                self.identity_token_file.is_some(),
                "--auth-type jwt needs --identity-token-file"
            ),
            Some(_) => ensure!(
                self.identity_audience.is_some(),
                "this --auth-type needs --identity-audience"
            ),
        }
        Ok(())
    }

    /// The variables that stand for these flags.
    pub fn variables(&self) -> anyhow::Result<[(&'static str, Option<String>); 4]> {
        let file = self
            .identity_token_file
            .as_ref()
            .map(std::path::absolute)
            .transpose()?;
        Ok([
            (
                AUTH_TYPE,
                self.auth_type
                    .and_then(|kind| Some(kind.to_possible_value()?.get_name().to_owned())),
            ),
            (
                TOKEN_FILE,
                file.map(|file| file.to_string_lossy().into_owned()),
            ),
            (AUDIENCE, self.identity_audience.clone()),
            (URL, self.identity_url.as_ref().map(ToString::to_string)),
        ])
    }
}
