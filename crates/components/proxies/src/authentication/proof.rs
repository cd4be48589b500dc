//! Which labels a proxy's credential proves. A MeshIdentity may derive a SPIFFE ID only from those.
//!
//! The check runs before each certificate, because a label may be older than the identity that
//! reads it, or may have been stored by a release that did not check it.

use ikada_model::{
    Labels,
    kinds::mesh_identity::MeshIdentity,
    labels::{self, Setter, interpreted::is_chosen_by_pod},
};
use ikada_pki::token::DataplaneClaims;
use std::sync::Arc;

/// A label that would decide a proxy's identity, and that its holder could have chosen.
#[derive(Debug, thiserror::Error)]
pub enum UnprovedLabel {
    #[error(
        "the label {name}={value:?} decides the proxy's identity, and its token does not list it: \
         create a token with --label"
    )]
    NotInToken { name: String, value: String },
    #[error(
        "the label {name} decides the Pod's identity, and a Pod of any namespace could set it: \
         make .Namespace a segment of the identity's path"
    )]
    ChosenByPod { name: String },
}

/// A tag, a label or the workload of a token. Each stream keeps these, and the maps of the claims
/// would take several times the memory.
#[derive(Debug)]
pub struct Claim {
    name: Box<str>,
    value: Box<str>,
}

/// What a credential proves.
#[derive(Clone, Debug)]
pub enum Proof {
    /// Its holder may be any service, or no credential is required.
    Everything,
    /// Kubernetes proves the Pod's namespace.
    Pod,
    /// A token proves what it lists.
    Token(Arc<[Claim]>),
}

impl Proof {
    pub fn of_token(claims: &DataplaneClaims) -> Proof {
        let claim = |name: &str, value: &str| Claim {
            name: name.into(),
            value: value.into(),
        };
        let mut listed = Vec::new();
        for (name, values) in claims.tags.iter().chain(claims.labels.iter().flatten()) {
            listed.extend(values.iter().map(|value| claim(name, value)));
        }
        if !claims.workload.is_empty() {
            listed.push(claim(labels::WORKLOAD, &claims.workload));
        }
        if listed.is_empty() && claims.labels.is_none() {
            Proof::Everything
        } else {
            Proof::Token(listed.into())
        }
    }

    /// The values that a token lists for a tag or a label.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        let listed: &[Claim] = match self {
            Proof::Token(listed) => listed,
            Proof::Everything | Proof::Pod => &[],
        };
        listed
            .iter()
            .filter(move |claim| *claim.name == *name)
            .map(|claim| &*claim.value)
    }

    /// Checks the labels of a Dataplane by which an identity selects or names it. `zone` is that of
    /// this control plane.
    pub fn check(
        &self,
        identity: &MeshIdentity,
        dataplane: &Labels,
        zone: &str,
    ) -> Result<(), UnprovedLabel> {
        let deciding = || identity.deciding_labels(dataplane).into_iter();
        let unproved = match self {
            Proof::Everything => None,
            Proof::Pod => deciding()
                .find(|(name, _)| is_chosen_by_pod(name))
                .filter(|_| !identity.separates_namespaces(dataplane))
                .map(|(name, _)| UnprovedLabel::ChosenByPod {
                    name: name.to_owned(),
                }),
            Proof::Token(listed) => deciding()
                // Such an identity is only for a token of that workload. Others get the mesh's CA.
                .filter(|(name, _)| *name != labels::WORKLOAD || !identity.names_workload())
                .find(|(name, value)| !proves(listed, name, value, zone))
                .map(|(name, value)| UnprovedLabel::NotInToken {
                    name: name.to_owned(),
                    value: value.to_owned(),
                }),
        };
        unproved.map_or(Ok(()), Err)
    }
}

/// The name of the token's own service or workload is allowed as the value of an ordinary label.
fn proves(listed: &[Claim], name: &str, value: &str, zone: &str) -> bool {
    let has = |name: &str, value: &str| {
        listed
            .iter()
            .any(|claim| *claim.name == *name && *claim.value == *value)
    };
    let is_listed = has(name, value) || has(name, "*");
    match Setter::of(name, value) {
        Setter::ControlPlane => match name {
            labels::ZONE => value == zone,
            labels::ORIGIN => value == "zone",
            labels::ENV => value == "universal",
            _ => true,
        },
        Setter::Writer => {
            is_listed || has(labels::TAG_SERVICE, value) || has(labels::WORKLOAD, value)
        }
        _ => is_listed,
    }
}
