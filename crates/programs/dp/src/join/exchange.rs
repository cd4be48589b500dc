//! Gets the control plane's CA and the proxy's own token. What an earlier join has stored is kept
//! only if the control plane still accepts it.

use crate::control_plane::{
    call::{self, Rejected},
    read_saved_cas, token,
};
use anyhow::{Context, bail, ensure};
use ikada_cli::{ServerTrust, http_client};
use ikada_enroll::{ProxyInvitation, check_in, fingerprint};
use ikada_pki::token::unverified_validity;
use std::time::SystemTime;

pub struct Credentials {
    pub ca_pem: String,
    /// `None`: the stored token is good, or the proxy needs none.
    pub token: Option<String>,
}

/// What an earlier join and the proxy have left on the machine.
#[derive(Default)]
pub struct Stored {
    pub ca_pem: Option<String>,
    pub token: Option<String>,
    pub renewed: Option<String>,
    /// What rotations have told the proxy, and where that is.
    pub saved_cas: String,
    pub saved_cas_file: String,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "its CA is not the one that the token names, so it is another control plane or needs \
     --ca-cert-file"
)]
struct OtherCa;

/// A request that needs no token, on a connection that is not verified.
fn request_ca(url: &str) -> anyhow::Result<reqwest::RequestBuilder> {
    let client = http_client(
        url,
        &ServerTrust {
            ca_pem: None,
            skip_verify: true,
        },
        call::TIMEOUT,
    )?;
    Ok(client.get(format!("{url}{}", check_in::CA_PATH)))
}

/// Fails unless the control plane can lead a sidecar through its stages, without which a join would
/// lose calls.
pub async fn check_stages(invitation: &ProxyInvitation) -> anyhow::Result<()> {
    let mut reasons = String::new();
    for url in &invitation.addresses {
        let sent = request_ca(url)?.send().await;
        match sent.and_then(reqwest::Response::error_for_status) {
            Ok(response) if response.headers().contains_key(check_in::STAGES_HEADER) => {
                return Ok(());
            }
            Ok(_) => bail!(
                "a node of the control plane is older than this program: upgrade all nodes before \
                 a machine joins with --transparent-proxy"
            ),
            Err(e) => reasons += &format!("\n* {url}: {:#}", anyhow::Error::new(e.without_url())),
        }
    }
    bail!("no node of the control plane could be used{reasons}")
}

/// Only its hash makes the CA trusted, and the token is sent only after that.
async fn fetch_ca(url: &str, hash: &str) -> anyhow::Result<String> {
    let pem = call::send(request_ca(url)?).await?;
    ensure!(fingerprint(&pem) == hash, OtherCa);
    Ok(pem)
}

/// The tokens to try, in order.
struct Candidates<'a> {
    /// The one that the proxy would start with.
    current: Option<String>,
    /// Other stored ones, for when a file is damaged, and last the enrollment token.
    others: Vec<String>,
    name: &'a str,
}

impl<'a> Candidates<'a> {
    fn new(invitation: &ProxyInvitation, name: &'a str, stored: &Stored) -> Candidates<'a> {
        let is_own = |token: &String| {
            let has_name = token::name(token)
                .is_some_and(|bound| bound == name || check_in::original_name(&bound) == name);
            has_name
                && token::id(token) == token::id(&invitation.token)
                && token.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let [joined, renewed] = [&stored.token, &stored.renewed]
            .map(|token| token.as_ref().map(|token| token.trim().to_owned()));
        let current = joined
            .clone()
            .filter(is_own)
            .map(|joined| token::newest(joined, renewed.clone()))
            .filter(is_own);
        let others = [joined, renewed]
            .into_iter()
            .flatten()
            .filter(|token| is_own(token) && Some(token) != current.as_ref());
        Candidates {
            others: others.chain([invitation.token.clone()]).collect(),
            current,
            name,
        }
    }

    async fn try_with(&self, url: &str, ca_pem: &str) -> anyhow::Result<Credentials> {
        let trust = ServerTrust {
            ca_pem: Some(ca_pem.to_owned()),
            skip_verify: false,
        };
        let mut outcome = Err(anyhow::anyhow!("there is no token"));
        for token in self.current.iter().chain(&self.others) {
            // A clone keeps its name.
            let renew_as = token::name(token).or_else(|| Some(self.name.to_owned()));
            outcome = call::check_in(
                url,
                &trust,
                token,
                http::HeaderMap::new(),
                &check_in::Request {
                    renew_as,
                    ..Default::default()
                },
            )
            .await
            .and_then(|response| {
                let renewed = response.token.context("it returned no token")?;
                Ok(Credentials {
                    ca_pem: ca_pem.to_owned(),
                    token: (Some(token) != self.current.as_ref()).then_some(renewed),
                })
            });
            if !outcome.as_ref().is_err_and(|e| e.is::<Rejected>()) {
                break;
            }
        }
        outcome.map_err(|e| {
            if format!("{e:#}").contains("not valid for name") {
                e.context(crate::plan::bootstrap::WRONG_NAME)
            } else {
                e
            }
        })
    }
}

async fn with_node(
    url: &str,
    hash: &str,
    tokens: &Candidates<'_>,
    given_ca: Option<&str>,
    stored: &Stored,
) -> anyhow::Result<Credentials> {
    ensure!(
        url.starts_with("https://"),
        "the address does not begin with https://"
    );
    if let Some(given) = given_ca {
        return tokens.try_with(url, given).await;
    }
    // The stored CA may be one that an earlier join of this enrollment was given.
    if let Some(ca_pem) = stored.ca_pem.as_ref().filter(|_| tokens.current.is_some()) {
        let outcome = tokens.try_with(url, ca_pem).await;
        if !outcome.as_ref().is_err_and(|e| !e.is::<Rejected>()) {
            return outcome;
        }
    }

    let ca_pem = fetch_ca(url, hash).await?;
    let saved = read_saved_cas(&stored.saved_cas, &ca_pem);
    ensure!(
        saved.is_none_or(|cas| !cas.has_withdrawn(&ca_pem)),
        "it has a CA that a rotation has withdrawn. If you have restored a backup from before that \
         rotation, stop the proxy, delete {}, and join again",
        stored.saved_cas_file
    );
    tokens.try_with(url, &ca_pem).await
}

fn is_unexpired(token: &str) -> bool {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    unverified_validity(token).is_some_and(|(_, end)| u64::try_from(end).is_ok_and(|end| end > now))
}

/// Tries each node once. If none answers, stored credentials that look right are kept, so that a
/// machine can boot before its control plane. `warn` is then told why.
pub async fn exchange(
    invitation: &ProxyInvitation,
    name: &str,
    given_ca: Option<&str>,
    stored: &Stored,
    warn: impl Fn(&str),
) -> anyhow::Result<Credentials> {
    let tokens = Candidates::new(invitation, name, stored);
    let mut reasons = String::new();
    let mut is_other_cluster = false;
    for url in &invitation.addresses {
        match with_node(url, &invitation.ca_hash, &tokens, given_ca, stored).await {
            Err(e) if !e.is::<Rejected>() => {
                is_other_cluster |= e.is::<OtherCa>();
                reasons += &format!("\n* {url}: {e:#}");
            }
            result => return result,
        }
    }
    let ca_pem = given_ca
        .or(stored.ca_pem.as_deref())
        .filter(|pem| ikada_pki::certificates_der(pem).is_ok_and(|all| !all.is_empty()));
    match ca_pem
        .filter(|_| !is_other_cluster && tokens.current.as_deref().is_some_and(is_unexpired))
    {
        Some(ca_pem) => {
            warn(&format!(
                "Warning: the stored token is kept unverified, because no node could be asked:{}",
                reasons.replace("\n*", "")
            ));
            Ok(Credentials {
                ca_pem: ca_pem.to_owned(),
                token: None,
            })
        }
        None => bail!("no node of the control plane could be used{reasons}"),
    }
}
