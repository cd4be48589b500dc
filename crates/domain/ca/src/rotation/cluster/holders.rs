//! The proxies and zones that depend on a cluster's keys, by their insights.

use super::{
    super::{
        KeyReceipt,
        absent::{self, Standing},
        progress::{absent_zones, shown_name},
    },
    ClusterKeys, SigningKeys,
};
use crate::node_ca::{NodeCa, NodeCaRole};
use ikada_api_types::ca::Awaited;
use ikada_model::{
    DataplaneInsight, Kind, Mesh, Mode, ProxyKind, Resource,
    kinds::{mesh_identity::MeshIdentity, zone_proxy_insight::ZoneProxyInsight},
};
use ikada_pki::token::KeyScope;
use ikada_zone_state::global_nodes;
use std::collections::BTreeSet;

pub(super) struct ProxyHolder<'w> {
    pub proxy: &'w Resource,
    pub is_online: bool,
    /// Without one, nothing is known of its token and its trust.
    pub receipt: Option<KeyReceipt>,
}

impl ProxyHolder<'_> {
    fn is_dataplane(&self) -> bool {
        self.proxy.kind() == Kind::Dataplane
    }

    pub fn is_pod(&self) -> bool {
        self.proxy.kubernetes_uid().is_some()
    }

    /// Whether its token may be signed by one of these keys.
    pub fn may_depend_on(&self, keys: &KeyNames) -> bool {
        let mesh = self.proxy.mesh();
        match &self.receipt {
            Some(receipt) => keys.has_signed(mesh, receipt),
            // A Pod has a token of Kubernetes.
            None => !self.is_pod() && keys.0.iter().any(|(of, _)| of == mesh),
        }
    }
}

/// The meshes and the names under which the nodes of proxies store some signing keys.
#[derive(Default)]
pub(super) struct KeyNames(BTreeSet<(String, String)>);

impl KeyNames {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_signed(&self, mesh: &str, receipt: &KeyReceipt) -> bool {
        (receipt.signed_by.iter()).any(|name| self.0.contains(&(mesh.to_owned(), name.clone())))
    }
}

/// Whether a step is about the keys that it withdraws, or a rotation about all of them.
#[derive(Clone, Copy)]
pub(super) enum Which {
    Old,
    All,
}

impl ClusterKeys<'_> {
    pub(super) fn proxies(&self) -> impl Iterator<Item = ProxyHolder<'_>> {
        let of_kind = move |kind: ProxyKind| {
            self.world.list(kind.resource()).map(move |proxy| {
                let insight = self.world.find(kind.insight(), proxy.mesh(), proxy.name());
                let is_online = insight.is_some_and(|insight| match kind {
                    ProxyKind::Dataplane => insight.view().is_some_and(DataplaneInsight::is_online),
                    _ => insight.view().is_some_and(ZoneProxyInsight::is_online),
                });
                ProxyHolder {
                    proxy,
                    is_online,
                    receipt: insight.and_then(|insight| KeyReceipt::of(insight)),
                }
            })
        };
        let all = ProxyKind::ALL.into_iter().flat_map(of_kind);
        all.filter(move |holder| !self.is_of_another_zone(holder.proxy))
    }

    /// A zone also stores the ingresses of the other zones.
    fn is_of_another_zone(&self, proxy: &Resource) -> bool {
        if self.mode == Mode::Global || proxy.kind() != Kind::ZoneIngress {
            return false;
        }
        let zone = proxy.spec.value()["zone"].as_str().unwrap_or_default();
        !zone.is_empty() && self.world.find(Kind::Zone, "", zone).is_none()
    }

    pub(super) fn zones(&self) -> impl Iterator<Item = &str> {
        let zones = self.world.list(Kind::Zone).map(|zone| zone.name());
        zones.filter(|_| self.mode == Mode::Global)
    }

    fn add_names(&self, names: &mut KeyNames, keys: &SigningKeys<'_>, which: Which) {
        let stored = match which {
            Which::Old => keys.old(),
            Which::All => keys.all(),
        };
        for (serial, key) in stored {
            // Zones verify with the public halves of a global's keys.
            let public = KeyScope::Zone.public_prefix().unwrap_or_default();
            let name = match (self.mode, key.kind()) {
                (Mode::Global, Kind::GlobalSecret) => format!("{public}-{serial}"),
                _ => key.name().to_owned(),
            };
            names.0.insert((key.mesh().to_owned(), name));
        }
    }

    pub(super) fn zone_key_names(&self, which: Which) -> KeyNames {
        let mut names = KeyNames::default();
        for keys in self.zone_keys() {
            self.add_names(&mut names, &keys, which);
        }
        names
    }

    pub(super) fn dataplane_key_names(&self, which: Which) -> KeyNames {
        let mut names = KeyNames::default();
        for mesh in self.mesh_names() {
            self.add_names(&mut names, &self.dataplane_keys(mesh), which);
        }
        names
    }

    /// The server CA, if proxies or zones depend on it.
    pub(super) fn server_ca(&self) -> Option<NodeCa> {
        NodeCa::read(self.world, NodeCaRole::Servers).filter(|_| self.nodes.serves_own_ca)
    }

    /// A sentence for each group that holds credentials without being registered.
    pub(super) fn absent(&self) -> Vec<String> {
        let titles = [
            (
                Standing::Awaited,
                "Away, and awaited until they return or their tokens end (if one is gone for good, \
                 give --skip NAME)",
            ),
            (
                Standing::Named,
                "Away and not awaited, because they could not follow",
            ),
            (
                Standing::Enrollment,
                "Enrollment tokens that are still valid, and end with a rotation",
            ),
        ];
        let holders = absent::holders(self.world, self.now);

        let mut all = Vec::new();
        for (standing, title) in titles {
            let mut group = Awaited::default();
            for holder in holders.iter().filter(|it| it.standing == standing) {
                group.add(|| holder.name.clone());
            }
            if !group.is_empty() {
                all.push(format!("{title}: {group}"));
            }
        }

        all.push(
            "Ikada cannot know of unused tokens from `generate` or `enroll --zone`, of disk \
             images, of proxies whose Dataplane you have deleted, or of those that have been away \
             since release 0.6.0. They need new tokens and the new CA"
                .to_owned(),
        );
        all
    }

    /// A sentence for each group of nodes, zones and proxies that cannot follow a rotation by
    /// itself.
    pub(super) fn obstacles(&self) -> Vec<String> {
        let has_server_ca = self.server_ca().is_some();
        let mut silent_nodes = Awaited::default();
        let mut unknown = Awaited::default();
        let mut fixed_ca = Awaited::default();
        let mut fixed_token = Awaited::default();
        let mut old_pods = Awaited::default();
        for node in &self.nodes.silent {
            silent_nodes.add(|| node.clone());
        }

        for zone in self.zones() {
            let name = || format!("zone {zone}");
            let Some(report) = global_nodes::report(self.world, zone) else {
                unknown.add(name);
                continue;
            };
            if has_server_ca && !report.follows_cas {
                fixed_ca.add(name);
            }
            if report.token_key.is_some() && !report.renews_token {
                fixed_token.add(name);
            }
        }

        let zone_keys = self.zone_key_names(Which::All);
        let dataplane_keys = self.dataplane_key_names(Which::All);
        let needs_ca = has_server_ca && self.mode != Mode::Global;
        for holder in self.proxies() {
            let name = || shown_name(holder.proxy, self.mode);
            let keys = match holder.is_dataplane() {
                true => &dataplane_keys,
                false => &zone_keys,
            };
            let needs_token = holder.may_depend_on(keys);
            let Some(receipt) = &holder.receipt else {
                if needs_ca || needs_token {
                    unknown.add(name);
                }
                continue;
            };
            if needs_ca && !receipt.follows_ca {
                fixed_ca.add(name);
            } else if needs_ca && holder.is_pod() && !receipt.has_ca_dir {
                old_pods.add(name);
            }
            if needs_token && !receipt.renews {
                fixed_token.add(name);
            }
        }

        let groups = [
            (silent_nodes, "No answer"),
            (unknown, "Never connected, or served by Kuma"),
            (
                fixed_ca,
                "Cannot save a new server CA (kuma-dp, no --state-dir, or a zone's rootCaFile)",
            ),
            (
                old_pods,
                "Would lose a new server CA at a reboot of its machine, so create the Pod again",
            ),
            (fixed_token, "Cannot renew its token"),
        ];
        let groups = groups.into_iter().filter(|(group, _)| group.count > 0);
        groups
            .map(|(group, why)| format!("{why}: {group}"))
            .collect()
    }

    /// A sentence for each key that this rotation does not replace.
    pub(super) fn remaining(&self) -> Vec<String> {
        let mut all = Vec::new();
        if self.mode.is_federated() {
            all.push(
                "The global has this zone's token and the keys of the meshes: run `ikadactl ca \
                 rotate --cluster` there"
                    .to_owned(),
            );
        } else {
            let secured = self.world.list(Kind::Mesh);
            let secured = secured.filter(|mesh| mesh.view().is_some_and(Mesh::mtls_enabled));
            all.extend(secured.map(|mesh| {
                let name = mesh.name();
                format!("The CA of the mesh {name}: run `ikadactl ca rotate --mesh {name}`")
            }));
        }

        for zone in absent_zones(self.world, self.mode) {
            all.push(format!(
                "The copies in the zone {zone}: it is offline, and accepts the old keys of tokens \
                 until it is connected again"
            ));
        }

        let public = KeyScope::Zone.public_prefix().unwrap_or_default();
        for secret in self.world.list(Kind::GlobalSecret) {
            if !self.mode.is_federated() && secret.name().starts_with(public) {
                all.push(format!(
                    "The GlobalSecret {}, whose private half is elsewhere: delete it unless you \
                     know who has that",
                    secret.name()
                ));
            }
        }

        for identity in self.world.list(Kind::MeshIdentity) {
            let spec = identity.view::<MeshIdentity>();
            if spec.is_some_and(|spec| spec.bundled().is_some()) {
                all.push(format!(
                    "The CA of the MeshIdentity {} in the mesh {}: see docs/security/compromise.md",
                    identity.display_name(),
                    identity.mesh()
                ));
            }
        }

        if !self.nodes.serves_own_ca {
            all.push(
                "The certificate that the nodes show to proxies or zones: it is not of the \
                 cluster's CA, and no backup has its key"
                    .to_owned(),
            );
        }
        all.push("Your own Secrets, including the credentials of external CAs".to_owned());
        all
    }
}
