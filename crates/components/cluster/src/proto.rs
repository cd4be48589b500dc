//! The messages of the cluster protocol, generated from `proto/ikada/cluster/v1`.

use std::fmt;

mod generated {
    #![allow(clippy::all, reason = "generated")]
    include!("../../../../proto/generated/ikada.cluster.v1.rs");
}

pub(crate) use generated::*;

/// Without the secret of the token.
impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinRequest")
            .field("address", &self.address)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Without the line of a new token.
impl fmt::Debug for AdminResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminResponse")
            .field("tokens", &self.tokens)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_is_shown() {
        let asked = JoinRequest {
            secret: b"hush-hush".to_vec(),
            name: "b".to_owned(),
            ..JoinRequest::default()
        };
        let told = AdminResponse {
            token: "hush-hush".to_owned(),
            node: 3,
            ..AdminResponse::default()
        };
        let shown = format!("{asked:?} {told:?}");
        assert!(
            !shown.contains("hush") && !shown.contains("104, 117"),
            "{shown}"
        );
        assert!(shown.contains("\"b\"") && shown.contains('3'), "{shown}");
    }
}
