//! Gets the JWT that a cloud or a CI system gives to this machine.

use super::{Auth, AuthType};
use anyhow::{Context, ensure};
use ikada_cli::{ServerTrust, client_with};
use ikada_dp_common::input::read_file;
use ikada_net::{
    http_client::read_body,
    outgoing::{Redirects, Route, Rules},
};
use reqwest::Url;
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE: usize = 64 << 10;
const GOOGLE: &str =
    "http://metadata.google.internal/computeMetadata/v1/instance/service-accounts/default/identity";
const AZURE: &str = "http://169.254.169.254/metadata/identity/oauth2/token";

fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| {
        format!("{name} is not set: give the job the permission `id-token: write`")
    })
}

/// The body of a successful response.
async fn get(
    route: Route,
    mut url: Url,
    query: &[(&str, &str)],
    (header, value): (&str, &str),
) -> anyhow::Result<String> {
    url.query_pairs_mut().extend_pairs(query);
    let origin = url.origin().ascii_serialization();
    let ask = async {
        let rules = Rules {
            route,
            redirects: Redirects::Returned,
            timeout: Some(TIMEOUT),
        };
        let client = client_with(rules, &origin, &ServerTrust::default())?.build()?;
        let mut response = rules.send(client.get(url).header(header, value)).await?;
        let body =
            String::from_utf8_lossy(&read_body(&mut response, MAX_RESPONSE, |_| Ok(())).await?)
                .trim()
                .to_owned();
        ensure!(
            response.status().is_success(),
            "it returned {}: {:.300}",
            response.status(),
            body.replace('\n', " ")
        );
        Ok(body)
    };
    ask.await
        .with_context(|| format!("cannot get an identity token from {origin}"))
}

fn field(body: &str, name: &str) -> anyhow::Result<String> {
    let body: Value = serde_json::from_str(body).unwrap_or_default();
    Ok(body[name]
        .as_str()
        .with_context(|| format!("the response with the identity token has no field {name:?}"))?
        .to_owned())
}

/// The audience is never taken from the control plane, which could otherwise ask for a token that
/// is meant for another service.
pub async fn fetch(auth: &Auth) -> anyhow::Result<String> {
    let audience = auth.identity_audience.as_deref().unwrap_or_default();
    let url = |default: anyhow::Result<String>| {
        auth.identity_url
            .clone()
            .map_or_else(|| anyhow::Ok(default?.parse::<Url>()?), Ok)
    };
    let token = match auth.auth_type {
        // Only the full format has the claims about the instance.
        Some(AuthType::Gcp) => {
            get(
                Route::Direct,
                url(Ok(GOOGLE.into()))?,
                &[("audience", audience), ("format", "full")],
                ("metadata-flavor", "Google"),
            )
            .await?
        }
        Some(AuthType::Azure) => {
            let query = [("api-version", "2018-02-01"), ("resource", audience)];
            field(
                &get(
                    Route::Direct,
                    url(Ok(AZURE.into()))?,
                    &query,
                    ("metadata", "true"),
                )
                .await?,
                "access_token",
            )?
        }
        Some(AuthType::Github) => {
            let url = url(variable("ACTIONS_ID_TOKEN_REQUEST_URL"))?;
            let bearer = format!("Bearer {}", variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")?);
            field(
                &get(
                    Route::Outside,
                    url,
                    &[("audience", audience)],
                    ("authorization", &bearer),
                )
                .await?,
                "value",
            )?
        }
        _ => read_file(
            auth.identity_token_file
                .as_deref()
                .context("there is no --identity-token-file")?,
            "identity token",
        )?
        .trim()
        .to_owned(),
    };
    // A file is empty for a moment while it is rewritten, which must not end in a refusal.
    ensure!(!token.is_empty(), "the identity token is empty");
    Ok(token)
}
