//! The replicated store: openraft over `ikada_store`, behind [`ikada_world::Replicator`].
//!
//! This is the only crate that uses openraft, and none of openraft's types is public. A write takes
//! these steps:
//!
//! 1. [`RaftStore`] encodes the command with the clock's time and hands it to openraft, together
//!    with other writes (`batch`).
//! 2. `log`: one writer appends entries and votes in one order, syncs once for all that queued up,
//!    and only then reports.
//! 3. `machine`: applies the entry to the world, publishes it and its change set, answers the
//!    proposer.
//! 4. `cache`: writes the changed records to the state cache, later and off this path. Snapshots
//!    are written by `machine`.
//!
//! A follower forwards writes (`forward`) and asks the leader for the index of a linearizable read
//! (`reads`). Nodes talk over `peer` and [`net`], and openraft uses them through `network`, which
//! paces `commit_notices`.
//! `membership` tracks the members and `capabilities` what they can read. `archive` has backups and
//! recovery from a lost quorum, and `settings` derives the timeouts. `fitness` has the node's
//! verdict on itself.

mod archive;
mod batch;
mod cache;
mod capabilities;
mod commit_notices;
pub mod connection;
mod digests;
mod encryption;
mod fitness;
mod format;
mod forward;
mod log;
mod machine;
mod membership;
mod metrics;
mod network;
mod observer;
mod open;
mod options;
mod patience;
mod peer;
mod reads;
mod record;
mod room;
mod seam;
mod settings;
mod standstill;
mod store;
mod terms;
mod timings;
mod types;

pub use archive::{
    Archive, ArchiveError, Contents, Recovered, Remains, Restored, Saved, inspect, read_world,
    recover, remains, restore,
};
pub use archive::{Lineage, Predecessor, decrypt_backup, encrypt_backup, read_backup};
pub use capabilities::Joining;
pub use encryption::Encryption;
pub use fitness::overload::WaitingProxies;
pub use ikada_store::{ClusterId, KEPT_DIRS, Keyring, Keys, KeysError};
pub use ikada_world::versions::Retention;
pub use membership::{
    MAX_PROMOTION_LAG, Member, MemberStatus, MembershipError, Progress, RaftStatus, Role,
};
pub use metrics::RaftMetrics;
pub use observer::{Observer, Operation};
pub use options::{Fatal, OpenError, Options, Start};
pub use seam::{Clock, OsRandomness, Randomness, SystemClock};
pub use settings::{Derived, Profile, Settings, SettingsError};
pub use store::RaftStore;
pub use timings::{Percentiles, Timings};
pub use types::MAX_MEMBER_TEXT;
