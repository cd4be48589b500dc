//! Tests the address, CA and token of a global before a zone joins it. The test stores nothing on
//! either side.

use super::{
    diagnosis,
    dial::Connection,
    node::{Node, Options},
    stream::{DEPLOYMENT, HEALTH_CHECK, PROBE},
    tokens,
};
use crate::{
    machine::{End, LinkError},
    rules::Direction,
};
use ikada_config_types::kds::Dialing;
use ikada_zone_state::zones::{GlobalAccess, ProbeResult};
use std::time::Duration;
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(8);
/// A step that hangs ends before `TIMEOUT`, so that the error names it.
const SILENCE: Duration = Duration::from_secs(6);
const MAX_ADDRESSES: usize = 32;

/// Tests each address that the zone would dial if it joined with `offered`.
///
/// Kuma checks a token only in a call that also registers the zone. That call is made only with
/// `may_register`.
///
/// # Errors
/// A configured file cannot be read, or there are too many addresses.
pub async fn probe(
    options: Options,
    zone: &str,
    dialing: &Dialing,
    offered: GlobalAccess,
    may_register: bool,
) -> Result<Vec<ProbeResult>, LinkError> {
    let access = &tokens::with_renewed(
        dialing.over(offered, ikada_fs::read_text)?,
        &options.store.world(),
    );
    let end = &Node::new(options, Direction::ToGlobal, zone).end(Direction::ToGlobal, zone);
    if access.addresses.len() > MAX_ADDRESSES {
        return Err(LinkError(format!(
            "a global has at most {MAX_ADDRESSES} addresses"
        )));
    }
    let tests = access.addresses.iter().map(|address| async move {
        let tested = tokio::time::timeout(TIMEOUT, test(address, access, end, may_register)).await;
        let result = match tested.unwrap_or_else(|_| Err(diagnosis::NO_ANSWER.into())) {
            Ok(result) => result,
            Err(why) => ProbeResult {
                error: Some(Connection::hinted(address, why).0),
                ..ProbeResult::default()
            },
        };
        ProbeResult {
            address: address.clone(),
            ..result
        }
    });
    Ok(futures::future::join_all(tests).await)
}

async fn test(
    address: &str,
    access: &GlobalAccess,
    end: &End,
    may_register: bool,
) -> Result<ProbeResult, LinkError> {
    let connection = Connection::open(address, access, end, None, SILENCE).await?;
    let status = match connection.clone().call(PROBE).await {
        Ok(answer) => {
            let id = answer
                .metadata()
                .get(DEPLOYMENT)
                .and_then(|id| id.to_str().ok());
            return Ok(ProbeResult {
                token_checked: true,
                global_cluster_id: id.map(str::to_owned),
                ..ProbeResult::default()
            });
        }
        Err(status) if status.code() == Code::Unimplemented => status,
        Err(status) => return Err(connection.explain(status).await),
    };
    // Kuma says "unknown method" on its KDS port, and "unknown service" on its other ports.
    let is_kds = status.message().starts_with("unknown method");
    if is_kds && !may_register {
        return Ok(ProbeResult::default());
    }
    match connection.clone().call(HEALTH_CHECK).await {
        Err(status)
            if status.code() != Code::NotFound
                && !(is_kds && status.code() == Code::Unimplemented) =>
        {
            Err(connection.explain(status).await)
        }
        _ => Ok(ProbeResult {
            token_checked: true,
            ..ProbeResult::default()
        }),
    }
}
