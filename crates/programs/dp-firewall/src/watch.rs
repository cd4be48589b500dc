//! Notices that the rules are gone. Only root may read them, so one of them is tried: it leads a
//! datagram from one socket of ours to another.

use crate::{config::Scope, containers, interception::GUARD_DIRECTORY, precedence};
use ikada_dp_common::{host::Family, net::within};
use std::{net::Ipv4Addr, time::Duration};
use tokio::net::UdpSocket;

const INTERVAL: Duration = Duration::from_secs(5);

pub async fn are_in_force() -> anyhow::Result<bool> {
    let redirected = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let direct =
        UdpSocket::bind((Family::V4.passing_source(), redirected.local_addr()?.port())).await?;
    UdpSocket::bind((Family::V4.passing_source(), 0))
        .await?
        .send_to(b"?", direct.local_addr()?)
        .await?;
    Ok(tokio::select! {
        came = redirected.peek_sender() => came.map(|_| true)?,
        came = direct.peek_sender() => came.map(|_| false)?,
    })
}

/// The command with which root installs the rules again.
fn repair(scope: Scope) -> &'static str {
    match scope {
        Scope::Mesh => "`systemctl restart ikada-dp-firewall`",
        Scope::All => "`ikada-dp install transparent-proxy`",
    }
}

/// What keeps traffic from the proxy or from its application although the rules are in force.
fn obstacles(scope: Scope) -> Vec<String> {
    let preceding = std::fs::read_to_string(format!("{GUARD_DIRECTORY}/{}", precedence::REPORT))
        .ok()
        .filter(|report| !report.is_empty());
    let closed = containers::interfaces()
        .into_iter()
        .filter(|name| containers::is_of_an_engine(name) && containers::is_closed(name));
    let advice = match scope {
        Scope::Mesh => "root must restart ikada-dp-firewall",
        Scope::All => {
            "root must run `ikada-dp install transparent-proxy` again, or restart ikada-dp-firewall"
        }
    };
    closed
        .map(|bridge| {
            format!(
                "the proxy cannot reach the published ports of the containers on {bridge}: \
                 {advice}"
            )
        })
        .chain(preceding)
        .collect()
}

/// Logs every change, until dropped.
pub async fn watch(scope: Scope) {
    let advice = format!(
        "traffic bypasses the mesh and its mTLS until root runs {}",
        repair(scope)
    );
    let mut before = None;
    let mut reported = Vec::<String>::new();
    loop {
        match within(INTERVAL, are_in_force())
            .await
            .map(|now| (before.replace(now), now))
        {
            Ok((None, false)) => tracing::warn!(
                "the transparent proxy rules of ikada-dp are not installed: unless those of \
                 kumactl are, {advice}"
            ),
            Ok((Some(true), false)) => {
                tracing::error!("the transparent proxy rules are gone: {advice}")
            }
            Ok((None | Some(false), true)) => {
                tracing::info!("the transparent proxy rules are in force")
            }
            Ok(_) => {}
            Err(e) => {
                tracing::debug!("cannot probe the transparent proxy rules: {e:#}")
            }
        }
        let now = if before == Some(true) {
            obstacles(scope)
        } else {
            Vec::new()
        };
        now.iter()
            .filter(|obstacle| !reported.contains(*obstacle))
            .for_each(|obstacle| tracing::warn!("{obstacle}"));
        reported = now;
        tokio::time::sleep(INTERVAL).await;
    }
}
