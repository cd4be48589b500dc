//! Reads an [`Impact`] so that what was not examined cannot be taken for unaffected.
//!
//! An empty list in its JSON form means "none" only if no other field says otherwise. Code that
//! acts on a preview uses these accessors instead of the lists.

use crate::{
    explain::{AffectedProxy, Impact, PermissionChange, PermissionsOutcome},
    unreachable::{UnreachableCall, UnreachableCalls},
};

/// What a preview has found of one sort, and whether there may be more.
#[must_use]
#[derive(Debug, PartialEq, Eq)]
pub enum PreviewFindings<'a, T> {
    /// There are no others.
    Complete(&'a [T]),
    /// It is unknown whether there are others.
    Incomplete {
        /// What the examined part has.
        found: &'a [T],
        /// Why the rest is unknown, as sentences.
        reasons: &'a [String],
    },
    /// None was found, but the request left out all or a part of the search, or the control plane
    /// is too old for it.
    Skipped,
}

impl<'a, T> PreviewFindings<'a, T> {
    fn new(found: &'a [T], reasons: &'a [String]) -> Self {
        if reasons.is_empty() {
            Self::Complete(found)
        } else {
            Self::Incomplete { found, reasons }
        }
    }

    /// Whether everything was examined.
    pub fn is_complete(&self) -> bool {
        matches!(self, Self::Complete(_))
    }

    /// What was found. Unless the findings are complete, there may be more.
    pub fn at_least(&self) -> &'a [T] {
        match self {
            Self::Complete(found) | Self::Incomplete { found, .. } => found,
            Self::Skipped => &[],
        }
    }
}

impl Impact {
    /// The impact of a change that is known to affect nothing.
    pub fn unchanged() -> Impact {
        Impact {
            permissions_outcome: PermissionsOutcome::Unchanged,
            unreachable: Some(UnreachableCalls::default()),
            ..Impact::default()
        }
    }

    /// The proxies whose configuration changes, among those that the request asked about.
    pub fn changed_proxies(&self) -> PreviewFindings<'_, AffectedProxy> {
        PreviewFindings::new(&self.proxies, &self.incomplete)
    }

    /// The calls whose permission changes.
    pub fn changed_permissions(&self) -> PreviewFindings<'_, PermissionChange> {
        let is_unknown = self.permissions_outcome == PermissionsOutcome::Unknown;
        match PreviewFindings::new(&self.permissions, &self.incomplete) {
            PreviewFindings::Complete([]) if is_unknown => PreviewFindings::Skipped,
            findings => findings,
        }
    }

    /// The calls that become unreachable.
    pub fn lost_calls(&self) -> PreviewFindings<'_, UnreachableCall> {
        match &self.unreachable {
            Some(search) => PreviewFindings::new(&search.calls, &search.incomplete),
            None => PreviewFindings::Skipped,
        }
    }

    /// Whether all proxies, permissions and calls were examined.
    pub fn is_complete(&self) -> bool {
        self.changed_proxies().is_complete()
            && self.changed_permissions().is_complete()
            && self.lost_calls().is_complete()
    }
}
