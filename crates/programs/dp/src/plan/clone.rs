//! Gives a copy of an enrolled machine a name of its own.
//!
//! The state directory records the machine that the proxy has run on. A copy has the record, but
//! another machine id, host name or address. So has a machine that was only renamed or readdressed.
//! Where the record cannot tell these apart, the control plane does: the original of a copy stays
//! connected.

use super::{PlanSettings, own_address::address_towards};
use crate::{
    control_plane::{
        Identity, Nodes,
        call::{self, Rejected},
        token::{self, Lifetime, Token},
    },
    host::workdir::write_secret,
};
use anyhow::{Context, bail};
use ikada_dp_common::{host, logging::ThrottledWarning};
use ikada_enroll::check_in::{ProxyName, Request, Response, clone_name, original_name};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    path::Path,
    time::{Duration, Instant},
};

/// The record's file in the state directory.
pub const RECORD_FILE: &str = "machine.json";
/// A proxy that stays connected for this long is alive, if a machine answers at its address. Had
/// that machine only inherited the address, it would have reset the connection at the control
/// plane's next probe.
const PROOF_OF_LIFE: Duration = Duration::from_secs(20);
/// The same if nothing answers there, perhaps because of a firewall. The control plane takes up to
/// 72 seconds to notice a dead machine.
const PROOF_OF_SILENT_LIFE: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MachineIdentity {
    /// A hash, because the id itself is confidential. It is empty if the machine has none.
    machine_id: String,
    host_name: String,
    address: String,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    name: String,
    machine: MachineIdentity,
    /// The `advertisedAddress` of a zone ingress, if that was the machine's own address. It follows
    /// the machine.
    advertised_address: Option<String>,
    /// The addresses that were written in the definition.
    fixed: BTreeSet<String>,
    /// Those that it had on the machines of which this one is a copy.
    inherited: BTreeSet<String>,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Same,
    Copy,
    Unknown,
}

/// A hash of the machine's id. It is empty if the machine has none.
pub fn machine_id(settings: &PlanSettings) -> String {
    let id = fs::read_to_string(&settings.machine_id_file).unwrap_or_default();
    if ["", "uninitialized"].contains(&id.trim()) {
        String::new()
    } else {
        ikada_enroll::fingerprint(&format!("ikada-dp {id}"))
    }
}

impl MachineIdentity {
    fn compare(&self, now: &MachineIdentity) -> Verdict {
        let has_other_id = !self.machine_id.is_empty()
            && !now.machine_id.is_empty()
            && self.machine_id != now.machine_id;
        match (self.host_name != now.host_name, self.address != now.address) {
            _ if has_other_id => Verdict::Copy,
            (true, true) => Verdict::Copy,
            (false, false) => Verdict::Same,
            _ => Verdict::Unknown,
        }
    }

    async fn read(settings: &PlanSettings, identity: &Identity) -> anyhow::Result<MachineIdentity> {
        let mut address = identity.address.clone().unwrap_or_default();
        // A fixed address says nothing about a machine that does not have it.
        if address
            .parse::<IpAddr>()
            .is_ok_and(|ip| !host::has_address(ip))
        {
            let urls = settings.control_plane.addresses.clone();
            let timeout = settings.control_plane.retry_max_duration;
            address = tokio::task::spawn_blocking(move || address_towards(&urls, timeout))
                .await?
                .map_or(address, |ip| ip.to_string());
        }
        Ok(MachineIdentity {
            machine_id: machine_id(settings),
            host_name: host::name()?,
            address,
        })
    }
}

impl Record {
    /// Replaces the addresses that were another machine's, or this one's earlier, by its `own`.
    /// Returns what the operator must be told.
    fn settle_addresses(&mut self, identity: &mut Identity, own: &str) -> Vec<String> {
        let fixed = identity
            .address
            .clone()
            .filter(|_| !identity.has_hosts_address);
        self.fixed = fixed
            .as_deref()
            .into_iter()
            .chain(identity.advertised_address())
            .map(str::to_owned)
            .collect();
        let mut warnings = Vec::new();
        if let Some(fixed) = fixed.filter(|fixed| self.inherited.contains(fixed) && fixed != own) {
            identity.follow_address(own);
            warnings.push(format!(
                "this clone registers {own} instead of {fixed}, which is its original's address: \
                 if callers reach it through NAT, set networking.address"
            ));
        }
        match identity
            .advertised_address()
            .filter(|_| identity.has_hosts_address)
            .map(str::to_owned)
        {
            Some(advertised) if advertised == own => self.advertised_address = Some(advertised),
            Some(advertised) if Some(&advertised) == self.advertised_address.as_ref() => {
                identity.advertise(own)
            }
            _ => {}
        }
        // Nothing on the machine says what would replace a DNS name or an advertised address.
        let is_foreign = |address: &&str| {
            self.inherited.contains(*address) && !address.parse().is_ok_and(host::has_address)
        };
        let kept = identity
            .address
            .as_deref()
            .into_iter()
            .chain(identity.advertised_address())
            .filter(is_foreign);
        warnings.extend(kept.map(|kept| {
            format!(
                "this clone registers {kept}, as its original does: change the definition, unless \
                 the two share that address"
            )
        }));
        warnings
    }
}

fn read_record(file: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// The address of the machine that an enrolled proxy has last run on.
pub fn recorded_address(settings: &PlanSettings) -> Option<IpAddr> {
    let record = read_record(&settings.state_dir().as_ref()?.join(RECORD_FILE))?;
    record.machine.address.parse().ok()
}

/// The name of the proxy that this text of a record is about.
pub fn recorded_name(text: &str) -> Option<String> {
    Some(serde_json::from_str::<Record>(text).ok()?.name)
}

/// Tries all nodes until one answers, or `--retry-max-duration` is over.
async fn ask(
    settings: &PlanSettings,
    token: &Token,
    request: &Request,
) -> anyhow::Result<Response> {
    let trust = settings.control_plane.trust()?;
    let start = Instant::now();
    let warning = ThrottledWarning::default();
    loop {
        let mut reasons = Vec::new();
        for url in Nodes::new(&settings.control_plane).in_order(0) {
            let own_cluster = settings.control_plane.incarnations.request_headers(None);
            match call::check_in(&url, &trust, &token.current(), own_cluster, request).await {
                Err(e) if !e.is::<Rejected>() => reasons.push(format!("{url}: {e:#}")),
                result => return result,
            }
        }
        if start.elapsed() > settings.control_plane.retry_max_duration {
            bail!("{}", reasons.join("; "));
        }
        warning.log(format_args!(
            "waiting for the control plane: {}",
            reasons.join("; ")
        ));
        tokio::time::sleep(PAUSE).await;
    }
}

/// The address of the proxy that is connected under this one's name, unless that is one of its
/// `own`.
pub async fn other_holder(
    settings: &PlanSettings,
    identity: &Identity,
    token: &Token,
    own: &[&str],
) -> anyhow::Result<Option<String>> {
    let proxy = ProxyName {
        proxy_type: settings.kind().as_str().to_owned(),
        mesh: identity.mesh.clone(),
        name: identity.name.clone(),
    };
    let response = ask(
        settings,
        token,
        &Request {
            holder_of: Some(proxy),
            ..Default::default()
        },
    )
    .await;
    Ok(response
        .context("cannot learn whether another machine has this proxy's name")?
        .holder
        .filter(|holder| !own.contains(&holder.as_str())))
}

/// Whether a machine accepts or refuses a connection to the port that this proxy would have there.
async fn answers(address: &str, identity: &Identity) -> bool {
    let port =
        |pointer: &str| u16::try_from(identity.resource.as_ref()?.pointer(pointer)?.as_u64()?).ok();
    let Some(port) = port("/networking/inbound/0/port").or_else(|| port("/networking/port")) else {
        return false;
    };
    let outcome =
        tokio::time::timeout(PAUSE, tokio::net::TcpStream::connect((address, port))).await;
    outcome.is_ok_and(|connected| {
        connected
            .err()
            .is_none_or(|e| e.kind() == std::io::ErrorKind::ConnectionRefused)
    })
}

async fn is_taken(
    settings: &PlanSettings,
    identity: &Identity,
    token: &Token,
    own: &[&str],
) -> anyhow::Result<bool> {
    let mut since = None;
    while let Some(holder) = other_holder(settings, identity, token, own).await? {
        let since = since.get_or_insert_with(|| {
            tracing::info!(
                "a proxy at {holder} has the name {}; waiting to see whether that was this machine",
                identity.name
            );
            Instant::now()
        });
        if since.elapsed() > PROOF_OF_SILENT_LIFE
            || (since.elapsed() > PROOF_OF_LIFE && answers(&holder, identity).await)
        {
            return Ok(true);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(false)
}

/// Gives an enrolled proxy the name that is its own, and a token for that. `serving` is what the
/// running proxy has registered. Returns whether the machine may still turn out to be a copy, whose
/// original is switched off.
pub async fn settle(
    settings: &PlanSettings,
    identity: &mut Identity,
    token: Option<&Token>,
    serving: Option<&Identity>,
) -> anyhow::Result<bool> {
    let Some((dir, token)) = settings.state_dir().zip(token) else {
        return Ok(false);
    };
    let bound = token::name(&token.current()).filter(|_| {
        Lifetime::of_renewable(&token.current()).is_some() && identity.resource.is_some()
    });
    let is_own = |name: &str| name == identity.name || original_name(name) == identity.name;
    let Some(bound) = bound.filter(|bound| is_own(bound)) else {
        return Ok(false);
    };
    let file = dir.join(RECORD_FILE);
    let now = MachineIdentity::read(settings, identity).await?;
    let stored = read_record(&file).filter(|record| is_own(&record.name));
    let mut record = stored.clone().unwrap_or_else(|| Record {
        name: bound.clone(),
        machine: now.clone(),
        ..Record::default()
    });
    let defined = identity.name.clone();
    identity.rename(&record.name);

    let served = serving.and_then(|serving| serving.address.as_deref());
    let verdict = match serving {
        None => record.machine.compare(&now),
        // A running proxy was not copied, so only a doubt from its start remains.
        Some(serving) if serving.may_be_copy => Verdict::Unknown,
        Some(_) => Verdict::Same,
    };
    let own: Vec<&str> = [now.address.as_str()].into_iter().chain(served).collect();
    let is_copy = verdict == Verdict::Copy
        || (verdict == Verdict::Unknown && is_taken(settings, identity, token, &own).await?);
    if is_copy {
        let name = clone_name(&record.name, &format!("{} {now:?}", record.name));
        tracing::info!(
            "this machine is a clone of that of {}, so its proxy is called {name}",
            record.name
        );
        identity.rename(&name);
        record.name = name;
        record.inherited.append(&mut record.fixed);
    }
    let may_be_copy = verdict == Verdict::Unknown && !is_copy;
    if !may_be_copy {
        record.machine = now.clone();
    }
    record
        .settle_addresses(identity, &now.address)
        .iter()
        .for_each(|warning| tracing::warn!("{warning}"));
    if stored.as_ref() != Some(&record) {
        let saved = write_secret(&file, &serde_json::to_vec(&record)?);
        saved.unwrap_or_else(|e| {
            tracing::warn!("a copy of this machine may not be recognized: {e:#}")
        });
    }
    if bound != record.name {
        let response = ask(
            settings,
            token,
            &Request {
                renew_as: Some(record.name.clone()),
                ..Default::default()
            },
        )
        .await;
        let renewed = response.and_then(|response| response.token.context("it returned no token"));
        token.renew(
            renewed.with_context(|| {
                format!("this clone of {defined} cannot get a token of its own")
            })?,
        );
        if let Err(e) = token.save() {
            tracing::warn!("the token of this clone may be lost: {e:#}");
            token.use_renewal();
        }
    }
    Ok(may_be_copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_changed_name_or_address_proves_nothing() {
        let facts = |[machine_id, host_name, address]: [&str; 3]| MachineIdentity {
            machine_id: machine_id.into(),
            host_name: host_name.into(),
            address: address.into(),
        };
        let compare = |now| facts(["a", "db", "10.0.0.1"]).compare(&facts(now));
        assert_eq!(
            [
                compare(["a", "db", "10.0.0.1"]),
                compare(["", "db", "10.0.0.1"])
            ],
            [Verdict::Same, Verdict::Same]
        );
        assert_eq!(
            [
                compare(["b", "db", "10.0.0.1"]),
                compare(["a", "db2", "10.0.0.2"])
            ],
            [Verdict::Copy, Verdict::Copy]
        );
        assert_eq!(
            [
                compare(["a", "db2", "10.0.0.1"]),
                compare(["a", "db", "10.0.0.2"])
            ],
            [Verdict::Unknown, Verdict::Unknown]
        );
    }

    #[test]
    fn a_clone_gives_up_only_the_addresses_of_its_original_and_says_so() {
        let settle = |address: &str, advertised: &str| {
            let mut record = Record {
                inherited: ["203.0.113.1", "203.0.113.2"].map(str::to_owned).into(),
                ..Record::default()
            };
            let networking = serde_json::json!({
                "address": address,
                "advertisedAddress": advertised,
                "inbound": [{"address": address}],
            });
            let resource = Some(serde_json::json!({"networking": networking}));
            let mut identity = Identity {
                resource,
                address: Some(address.to_owned()),
                ..Identity::default()
            };
            let warnings = record.settle_addresses(&mut identity, "10.0.0.2");
            assert_eq!(
                identity.resource.as_ref().unwrap()["networking"]["inbound"][0]["address"].as_str(),
                identity.address.as_deref()
            );
            (identity.address.unwrap(), warnings.join("\n"))
        };
        let (address, warnings) = settle("203.0.113.1", "203.0.113.2");
        assert_eq!(address, "10.0.0.2");
        assert!(
            warnings.contains("10.0.0.2 instead of 203.0.113.1")
                && warnings.contains("203.0.113.2, as its original"),
            "{warnings}"
        );
        assert_eq!(
            settle("203.0.113.3", "203.0.113.4"),
            ("203.0.113.3".to_owned(), String::new()),
            "the operator has chosen these"
        );
    }
}
