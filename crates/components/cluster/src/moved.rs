//! Members that are elsewhere than the membership says.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Where a member is, other than the membership says.
pub(crate) struct Found {
    pub address: String,
    /// When the member started there, by its own clock.
    pub since: i64,
    /// What the membership said. Once it says something else, that is newer.
    pub instead_of: String,
}

/// Members that have moved, by id.
#[derive(Default)]
pub(crate) struct Moved(pub Mutex<BTreeMap<u64, Found>>);
