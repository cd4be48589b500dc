//! Why a stream is not accepted. The proxy gets these texts.

use super::UnprovedLabel;
use ikada_model::{Key, ProxyId, mesh::V3_SETTING};
use ikada_pki::token::TokenError;
use std::{fmt::Display, sync::Arc};
use tonic::Status;

/// Why a proxy is not authenticated or not authorized.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// The credential is invalid, or its claims do not fit the proxy.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// A verification key cannot be parsed.
    #[error(transparent)]
    Key(#[from] ikada_pki::Error),
    #[error("resource {:?} not found; create a {} in Kuma CP first or pass it as an argument to kuma-dp", .0.name, .0.kind.resource())]
    NotFound(ProxyId),
    #[error("you are trying to override existing proxy to which you don't have an access: {0}")]
    Override(Box<AuthError>),
    #[error("proxy name from requestor: {requested} is different than in token: {bound}")]
    OtherName { requested: Arc<str>, bound: String },
    #[error("{key} belongs to another zone, and this is zone {zone:?}")]
    OtherZone { key: Key, zone: String },
    #[error(
        "the dataplane has a {listener} listener, which its token does not allow: use a token \
         from `ikadactl generate dataplane-token --proxy-type {proxy_type}`, or store the \
         Dataplane through the API and use a token for its name. If the Mesh has {}, a token \
         with the tag kuma.io/listener-zone{proxy_type}=enabled works too",
        V3_SETTING
    )]
    Role {
        listener: &'static str,
        proxy_type: &'static str,
    },
    #[error(
        "the dataplane has the label {label}={value:?}, which its token does not allow: give the \
         token and the inbounds that tag, or store the Dataplane through the API"
    )]
    KubernetesLabel { label: String, value: String },
    #[error(
        "the dataplane has the tag {tag}={value:?}, by which it could join a Service or pass for \
         a Pod: give its token that tag too"
    )]
    KubernetesTag { tag: String, value: String },
    #[error(
        "{cause}. A label counts as that tag only if the Mesh has {}",
        V3_SETTING
    )]
    TagIsLabel { cause: TokenError },
    #[error(
        "the dataplane has the workload {0:?}, and its token is for another service: create a \
         token with --workload"
    )]
    Workload(String),
    #[error(
        "the dataplane has the service {0:?}, and its token is for another workload: remove the \
         tag kuma.io/service, or give the token that tag"
    )]
    Service(String),
    #[error(transparent)]
    Identity(#[from] UnprovedLabel),
    #[error("the dataplane is a {actual}, and its token is for a {bound}")]
    ProxyType {
        actual: &'static str,
        bound: &'static str,
    },
    #[error(
        "the dataplane needs the label {label:?} with one of the values {values:?}, because its \
         token binds that label"
    )]
    MissingLabel { label: String, values: Vec<String> },
    #[error(
        "the dataplane has the label or tag {name:?} with the value {value:?}, which its token \
         does not list: create a token with --label, or for an IAM role or a JWT see \
         dpServer.authn.login.freeLabels"
    )]
    UnlistedLabel { name: String, value: String },
    #[error(
        "the dataplane has the port {0}, and its token is for a service without a port: create a \
         token with `ikadactl enroll --port`"
    )]
    UnexpectedPort(u32),
    #[error("the cluster requires tokens now, and this stream was opened without a token check")]
    TokenRequired,
    #[error("the cluster no longer accepts tokens of the stored signing key {0:?}")]
    StoredKeyDisabled(Arc<str>),
    #[error("the signing key {0:?} of the token was deleted or replaced")]
    KeyReplaced(Arc<str>),
    #[error("invalid service account token: {0}")]
    ServiceAccount(String),
    #[error("could not call Kubernetes API Server to verify dataplane token: {0}")]
    ApiServer(String),
    #[error("Pod {:?} has no {} yet; see the Pod's Events if this lasts", .0.name, .0.kind.resource())]
    PodPending(ProxyId),
    #[error("{} is not that of the Pod to which the token was issued", .0.key())]
    OtherPod(ProxyId),
    #[error("{} belongs to a Pod, and needs the token of that Pod's service account", .0.key())]
    PodTokenRequired(ProxyId),
    #[error("the proxy of a Pod cannot bring its own resource")]
    PodResource,
    #[error("too many credentials are being verified; try again")]
    Overloaded,
    #[error("the credential could not be verified in time; try again")]
    Timeout,
}

impl From<AuthError> for Status {
    fn from(error: AuthError) -> Status {
        match error {
            AuthError::Overloaded
            | AuthError::Timeout
            | AuthError::ApiServer(_)
            | AuthError::PodPending(_) => Status::unavailable(error.to_string()),
            _ => unauthenticated(error),
        }
    }
}

pub(crate) fn unauthenticated(reason: impl Display) -> Status {
    Status::unauthenticated(format!("authentication failed: {reason}"))
}
