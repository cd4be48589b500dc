//! Matches policies to a proxy, and merges them into rules.
//!
//! Pure. Everything is driven by [`ikada_model::kind::PolicyInfo`], so a new policy kind needs no
//! code here. Confs are the JSON of the specs, merged; consumers read them into their own types.

pub mod backend;
pub mod budget;
pub mod deadline;
pub mod derived;
pub mod effect;
pub mod external;
pub mod gateway;
mod groups;
pub mod http_route;
pub mod identity;
pub mod inbound;
mod inbound_conf;
pub mod index;
pub mod inheritance;
pub mod legacy;
pub mod matching;
pub mod merge;
pub mod no_effect;
pub mod order;
pub mod permission;
pub mod plain_text;
pub mod provenance;
pub mod reachable;
pub mod resource;
pub mod route_options;
pub mod rules;
mod scope;
pub mod select;
pub mod spec;
pub mod subset;
#[cfg(test)]
mod testing;
pub mod writer;

pub use backend::{Backend, cluster_of_tags, resolve_backend_ref, resolve_port};
pub use inbound_conf::InboundConf;
pub use index::PolicyIndex;
pub use matching::{
    Build, Built, MatchOptions, Outgoing, RuleSource, match_egress, match_kind, match_policies,
    match_proxy, match_with, selection,
};
pub use merge::merge;
pub use resource::{ResolvedRef, find_by_kri, resolve_target_ref};
pub use rules::{
    ClientRules, GatewayRules, InboundKey, InboundRule, ListenerKey, Matched, ResourceRule,
    RuleOrigin, SubsetRule, SubsetRules, SubsetTag, ToRules, TypedMatch,
};
pub use scope::PolicyScope;
pub use select::{Proxy, SelectError, Selection};
pub use spec::{PolicySpec, is_of_tenant};
pub use subset::{ClientsError, TooManySubsets, check_clients};
