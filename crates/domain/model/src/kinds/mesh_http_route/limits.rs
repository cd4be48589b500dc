//! The timeouts and retries of one rule.

use crate::{
    GoDuration,
    policy::common,
    schema::Describe,
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};

/// `timeouts`
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Timeouts {
    /// The time allowed for the whole response, with all retries. 0s means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<GoDuration>,
    /// The time allowed for one attempt. 0s means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_request: Option<GoDuration>,
}

/// `retry`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Retry {
    /// The status codes to retry, from 400 to 599. A failed connection is always retried.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(200))]
    pub codes: Option<Vec<u32>>,
    /// The number of attempts after the first. 0 turns retries off.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(100), or(1))]
    pub attempts: Option<u32>,
    /// The base interval of the exponential backoff. The default is 25ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backoff: Option<GoDuration>,
}

impl Timeouts {
    pub(super) fn validate(&self, at: &Path, out: &mut Violations) {
        common::duration_not_negative(self.request, &at.field("request"), out);
        let at = at.field("backendRequest");
        common::duration_not_negative(self.backend_request, &at, out);
        if self.request > Some(GoDuration::ZERO) && self.backend_request > self.request {
            out.add(&at, "must not be longer than request");
        }
    }
}

impl Retry {
    pub(super) fn validate(&self, at: &Path, out: &mut Violations) {
        common::duration_not_negative(self.backoff, &at.field("backoff"), out);
        for (i, code) in self.codes.iter().flatten().enumerate() {
            if !(400..600).contains(code) {
                out.add(at.field("codes").index(i), "must be from 400 to 599");
            }
        }
    }
}
