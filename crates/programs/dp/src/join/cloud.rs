//! Joins with the identity that a cloud gives the machine. The control plane says what the proxy
//! is, and no token is stored.

use super::{
    args::Join,
    aws,
    definition::{is_closed, served_inbounds},
    instance::Instance,
};
use crate::control_plane::{
    addresses, call,
    login::{Auth, AuthType, Login},
};
use anyhow::{Context, anyhow, ensure};
use ikada_cli::ServerTrust;
use ikada_enroll::{
    Environment, Machine, ProxyInvitation, ProxyRole, SetupError, SidecarPort, SidecarPorts,
    Workload, check_in, fingerprint,
};
use ikada_model::labels::{TAG_PROTOCOL, TAG_SERVICE, WORKLOAD};
use ikada_pki::token::{DataplaneClaims, unverified_claims};
use serde::Deserialize;
use std::{collections::BTreeMap, time::Duration};

/// A machine's role and network may appear some time after it boots.
const MAX_WAIT: Duration = Duration::from_secs(20);

/// The port of `--port`, or else that of an earlier join of this proxy.
fn port(machine: &Machine, name: &str, args: &Join) -> Option<u16> {
    if args.port.is_some() {
        return args.port;
    }

    let definition = Instance { machine, name }.definition()?;
    let inbounds = served_inbounds(&definition);
    let holder = inbounds.first().copied();
    u16::deserialize(&holder.unwrap_or(&definition["networking"])["port"]).ok()
}

fn ingress_role(machine: &Machine, args: &Join) -> ProxyRole {
    let name = "ingress";
    let port = port(machine, name, args).unwrap_or(10001);
    let earlier = Instance { machine, name }.definition();

    if args.closed || earlier.as_ref().is_some_and(is_closed) {
        ProxyRole::ClosedIngress { port }
    } else {
        ProxyRole::Ingress { port }
    }
}

/// Asks a node which protocol this port of the token's service has.
async fn existing_protocol(
    urls: &[String],
    trust: &ServerTrust,
    token: &str,
    port: u16,
) -> anyhow::Result<String> {
    let request = check_in::Request {
        protocol_of: Some(port),
        ..Default::default()
    };
    let mut error = anyhow!("--cp-address is empty");
    for url in urls {
        match call::check_in(url, trust, token, http::HeaderMap::new(), &request).await {
            // A node of 0.6.0 does not say, and the default of that release is http.
            Ok(response) => return Ok(response.protocol.unwrap_or_else(|| "http".to_owned())),
            Err(e) => error = e,
        }
    }
    Err(error.context("cannot learn the protocol of the service: give --protocol"))
}

async fn role(
    machine: &Machine,
    urls: &[String],
    trust: &ServerTrust,
    token: &str,
    args: &Join,
) -> anyhow::Result<ProxyRole> {
    let claims = unverified_claims(token).context("the control plane returned no token")?;
    let scope = claims["Scope"][0].as_str();
    ensure!(
        !args.closed || scope == Some("ingress"),
        "this machine's identity is not that of a zone ingress, so --closed does not apply"
    );
    match scope {
        Some("ingress") => return Ok(ingress_role(machine, args)),
        Some("egress") => {
            return Ok(ProxyRole::Egress {
                port: port(machine, "egress", args).unwrap_or(10002),
            });
        }
        _ => {}
    }
    let DataplaneClaims {
        mesh,
        tags,
        workload,
        ..
    } = serde_json::from_value(claims)?;
    let mut tags: BTreeMap<_, _> = tags
        .into_iter()
        .filter_map(|(name, values)| Some((name, values.into_iter().next()?)))
        .collect();
    let service = tags.remove(TAG_SERVICE).with_context(|| {
        format!("this machine's identity has no {TAG_SERVICE}, which `join` needs")
    })?;
    let port = port(machine, &service, args)
        .with_context(|| format!("this machine is the service {service}: give its --port"))?;
    let given_protocol = tags.remove(TAG_PROTOCOL).or(args.protocol.clone());
    let is_implied = given_protocol.is_none();
    let protocol = match given_protocol {
        Some(protocol) => protocol,
        None => existing_protocol(urls, trust, token, port).await?,
    };

    let labels = (!workload.is_empty())
        .then(|| (WORKLOAD.to_owned(), workload))
        .into_iter()
        .collect();
    Ok(ProxyRole::Sidecar {
        workload: Workload {
            mesh,
            service,
            tags,
            labels,
        },
        ports: SidecarPorts::One(SidecarPort {
            port,
            protocol,
            is_implied,
        }),
    })
}

/// Logs in, and returns what `ikadactl enroll` would have given this machine.
pub async fn invitation(
    machine: &Machine,
    args: &Join,
    ca_pem: Option<&str>,
) -> anyhow::Result<ProxyInvitation> {
    ensure!(
        args.auth.auth_type != Some(AuthType::Github),
        "a service cannot use the credentials of a job: use `ikada-dp run --auth-type github`"
    );
    let (urls, ca_pem) = args
        .cp_address
        .as_deref()
        .zip(ca_pem)
        .context("--auth-type needs --cp-address and --ca-cert-file")?;
    let trust = ServerTrust {
        ca_pem: Some(ca_pem.to_owned()),
        skip_verify: false,
    };
    let token = Login::new(&args.auth, urls, trust.clone())?
        .token_within(MAX_WAIT)
        .await?;
    let addresses = addresses(urls);
    let role = role(machine, &addresses, &trust, &token, args).await?;

    Ok(ProxyInvitation {
        addresses,
        follows_nodes: false,
        ca_hash: fingerprint(ca_pem),
        role,
        token,
    })
}

/// Makes the proxy log in as `join` did. After a join with a token, it does not log in.
pub fn configure(
    auth: &Auth,
    machine: &Machine,
    environment: &mut Environment,
) -> anyhow::Result<()> {
    for (name, value) in auth.variables()? {
        match value {
            Some(value) => environment.set(name, &value)?,
            None => environment.remove(name),
        }
    }
    if auth.auth_type == Some(AuthType::Aws) {
        aws::save(&ikada_aws::Environment::of_process(), environment, |path| {
            matches!(machine.check_visible(path), Err(SetupError::Hidden(_)))
        })?;
    }
    Ok(())
}
