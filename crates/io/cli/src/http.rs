//! HTTP clients for the control plane, and for other URLs that a command line names.

use anyhow::{Context, bail};
use ikada_net::outgoing::{Redirects, Route, Rules};
use ikada_pki::tls::{Trust, client_config};
use std::{path::Path, time::Duration};

/// One name may stand for all nodes of a cluster, and its addresses share this time.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(12);

/// How the certificate of a server is verified.
#[derive(Debug, Clone, Default)]
pub struct ServerTrust {
    /// PEM text given by the user; wins over everything but `skip_verify`.
    pub ca_pem: Option<String>,
    /// Accept any certificate.
    pub skip_verify: bool,
}

/// The PEM bundle that is used: the user's, else the operating system's; `None` with `skip_verify`.
///
/// # Errors
/// There is no bundle.
pub fn trust_pem(trust: &ServerTrust) -> anyhow::Result<Option<String>> {
    if trust.skip_verify {
        return Ok(None);
    }
    if let Some(pem) = &trust.ca_pem {
        return Ok(Some(pem.clone()));
    }
    ikada_net::http_client::system_cas().map(Some).context(
        "this system has no CA bundle to verify the control plane's certificate: set \
         --ca-cert-file, or --skip-verify to skip verification",
    )
}

/// A client of the control plane at `url`: plain for `http`, with the given trust for `https`. For
/// `unix:PATH`, every request goes to the socket at that path. `timeout` covers a whole request,
/// including the body.
///
/// # Errors
/// The URL has another scheme, or the CA bundle cannot be used.
pub fn http_client(
    url: &str,
    trust: &ServerTrust,
    timeout: Duration,
) -> anyhow::Result<reqwest::Client> {
    client_builder(url, trust, timeout)?
        .build()
        .context("cannot create an HTTP client")
}

/// The builder of [`http_client`], for callers that set more options.
///
/// # Errors
/// As [`http_client`].
pub fn client_builder(
    url: &str,
    trust: &ServerTrust,
    timeout: Duration,
) -> anyhow::Result<reqwest::ClientBuilder> {
    let rules = Rules {
        route: Route::Direct,
        redirects: Redirects::SameAddress,
        timeout: Some(timeout),
    };
    let connect_timeout = (timeout / 5 * 3).min(MAX_CONNECT_TIMEOUT);
    Ok(client_with(rules, url, trust)?.connect_timeout(connect_timeout))
}

/// Starts a client for `url` with other rules than those of [`http_client`].
///
/// # Errors
/// As [`http_client`].
pub fn client_with(
    rules: Rules,
    url: &str,
    trust: &ServerTrust,
) -> anyhow::Result<reqwest::ClientBuilder> {
    #[cfg(unix)]
    if let Some(path) = url.strip_prefix("unix:") {
        let builder = rules.builder(client_config(Trust::Anything)?);
        return Ok(builder.unix_socket(Path::new(path)));
    }
    match url.split_once("://") {
        // reqwest needs a configuration for plain HTTP too.
        Some(("http", _)) => Ok(rules.builder(client_config(Trust::Anything)?)),
        Some(("https", _)) => {
            let pem = trust_pem(trust)?;
            let config = client_config(pem.as_deref().map_or(Trust::Anything, Trust::Bundle))
                .context("the CA certificate cannot be used")?;
            Ok(rules.builder(config))
        }
        _ => bail!(
            "{url} is not a valid address: it must begin with {}",
            if cfg!(unix) {
                "http://, https:// or unix:"
            } else {
                "http:// or https://"
            }
        ),
    }
}
