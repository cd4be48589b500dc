//! Notices when the machine is no longer as it was when Envoy started.
//!
//! Envoy keeps the name and the Dataplane of its bootstrap configuration for life, so such a change
//! needs a new Envoy. Name servers and the addresses of guest networks do not: `dns` follows those.

use super::prepare::Prepared;
use crate::plan::{Plan, PlanSettings, clone, own_address::address_towards};
use ikada_dp_common::{admin, host};
use ikada_model::ident::name_error;
use std::{net::IpAddr, time::Duration};
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(2);
/// A machine that may be a clone checks at this interval whether its original is back.
const HOLDER_INTERVAL: Duration = Duration::from_secs(10);
const CONNECTED: &str = "/stats?filter=%5Econtrol_plane%5C.connected_state$";

pub enum Change {
    Address { old: IpAddr, new: IpAddr },
    HostName(String),
    Ipv6,
    NameTaken(String),
    Settings,
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Change::Address { old, new } => write!(f, "it has the address {new} instead of {old}"),
            Change::HostName(name) => write!(f, "it has the host name {name}"),
            Change::Settings => write!(f, "it got another Envoy or other flags in an outage"),
            Change::Ipv6 => write!(f, "IPv6 was turned on or off"),
            Change::NameTaken(holder) => write!(f, "the proxy at {holder} has taken its name"),
        }
    }
}

impl Change {
    /// Whether nobody can reach the proxy any more, so that it is worth closing its connections.
    pub fn is_outage(&self) -> bool {
        matches!(self, Change::Address { .. } | Change::NameTaken(_))
    }
}

/// An address is kept for as long as the machine has it, so a VPN or a second interface that
/// changes the routes changes nothing.
async fn new_address(settings: &PlanSettings, plan: &Plan) -> Option<Change> {
    let old: IpAddr = plan
        .identity
        .address
        .as_deref()
        .filter(|_| plan.identity.has_hosts_address)?
        .parse()
        .ok()?;
    if host::has_address(old) {
        return None;
    }
    let urls = settings.control_plane.addresses.clone();
    let new = tokio::task::spawn_blocking(move || address_towards(&urls, Duration::ZERO))
        .await
        .ok()?
        .ok()?;
    (new != old).then_some(Change::Address { old, new })
}

fn other_change(settings: &PlanSettings, plan: &Plan) -> Option<Change> {
    let is_new = |name: &String| {
        *name != plan.identity.name
            && name.split('.').next() != Some("localhost")
            && name_error(name).is_none()
    };
    let name = plan
        .identity
        .has_hosts_name
        .then(host::name)
        .and_then(Result::ok)
        .filter(is_new);
    name.map(Change::HostName).or_else(|| {
        (settings.bootstrap.ipv6_enabled && host::has_ipv6() != plan.has_ipv6)
            .then_some(Change::Ipv6)
    })
}

/// An outdated plan can be replaced once the control plane is back.
fn new_settings(prepared: &Prepared) -> Option<Change> {
    let driver = &prepared.driver;
    (prepared.plan.is_outdated && !driver.is_stale() && driver.is_connected() == Some(true))
        .then_some(Change::Settings)
}

async fn name_taken(settings: &PlanSettings, prepared: &Prepared) -> Change {
    let plan = &prepared.plan;
    let Some(token) = prepared
        .token
        .as_ref()
        .filter(|_| plan.identity.may_be_copy)
    else {
        return std::future::pending().await;
    };
    let settings = settings.retrying_for(Duration::ZERO);
    let own = Vec::from_iter(plan.identity.address.as_deref());
    loop {
        sleep(HOLDER_INTERVAL).await;
        // The control plane is asked only while it turns Envoy away.
        if let Some(admin) = prepared.admin()
            && prepared.driver.is_connected() != Some(false)
            && admin::fetch(admin, http::Request::get(CONNECTED), HOLDER_INTERVAL)
                .await
                .is_ok_and(|answer| answer.body().ends_with(b": 1\n"))
        {
            continue;
        }
        if let Ok(Some(holder)) = clone::other_holder(&settings, &plan.identity, token, &own).await
        {
            return Change::NameTaken(holder);
        }
    }
}

/// Waits for a change, but at least for `pause`. With `only_outages`, it ignores those that the
/// proxy can live with.
pub async fn change(
    settings: &PlanSettings,
    prepared: &Prepared,
    pause: Duration,
    only_outages: bool,
) -> Change {
    let plan = &prepared.plan;
    sleep(pause).await;
    let local = async {
        loop {
            sleep(INTERVAL).await;
            if let Some(change) = new_address(settings, plan).await {
                return change;
            }
            if !only_outages
                && let Some(change) =
                    other_change(settings, plan).or_else(|| new_settings(prepared))
            {
                return change;
            }
        }
    };
    tokio::select! {
        change = local => change,
        change = name_taken(settings, prepared) => change,
    }
}
