//! The proxies and zones that lack the keys of a step, and what they need if it is taken anyway.

use super::{
    super::{
        KeyReceipt,
        absent::{self, Standing},
        progress::{absent_zones, shown_name},
    },
    ClusterKeys, ClusterRotation, SigningKeys,
    holders::{KeyNames, Which},
};
use crate::node_ca::NodeCa;
use ikada_api_types::ca::{Awaited, KeyRotationProgress, KeySet, RotationStep as Step, is_skipped};
use ikada_model::{Key, Mode};
use ikada_pki::{tls::ServerCas, token::KeyScope};
use ikada_world::{Expect, Op};
use ikada_zone_state::global_nodes;
use std::collections::BTreeMap;

/// What the operator has to do for somebody whom a step has not waited for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    Join,
    JoinZone,
    NewPod,
    CaFileAndToken,
    CaFile,
    Token,
    Enroll,
    Reconnect,
}

impl Remedy {
    fn text(self) -> &'static str {
        match self {
            Remedy::Join => "Must join again, with a new token from `ikadactl enroll`",
            Remedy::JoinZone => {
                "Must join again after `ikadactl enroll --zone`, or be given a new token and the \
                 node's tls/kuma-cp.crt"
            }
            Remedy::NewPod => {
                "Must be created again, because the Pod has no lasting copy of the new CA"
            }
            Remedy::CaFileAndToken => {
                "Must be restarted with a new token, and with the node's tls/kuma-cp.crt as its CA"
            }
            Remedy::CaFile => {
                "Must be restarted with the node's tls/kuma-cp.crt as its CA, unless it has that"
            }
            Remedy::Token => "Must be restarted with a new token",
            Remedy::Enroll => {
                "Enrollment tokens that have ended, also in the user data of an autoscaling group. \
                 Replace them with `ikadactl enroll`"
            }
            Remedy::Reconnect => "Needs nothing, but accepts the old keys until it has caught up",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Online,
    Offline,
    /// No step waits for it.
    Gone,
}

pub(super) struct Laggard {
    name: String,
    presence: Presence,
    remedy: Remedy,
    /// Where it is stored, if it is not registered.
    record: Option<Key>,
}

impl Laggard {
    /// Deletes the record of one that is locked out, so that no later rotation waits for it.
    pub fn forget(&self) -> Option<Op> {
        let key = (self.record.clone()).filter(|_| self.remedy != Remedy::Reconnect)?;
        let expect = Expect::Any;
        Some(Op::Delete { key, expect })
    }
}

/// A sentence for each remedy, with all who need it.
pub(super) fn advice(laggards: &[Laggard]) -> Vec<String> {
    let mut groups = BTreeMap::<Remedy, Vec<&str>>::new();
    for laggard in laggards {
        groups
            .entry(laggard.remedy)
            .or_default()
            .push(&laggard.name);
    }

    let sentences = groups.into_iter();
    sentences
        .map(|(remedy, names)| format!("{}: {}", remedy.text(), names.join(", ")))
        .collect()
}

/// What a step requires of proxies.
struct Requirement {
    /// The id of the server CAs that they must have saved.
    cas: Option<String>,
    /// The id of the old and the new CA together, once the old one is withdrawn.
    both_cas: Option<String>,
    /// The keys that the step withdraws.
    old_keys: KeyNames,
}

impl Requirement {
    /// It is `None` for a proxy that meets the requirement.
    fn remedy(&self, receipt: &KeyReceipt, has_old_key: bool, is_pod: bool) -> Option<Remedy> {
        let loses_cas = is_pod && !receipt.has_ca_dir;
        let saved = receipt.server_cas.as_ref().filter(|_| !loses_cas);
        let is_behind = self.cas.is_some() && saved != self.cas.as_ref();
        if !is_behind && !has_old_key {
            return None;
        }

        let lacks_ca = is_behind && (saved.is_none() || saved != self.both_cas.as_ref());
        let lacks_token = has_old_key && !receipt.logs_in;
        let is_enrolled = receipt.renews && !receipt.logs_in;
        Some(match (lacks_ca, lacks_token) {
            (false, false) => Remedy::Reconnect,
            _ if is_enrolled => Remedy::Join,
            (true, false) if is_pod => Remedy::NewPod,
            (true, false) => Remedy::CaFile,
            (true, true) => Remedy::CaFileAndToken,
            (false, true) => Remedy::Token,
        })
    }
}

fn id_before_withdrawal(ca: &NodeCa) -> Option<String> {
    let old = ca.withdrawn.last().filter(|_| ca.idle().is_none())?;
    let both = ServerCas {
        trusted: format!("{old}{}", ca.cert),
        withdrawn: String::new(),
    };
    Some(both.id())
}

impl ClusterKeys<'_> {
    /// The zones and proxies that have not acknowledged the last step.
    pub(super) fn laggards(&self, rotation: &ClusterRotation) -> Vec<Laggard> {
        let stage = (rotation.keys, rotation.next_step);
        let is_last = stage == (KeySet::DataplaneTokens, Step::Finish);
        // The last step also waits until nobody trusts the old server CA. An earlier wait for that
        // would only keep the old tokens valid for longer.
        let server_ca = self.server_ca();
        let server_ca = server_ca.filter(|_| is_last || stage == (KeySet::ServerCa, Step::Switch));

        let away = absent_zones(self.world, self.mode);
        let mut all = Vec::new();
        for zone in self.zones() {
            let is_away = away.contains(&zone);
            let remedy = self.remedy_of_zone(zone, stage, server_ca.as_ref());
            let remedy = remedy.or((is_last && is_away).then_some(Remedy::Reconnect));
            all.extend(remedy.map(|remedy| Laggard {
                name: format!("zone {zone}"),
                presence: if is_away {
                    Presence::Offline
                } else {
                    Presence::Online
                },
                remedy,
                record: None,
            }));
        }

        let server_ca = server_ca.filter(|_| self.mode != Mode::Global);
        let required = Requirement {
            cas: server_ca.as_ref().map(|ca| ca.for_clients().id()),
            both_cas: server_ca.as_ref().and_then(id_before_withdrawal),
            old_keys: match stage {
                (KeySet::ZoneTokens, Step::Finish) => self.zone_key_names(Which::Old),
                (KeySet::DataplaneTokens, Step::Finish) => self.dataplane_key_names(Which::Old),
                _ => KeyNames::default(),
            },
        };
        if required.cas.is_some() || !required.old_keys.is_empty() {
            all.extend(self.registered_laggards(&required, &away));
            all.extend(self.absent_laggards(&required));
        }
        all
    }

    fn registered_laggards(&self, required: &Requirement, away: &[&str]) -> Vec<Laggard> {
        let laggards = self.proxies().filter_map(|holder| {
            let has_old_key = holder.may_depend_on(&required.old_keys);
            let is_pod = holder.is_pod();
            let receipt = holder.receipt.unwrap_or_default();
            let is_online = holder.is_online && !away.contains(&holder.proxy.zone());
            Some(Laggard {
                remedy: required.remedy(&receipt, has_old_key, is_pod)?,
                name: shown_name(holder.proxy, self.mode),
                presence: if is_online {
                    Presence::Online
                } else {
                    Presence::Offline
                },
                record: None,
            })
        });
        laggards.collect()
    }

    fn absent_laggards(&self, required: &Requirement) -> Vec<Laggard> {
        let holders = absent::holders(self.world, self.now).into_iter();
        let laggards = holders.filter_map(|holder| {
            let receipt = &holder.receipt;
            let has_old_key =
                !receipt.logs_in && required.old_keys.has_signed(&holder.mesh, receipt);
            let remedy = match holder.standing {
                Standing::Enrollment => has_old_key.then_some(Remedy::Enroll),
                _ => required.remedy(receipt, has_old_key, false),
            };
            Some(Laggard {
                remedy: remedy?,
                name: holder.name,
                presence: match holder.standing {
                    Standing::Awaited => Presence::Offline,
                    _ => Presence::Gone,
                },
                record: Some(holder.stored.key.clone()),
            })
        });
        laggards.collect()
    }

    fn remedy_of_zone(
        &self,
        zone: &str,
        stage: (KeySet, Step),
        server_ca: Option<&NodeCa>,
    ) -> Option<Remedy> {
        if stage == (KeySet::ZoneTokens, Step::Finish) {
            return self.may_have_old_token(zone).then_some(Remedy::JoinZone);
        }

        let ca = server_ca?;
        let may_reject = |pem: &str| global_nodes::may_reject(self.world, zone, pem);
        if let Some(next) = ca.idle() {
            return may_reject(next).then_some(Remedy::JoinZone);
        }

        let remedy = match may_reject(&ca.cert) {
            true => Remedy::JoinZone,
            false => Remedy::Reconnect,
        };
        global_nodes::still_trusts(self.world, zone, ca.withdrawn.last()?).then_some(remedy)
    }

    fn may_have_old_token(&self, zone: &str) -> bool {
        let keys = SigningKeys::of(self.world, self.mode, KeyScope::Zone);
        let Some(report) = global_nodes::report(self.world, zone) else {
            return !keys.old().is_empty();
        };
        let mut old = keys.old().iter().map(|(serial, _)| serial.to_string());
        old.any(|kid| Some(kid) == report.token_key)
    }

    /// The nodes and the laggards that the next step waits for. No name skips a node.
    pub(super) fn progress(
        &self,
        rotation: &ClusterRotation,
        laggards: &[Laggard],
        skip_names: &[String],
    ) -> KeyRotationProgress {
        let mut progress = KeyRotationProgress {
            keys: rotation.keys,
            next_step: rotation.next_step,
            behind: Awaited::default(),
            offline: Awaited::default(),
        };
        for node in &self.nodes.behind {
            progress.behind.add(|| node.clone());
        }
        for node in &self.nodes.silent {
            progress.offline.add(|| node.clone());
        }

        for laggard in laggards {
            if laggard.presence != Presence::Gone && !is_skipped(skip_names, &laggard.name) {
                let group = progress.group(laggard.presence == Presence::Online);
                group.add(|| laggard.name.clone());
            }
        }
        progress
    }
}
