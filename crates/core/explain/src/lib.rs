//! Explains what a change would do to proxies, what happens to a call, and which protective
//! resources do not protect.
//!
//! All generate the proxies' Envoy configuration and read the answer from it, so they account for
//! every policy and patch without repeating its rules. Policy matching only names the policy that
//! is responsible.

pub mod adoption;
mod affected;
mod cache;
mod directory;
mod effective;
mod envoy_names;
mod gateway;
mod host_names;
mod impact;
pub mod least_privilege;
mod matchers;
mod name_index;
mod path;
mod permission;
mod protection;
mod rbac;
mod reachable;
mod reader;
mod route;
mod site;
mod verdicts;
mod why;
mod zone;
mod zone_view;

pub use cache::AnswerCache;
pub use effective::EffectiveError;
pub use gateway::gateway_routes;
pub use ikada_envoy::{
    Settings,
    ports::{PortDirection, PortQuery},
};
pub use ikada_health::Visibility;
pub use impact::Scope;
pub use matchers::Request;
pub use protection::{may_change_protection, protects};
pub use verdicts::Permissions;
pub use why::{CallExplainer, Question, WhyError};

use ikada_world::World;
use std::{sync::Arc, time::Duration};

/// Adds what the controllers of the named zone would derive from a world, such as MeshServices and
/// virtual IPs.
pub type Settle = Arc<dyn Fn(World, &str) -> World + Send + Sync>;

/// Answers questions with the settings of one control plane.
#[derive(Clone)]
pub struct Explainer {
    /// The settings of generation.
    pub settings: Arc<Settings>,
    /// The controllers.
    pub settle: Settle,
    /// A global has no proxies. It answers for each zone from its view of that zone.
    pub is_global: bool,
    /// On a global, the prefixes of the labels that it does not send to zones.
    pub skip_prefixes: Vec<String>,
    /// After this time an answer is returned as incomplete.
    pub time_limit: Duration,
    /// Is called between the steps of a search for gaps in protections, and may block.
    pub between_steps: Option<Arc<dyn Fn() + Send + Sync>>,
    /// What the node knows about proxies and zones. Without it, the stored insights are taken as
    /// current.
    pub visibility: Option<Visibility>,
    /// What earlier answers have derived. Those that share it must have the same `settle`.
    pub cache: Arc<AnswerCache>,
    /// `diff` lists the changes of this many pairs of a client and a service. Beyond that, one
    /// client and one service stand for each class.
    pub max_listed_pairs: usize,
    /// Generates all services of each proxy. Tests compare the ordinary answers with these.
    pub generates_whole: bool,
}

impl Default for Explainer {
    fn default() -> Self {
        Explainer {
            settings: Arc::default(),
            settle: Arc::new(|world, _| world),
            is_global: false,
            skip_prefixes: Vec::new(),
            time_limit: Duration::from_secs(20),
            between_steps: None,
            visibility: None,
            cache: Arc::default(),
            max_listed_pairs: 2500,
            generates_whole: false,
        }
    }
}
