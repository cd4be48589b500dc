//! Decides which of the open streams that Envoy reports are denied by now.

use crate::SidecarRelay;
use ikada_listeners::{Call, Permissions};
use std::collections::HashMap;

const MAX_CACHED_DECISIONS: usize = 1024;

/// A cache of the relay's newest permissions, and of what they have decided.
#[derive(Default)]
pub struct StreamDecisions {
    revision: Option<u64>,
    permissions: HashMap<String, Permissions>,
    is_denied: HashMap<(String, Call), bool>,
}

impl StreamDecisions {
    /// Whether a stream of this filter chain is to be closed. The permissions of the own Envoy also
    /// apply to the streams of the old one.
    pub fn denies(&mut self, relay: &SidecarRelay, chain: String, call: Call) -> bool {
        let stage = relay.own().stage();
        let revision = Some(stage.permissions_revision());
        if self.revision != revision {
            *self = StreamDecisions {
                revision,
                permissions: stage.permissions().collect(),
                is_denied: HashMap::new(),
            };
        }

        if self.is_denied.len() >= MAX_CACHED_DECISIONS {
            self.is_denied.clear();
        }
        let entry = self.is_denied.entry((chain, call));
        *entry.or_insert_with_key(|(chain, call)| {
            let permissions = self.permissions.get(chain);
            call.names.is_some() && permissions.is_some_and(|it| it.deny(call))
        })
    }
}
