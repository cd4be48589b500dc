//! What can be wrong with a protective resource, and the texts for operators.

use ikada_api_types::protection::GapCause;
use ikada_model::Key;

/// What a resource does on one port or proxy.
#[derive(Clone, PartialEq)]
pub(super) enum Outcome {
    Holds,
    /// No call arrives there.
    Unused,
    /// It does not apply there, which its writer may have meant. That is a gap only if it holds
    /// nowhere.
    Exempt(Flaw),
    Fails(Flaw),
    /// It is a zone's policy, and weakens this resource of the global.
    Weakens(Key),
}

/// Why a resource does not protect. A `field` is the path of an item in the resource's spec.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Flaw {
    #[error("it selects no proxy")]
    SelectsNoProxy,
    #[error("it has no selector.dataplane, so it selects no proxy")]
    NoSelector,
    #[error("it has no provider, so it issues no certificate")]
    NoProvider,
    #[error("it issues no certificate, because the mesh's meshServices.mode is not Exclusive")]
    NotExclusive,
    #[error("it issues no certificate, because it is not ready")]
    NotReady,
    #[error("it cannot give a selected proxy a SPIFFE ID")]
    NoSpiffeId,
    #[error("it is not enforced, because a selected inbound does not use mTLS")]
    NoCertificate,
    #[error("a selected inbound also accepts calls without mTLS, to which no permission applies")]
    AcceptsPlainText,
    #[error("it does not apply to plain text on a selected machine that is joining or leaving")]
    Joining,
    #[error("it does not protect a selected port whose protocol is not http, http2 or grpc")]
    NotHttp,
    #[error("it does not apply to the listeners of a gateway")]
    OnGateway,
    #[error("it has `to` for a sidecar, or `rules` or `from` for a gateway, and these do nothing")]
    WrongList,
    #[error("it does not apply to a proxy that is not transparent")]
    NotTransparent,
    #[error("the generated configuration lacks the filter that enforces it")]
    NoFilter,
    #[error("{field} matches no client")]
    NoClient { field: String },
    #[error("{field} misses a client that has its certificate from a MeshIdentity")]
    ClientHasIdentity { field: String },
    #[error("{field} denies nobody, because a stronger item allows the same clients")]
    DenialOverridden { field: String },
    #[error("a limit has a header value with a line break or outer spaces, which no request has")]
    OddHeaderValue,
    #[error("it has no rate, so it limits nothing")]
    NoRate,
    #[error("its rate limit service does not run in the proxy's zone, so all requests pass")]
    NoLimiter,
    #[error("its rate limit service denies the proxy's calls, so all requests pass")]
    LimiterDenies,
    #[error("it has only libraries, and no module that decides")]
    OnlyLibraries,
    #[error("another MeshOPA adds to the rule allow of its package, and can allow what it denies")]
    SharedPackage,
    #[error("its modules are missing or do not compile together, so a proxy cannot use them")]
    UnusableModules,
    #[error("{reference}, which is always undefined, so a rule that needs it never holds")]
    UndefinedReference { reference: String },
    #[error("another resource takes its place")]
    Overridden,
    #[error("a selected proxy keeps its last configuration, because no new one can be generated")]
    NotGenerated,
}

impl Flaw {
    pub(super) fn cause(&self) -> GapCause {
        match self {
            Flaw::SelectsNoProxy => GapCause::SelectsNoProxy,
            Flaw::NoSelector
            | Flaw::NoProvider
            | Flaw::NoRate
            | Flaw::NoLimiter
            | Flaw::LimiterDenies
            | Flaw::OnlyLibraries => GapCause::Incomplete,
            Flaw::NotExclusive | Flaw::NotReady | Flaw::NoSpiffeId | Flaw::NoCertificate => {
                GapCause::NoCertificate
            }
            Flaw::AcceptsPlainText | Flaw::Joining => GapCause::AcceptsPlainText,
            Flaw::NotHttp => GapCause::NotHttp,
            Flaw::OnGateway | Flaw::WrongList | Flaw::NotTransparent => GapCause::WrongProxyType,
            Flaw::NoFilter => GapCause::NoFilter,
            Flaw::NoClient { .. }
            | Flaw::ClientHasIdentity { .. }
            | Flaw::OddHeaderValue
            | Flaw::UndefinedReference { .. } => GapCause::MatchesNothing,
            Flaw::DenialOverridden { .. } | Flaw::SharedPackage | Flaw::Overridden => {
                GapCause::Overridden
            }
            Flaw::UnusableModules | Flaw::NotGenerated => GapCause::NotDelivered,
        }
    }

    pub(super) fn advice(&self) -> &'static str {
        match self {
            Flaw::SelectsNoProxy => "Compare it with `ikadactl get dataplanes`, or delete it.",
            Flaw::NoSelector => "To select all proxies, set selector.dataplane.matchLabels to {}.",
            Flaw::NoProvider => "Add a provider, or delete it.",
            Flaw::NotExclusive => "Set meshServices.mode of the Mesh to Exclusive.",
            Flaw::NotReady => "Read the conditions in its status.",
            Flaw::NoSpiffeId => {
                "Give the Dataplane the labels that spiffeID.path reads. If the path has the \
                 workload, generate the proxy's token with --workload."
            }
            Flaw::NoCertificate => {
                "Enable mtls in the Mesh, or select the proxy with a working MeshIdentity. \
                 Otherwise look for a patch that changes the inbound's TLS."
            }
            Flaw::AcceptsPlainText => "Make the inbound strict, in the Mesh or with a MeshTLS.",
            Flaw::Joining => "Let `ikada-dp join` or `ikada-dp leave` finish on that machine.",
            Flaw::NotHttp => "Set the protocol of the port, or select only HTTP services.",
            Flaw::OnGateway => {
                "Protect the services behind the gateway, or give a builtin gateway a MeshOPA."
            }
            Flaw::WrongList => "Use `rules` for sidecars, and `to` for a MeshGateway.",
            Flaw::NotTransparent => "Redirect the workload's traffic, or narrow the targetRef.",
            Flaw::NoFilter => {
                "Look for a MeshProxyPatch, a ProxyTemplate or a legacy policy of the proxy."
            }
            Flaw::NoClient { .. } => {
                "Compare it with the client's identity in `ikadactl why`, or remove it."
            }
            Flaw::ClientHasIdentity { .. } => {
                "Such a certificate has no tags, and only its new SPIFFE ID. Name that ID in \
                 `rules`."
            }
            Flaw::DenialOverridden { .. } => "Write it as `deny` in `rules`, which always wins.",
            Flaw::OddHeaderValue => "Remove those characters.",
            Flaw::NoRate => "Add a rate, or delete it.",
            Flaw::NoLimiter => {
                "Start a sidecar with --rate-limit-service and a grpc inbound, or correct \
                 backend.rateLimitService.url."
            }
            Flaw::LimiterDenies => "Allow the proxy to call the rate limit service.",
            Flaw::OnlyLibraries => "Remove ignoreDecision, or add a module that uses it.",
            Flaw::SharedPackage => "Give each MeshOPA its own package.",
            Flaw::UnusableModules => "Apply it with --dry-run, which names the module.",
            Flaw::UndefinedReference { .. } => {
                "Define that package in this policy or in a wider one. A module does not see the \
                 packages of a narrower policy."
            }
            Flaw::Overridden => "Compare the resources that select the proxy, and delete one.",
            Flaw::NotGenerated => "Read the proxy's error in `ikadactl inspect dataplanes`.",
        }
    }
}

/// Why a part of a mesh was not examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the time ran out before all proxies were examined")]
    Deadline,
    #[error("there are more gaps than one answer lists")]
    TooManyGaps,
    #[error("the change allows more calls than one answer lists")]
    TooManyCalls,
    #[error("the configuration of a proxy is too large to read")]
    TooLarge,
    #[error("the Rego modules of a proxy were not compiled")]
    NotCompiled,
    #[error("only its zone can examine a proxy, for example because it needs a Secret of the zone")]
    OnlyInZone,
}
