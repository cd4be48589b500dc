//! All resources at one revision, and how a command changes them.
//!
//! Pure: the result of [`World::apply`] depends on no clock, no randomness and no environment; the
//! leader's clock comes in with the entry. A world is immutable and shares structure with the one
//! before, so a reader holds it as long as it likes and takes no lock.
//!
//! Each change updates the indexes by which selectors and resources find each other. Findings are
//! kept until one of their inputs changes, see [`World::derive`].
//!
//! Two maps: *policy state* (what people and generators write; moves [`World::revision`]) and
//! *status state* (insights and counters, which change all the time and move only
//! [`World::status_revision`]).

mod apply;
mod author;
mod capabilities;
mod change;
mod command;
mod derived;
mod digest;
mod fitness;
mod history;
mod hosts;
mod namespaces;
mod outcome;
mod quota;
pub mod record;
mod replicator;
pub mod restore;
pub mod secrets;
mod selectors;
mod size;
mod stripes;
mod subsets;
pub mod versions;
mod world;

pub use author::{Author, HISTORY_FORMAT, Stamp, Via};
pub use capabilities::{Capabilities, Capability, MemberCapabilities, Operation, Unreadable};
pub use change::{Change, ChangeSet};
pub use command::{
    Applied, Command, CommandId, EntryMeta, Expect, Op, OpResult, Put, Reason, Rejection,
};
pub use derived::record_unstamped;
pub use fitness::Fitness;
pub use history::{Happened, History, HistoryLimits};
pub use namespaces::NamespacedTag;
pub use outcome::REMEMBERED_OUTCOMES;
pub use quota::{Quota, QuotaBudget, QuotaExceeded, QuotaPermit, StoreGrowth, has_denial};
pub use replicator::{Contact, NewTerm, ProposeError, RESTORE_GAP, Replicator};
pub use selectors::{SelectorTerm, destination_name, without_namespace};
pub use subsets::{ResourceIter, ResourceTrait};
pub use world::World;
