//! What a verified token allows a proxy, kept for as long as its stream is open.

use super::{AuthError, Proof};
use ikada_model::{
    Dataplane, Kind, Labels, Resource,
    kinds::mesh_identity::issuing_specs,
    labels::{self, Setter},
};
use ikada_pki::token::{DataplaneClaims, Revocations, TokenError};
use ikada_world::World;
use ipnet::IpNet;
use std::{net::IpAddr, sync::Arc};

/// The roles that a Dataplane takes by its `networking.listeners`. Each includes the ones before
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Sidecar,
    Ingress,
    /// It gets the client keys of all MeshExternalServices, and the traffic to them.
    Egress,
}

impl Role {
    fn of(dataplane: &Resource) -> Role {
        let listeners = dataplane
            .view::<Dataplane>()
            .into_iter()
            .flat_map(|d| &d.networking.listeners);
        listeners
            .map(|listener| {
                if listener.kind == "ZoneIngress" {
                    Role::Ingress
                } else {
                    Role::Egress
                }
            })
            .max()
            .unwrap_or(Role::Sidecar)
    }
}

fn network(text: &str) -> Option<IpNet> {
    let single = text.parse::<IpAddr>().map(IpNet::from);
    single.ok().or_else(|| text.parse().ok())
}

/// The result of authenticating a stream.
#[derive(Clone, Debug)]
pub struct Grant {
    /// The token's `jti`. It is `None` when the control plane requires no token.
    token_id: Option<Box<str>>,
    /// The secret that verified the token. It is `None` for a key from the configuration.
    signing_key: Option<Arc<Resource>>,
    /// The role that the token names.
    role: Role,
    /// Whether the proxy must be a gateway, or must not be one. It is `None` if the token allows
    /// both.
    is_gateway: Option<bool>,
    /// The token is for one name or one workload, so the holder may have the role that is stored
    /// for it.
    is_specific: bool,
    /// The token confirms the proxy's label `kuma.io/workload`, or no token is required.
    pub is_bound: bool,
    proof: Proof,
    /// The token binds no labels, so those of a stored Dataplane count as its writer's grant.
    trusts_stored_labels: bool,
    /// The uid of the Pod whose token it is.
    pub pod: Option<Box<str>>,
    /// The addresses that the token names.
    networks: Box<[IpNet]>,
}

impl Grant {
    /// For a Dataplane that needs no token.
    pub fn unrestricted() -> Grant {
        Grant {
            token_id: None,
            signing_key: None,
            role: Role::Egress,
            is_gateway: None,
            is_specific: true,
            is_bound: true,
            proof: Proof::Everything,
            trusts_stored_labels: false,
            pod: None,
            networks: Box::default(),
        }
    }

    /// For the token of a Pod. The cluster decides the role and the labels of its proxy.
    pub fn of_pod(uid: &str) -> Grant {
        Grant {
            pod: Some(uid.into()),
            proof: Proof::Pod,
            ..Grant::unrestricted()
        }
    }

    /// For a dataplane token.
    pub fn of_dataplane(
        token_id: &str,
        signing_key: Option<Arc<Resource>>,
        claims: &DataplaneClaims,
    ) -> Grant {
        let role = match claims.proxy_type.as_str() {
            "ingress" => Role::Ingress,
            "egress" => Role::Egress,
            _ => Role::Sidecar,
        };
        let is_gateway = matches!(claims.proxy_type.as_str(), "sidecar" | "gateway")
            .then(|| claims.proxy_type == "gateway");
        let is_bound = !claims.workload.is_empty();
        Grant {
            token_id: Some(token_id.into()),
            signing_key,
            role,
            is_gateway,
            is_specific: is_bound || !claims.name.is_empty(),
            is_bound,
            proof: Proof::of_token(claims),
            trusts_stored_labels: claims.labels.is_none(),
            pod: None,
            networks: claims
                .addresses
                .iter()
                .filter_map(|it| network(it))
                .collect(),
        }
    }

    /// For a ZoneIngress or ZoneEgress. It cannot change its type, so the scope of its token is
    /// checked only when the stream opens.
    pub fn of_zone_proxy(token_id: Option<&str>, signing_key: Option<Arc<Resource>>) -> Grant {
        Grant {
            token_id: token_id.map(Box::from),
            signing_key,
            role: Role::Sidecar,
            is_gateway: None,
            is_specific: false,
            is_bound: false,
            proof: Proof::Everything,
            trusts_stored_labels: false,
            pod: None,
            networks: Box::default(),
        }
    }

    /// Whether the token names this address, or its network.
    pub fn names_address(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|it| it.contains(&address))
    }

    /// The id by which the token is revoked.
    pub fn token_id(&self) -> Option<&str> {
        self.token_id.as_deref()
    }

    /// The stored key that has verified the token.
    pub fn signing_key(&self) -> Option<&Resource> {
        self.signing_key.as_deref()
    }

    /// Which labels may decide the holder's identity. `is_registered` says that the proxy has
    /// brought its own Dataplane.
    pub fn proof(&self, is_registered: bool) -> Proof {
        if self.trusts_stored_labels && !is_registered {
            Proof::Everything
        } else {
            self.proof.clone()
        }
    }

    /// The role that a v3 mesh gives to a token, beyond that of its type.
    ///
    /// An ingress gets no secret, and gets traffic only at a MeshZoneAddress, so an ordinary token
    /// may run one unless that gives it an identity. An egress gets keys, so it must be granted.
    fn role_in_v3(&self, world: &World, mesh: &str, stored: Role) -> Role {
        let is_listed =
            |label: &'static str| self.proof.values(label).any(|value| value == "enabled");
        if stored == Role::Egress || is_listed(labels::LISTENER_ZONE_EGRESS) {
            return Role::Egress;
        }
        let label = labels::LISTENER_ZONE_INGRESS;
        // A stored ingress proves nothing then, because its proxy may have registered it.
        let decides_identity = world
            .list_in(Kind::MeshIdentity, mesh)
            .flat_map(|identity| issuing_specs(identity))
            .any(|identity| identity.path_reads(label) || identity.selected_value(label).is_some());
        let is_eligible = self.is_gateway.is_none() || stored == Role::Ingress;
        if is_listed(label) || (is_eligible && !decides_identity) {
            Role::Ingress
        } else {
            Role::Sidecar
        }
    }

    /// Whether the holder may run as `dataplane`. `stored` is the Dataplane that is stored under
    /// its name.
    pub fn check_role(
        &self,
        world: &World,
        dataplane: &Resource,
        stored: Option<&Resource>,
    ) -> Result<(), AuthError> {
        let is_gateway = dataplane
            .view::<Dataplane>()
            .is_some_and(|spec| spec.networking.gateway.is_some());
        if self.is_gateway == Some(!is_gateway) {
            let (actual, bound) = if is_gateway {
                ("gateway", "sidecar")
            } else {
                ("sidecar", "gateway")
            };
            return Err(AuthError::ProxyType { actual, bound });
        }
        let wanted = Role::of(dataplane);
        if wanted <= self.role {
            return Ok(());
        }
        let stored = stored
            .filter(|_| self.is_specific)
            .map_or(Role::Sidecar, Role::of);
        let mesh = dataplane.mesh();
        let allowed = if world.is_v3(mesh) {
            self.role_in_v3(world, mesh, stored)
        } else {
            stored
        };
        if wanted <= allowed {
            return Ok(());
        }
        let (listener, proxy_type) = if wanted == Role::Egress {
            ("ZoneEgress", "egress")
        } else {
            ("ZoneIngress", "ingress")
        };
        Err(AuthError::Role {
            listener,
            proxy_type,
        })
    }

    /// Whether the stream would still be accepted after another node of the cluster has stricter
    /// settings.
    pub fn check_settings(
        &self,
        requires_token: bool,
        uses_secrets: bool,
    ) -> Result<(), AuthError> {
        if requires_token && self.token_id.is_none() && self.pod.is_none() {
            return Err(AuthError::TokenRequired);
        }
        match &self.signing_key {
            Some(key) if !uses_secrets => Err(AuthError::StoredKeyDisabled(key.key.name.clone())),
            _ => Ok(()),
        }
    }

    /// Whether the token is still good. Its expiry does not matter, because an open stream outlives
    /// that, as in Kuma.
    pub fn check_token(&self, world: &World, revoked: &Revocations) -> Result<(), AuthError> {
        if self
            .token_id
            .as_deref()
            .is_some_and(|id| revoked.contains(id))
        {
            return Err(TokenError::Revoked.into());
        }
        match &self.signing_key {
            Some(key) if world.get(&key.key).is_none_or(|now| now.spec != key.spec) => {
                Err(AuthError::KeyReplaced(key.key.name.clone()))
            }
            _ => Ok(()),
        }
    }
}

/// A proxy may claim a Kubernetes namespace or service account only if its token lists that value
/// as a tag, or its stored Dataplane has it.
pub fn check_kubernetes_labels(
    claims: &DataplaneClaims,
    dataplane: &Resource,
    stored: Option<&Resource>,
) -> Result<(), AuthError> {
    for (label, value) in dataplane.labels.iter() {
        if Setter::of(label, value) == Setter::Kubernetes
            && !has_tag(claims, label, value)
            && stored.and_then(|stored| stored.label(label)) != Some(value.as_str())
        {
            return Err(AuthError::KubernetesLabel {
                label: label.clone(),
                value: value.clone(),
            });
        }
    }
    Ok(())
}

/// Services select inbounds by the tag of their namespace, and permissions match the tags in a
/// certificate. So a proxy may have such a tag only if its token or the `trusted` Dataplane has it.
pub fn check_kubernetes_tags(
    claims: &DataplaneClaims,
    dataplane: &Resource,
    trusted: Option<&Resource>,
) -> Result<(), AuthError> {
    let tags = |dataplane: &Resource| {
        dataplane
            .view::<Dataplane>()
            .map(Dataplane::tag_set)
            .unwrap_or_default()
    };
    let is_reserved = |tag: &str, value: &str| match tag {
        labels::MESH => value != dataplane.mesh(),
        labels::ENV => value != "universal",
        _ => matches!(
            Setter::of(tag, value),
            Setter::Kubernetes | Setter::Controller
        ),
    };
    let known = trusted.map(tags).unwrap_or_default();
    for (tag, values) in tags(dataplane) {
        let claimed = values.into_iter().find(|value| {
            is_reserved(&tag, value)
                && !has_tag(claims, &tag, value)
                && !known.get(&tag).is_some_and(|known| known.contains(value))
        });
        if let Some(value) = claimed {
            return Err(AuthError::KubernetesTag { tag, value });
        }
    }
    Ok(())
}

fn has_tag(claims: &DataplaneClaims, tag: &str, value: &str) -> bool {
    claims
        .tags
        .get(tag)
        .is_some_and(|values| has(values, value))
}

fn has(values: &[String], value: &str) -> bool {
    values.iter().any(|allowed| allowed == value)
}

/// In a v3 mesh a workload is a service. So a token for some services allows only them as
/// workloads, unless it is bound to another.
pub fn check_workload(claims: &DataplaneClaims, dataplane: &Resource) -> Result<(), AuthError> {
    let Some(workload) = dataplane.label(labels::WORKLOAD) else {
        return Ok(());
    };
    let is_allowed = !claims.tags.contains_key(labels::TAG_SERVICE)
        || has_tag(claims, labels::TAG_SERVICE, workload)
        || claims.workload == workload;
    if is_allowed {
        Ok(())
    } else {
        Err(AuthError::Workload(workload.to_owned()))
    }
}

/// The reverse of [`check_workload`]: a token for a workload allows no tag of another service,
/// unless it lists services.
pub fn check_services(claims: &DataplaneClaims, dataplane: &Resource) -> Result<(), AuthError> {
    let names_workload = !claims.workload.is_empty() || claims.tags.contains_key(labels::WORKLOAD);
    if !names_workload || claims.tags.contains_key(labels::TAG_SERVICE) {
        return Ok(());
    }
    let workload = dataplane.label(labels::WORKLOAD);
    let mut services = dataplane
        .view::<Dataplane>()
        .into_iter()
        .flat_map(Dataplane::services);
    match services.find(|service| Some(service.as_str()) != workload) {
        Some(service) => Err(AuthError::Service(service)),
        None => Ok(()),
    }
}

/// Checks the tags of a token against the labels of a Dataplane, as Kuma 3.0 does. The workload
/// stands for the service. `has_tags` says that the Dataplane's tags have matched the token.
pub fn check_tags_as_labels(
    claims: &DataplaneClaims,
    dataplane: &Labels,
    has_tags: bool,
) -> Result<(), AuthError> {
    // A token with a service tag is one of Kuma 2, and its proxy must outlast the switch.
    let tags_suffice = has_tags && claims.tags.contains_key(labels::TAG_SERVICE);
    for (tag, values) in &claims.tags {
        if tags_suffice && (claims.labels.is_some() || !dataplane.contains_key(tag)) {
            continue;
        }
        let label = match tag.as_str() {
            labels::TAG_SERVICE if !dataplane.contains_key(tag) => labels::WORKLOAD,
            tag => tag,
        };
        if !dataplane.get(label).is_some_and(|value| has(values, value)) {
            return Err(AuthError::MissingLabel {
                label: label.to_owned(),
                values: values.clone(),
            });
        }
    }
    Ok(())
}

/// Checks that a Dataplane has the labels that its token binds. One that `is_replaced` may lack
/// them, as after an earlier enrollment. An empty value in the token makes the label optional.
pub fn check_bound_labels(
    claims: &DataplaneClaims,
    dataplane: &Resource,
    is_replaced: bool,
) -> Result<(), AuthError> {
    for (label, values) in claims.labels.iter().flatten() {
        if !has(values, "*")
            && !dataplane
                .label(label)
                .map_or(is_replaced || has(values, ""), |value| has(values, value))
        {
            return Err(AuthError::MissingLabel {
                label: label.clone(),
                values: values.clone(),
            });
        }
    }
    Ok(())
}

/// Checks the Dataplane that a proxy has sent against a token that binds labels. MeshServices and
/// policies select by labels and by tags, so any one that the token does not list could put the
/// proxy into another service.
pub fn check_labels(
    claims: &DataplaneClaims,
    dataplane: &Resource,
    zone: &str,
) -> Result<(), AuthError> {
    let Some(bound) = &claims.labels else {
        return Ok(());
    };
    check_bound_labels(claims, dataplane, false)?;
    let is_allowed = |name: &str, value: &str| {
        let is_true = match name {
            labels::TAG_PROTOCOL | labels::METRICS_PORT => true,
            labels::WORKLOAD => value == claims.workload,
            labels::MESH => value == dataplane.mesh(),
            labels::DISPLAY_NAME => value == dataplane.name(),
            labels::ZONE => value == zone,
            labels::ORIGIN => value == "zone",
            labels::ENV => value == "universal",
            _ => false,
        };
        is_true
            || bound
                .get(name)
                .is_some_and(|values| has(values, value) || has(values, "*"))
            || has_tag(claims, name, value)
    };
    let tags = dataplane
        .view::<Dataplane>()
        .map(Dataplane::tag_set)
        .unwrap_or_default();
    let tags = tags
        .iter()
        .flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
    // The control plane replaces the label of the proxy's type.
    let mut claimed = dataplane
        .labels
        .iter()
        .filter(|(name, _)| *name != labels::PROXY_TYPE)
        .chain(tags);
    match claimed.find(|(name, value)| !is_allowed(name, value)) {
        Some((name, value)) => Err(AuthError::UnlistedLabel {
            name: name.clone(),
            value: value.clone(),
        }),
        None => Ok(()),
    }
}
