//! What a node knows about its Kubernetes cluster, from which the findings of `GET /_check` follow.

/// The facts of one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KubernetesFacts {
    /// Why this node's last call to the API server has failed.
    pub unreachable: Option<String>,
    /// Only the leader watches the cluster.
    pub source: Option<SourceFacts>,
}

/// What the leader has read of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourceFacts {
    /// The kinds whose list is not complete or whose watch fails, each with the error.
    pub incomplete: Vec<String>,
    /// Why nothing is taken in or deleted.
    pub held: Option<String>,
    pub refused: Vec<Refused>,
    /// The objects of Gateway API whose status reports a problem.
    pub gateway_api: Vec<Refused>,
    pub pods: Vec<PodProblem>,
    pub plain_text: Vec<PlainTextService>,
    /// Those that `kuma.io/ignore` exempts from a mesh that forbids plain text.
    pub ignored_plain_text: Vec<PlainTextService>,
    /// `None` unless the control plane replaces a Kuma.
    pub takeover: Option<TakeoverFacts>,
}

/// A Service whose Pods without a sidecar a strict mesh calls in plain text.
#[derive(Clone, Debug, PartialEq)]
pub struct PlainTextService {
    pub namespace: String,
    pub name: String,
    pub mesh: String,
}

impl PlainTextService {
    /// The subject of the finding about a Service.
    pub fn subject(namespace: &str, name: &str) -> String {
        format!("service/{name} in {namespace}")
    }
}

/// How far the replacement of a Kuma control plane has come.
#[derive(Clone, Debug, PartialEq)]
pub struct TakeoverFacts {
    /// The system namespace.
    pub namespace: String,
    /// The name of Kuma's Service.
    pub service: String,
    pub stage: TakeoverStage,
}

impl TakeoverFacts {
    /// An annotation of Ikada's Service. The control plane does not take over until it is asked to.
    pub const PASSIVE: &str = "ikada.io/passive";
    /// An annotation of Ikada's Service. It asks the leader to take over Kuma's Service.
    pub const SWITCH: &str = "ikada.io/switch";
}

/// A stage of a takeover. A list has workloads, such as `deployment/web in shop`.
#[derive(Clone, Debug, PartialEq)]
pub enum TakeoverStage {
    /// Kuma serves its proxies. Ikada is ready for the switch, unless this says why not.
    Passive(Option<String>),
    /// Kuma's control plane has Pods.
    KumaRuns,
    /// Kuma's Service does not lead to this control plane yet, for this reason.
    Waiting(String),
    /// The proxies of these workloads still dial Kuma's Service.
    Moving(Vec<String>),
    /// New proxies dial Kuma's Service again, and those of these workloads do not yet.
    Returning(Vec<String>),
}

/// A custom resource that was not admitted, or a Pod or a Service that could not be converted.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Refused {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub reason: String,
}

/// A Pod that lacks its sidecar, or has an outdated one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodProblem {
    pub namespace: String,
    /// Its controller, such as `deployment/web`, or else `pod/NAME`.
    pub workload: String,
    pub pod: String,
    /// How its sidecar differs from the one that it would get now. `None` if it has none.
    pub outdated: Option<String>,
}
