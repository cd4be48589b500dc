//! Why a call to another member has failed.

use std::{io, time::Duration};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum MemberErrorKind {
    /// The member may only be slow, whether the connection or the call has timed out.
    TimedOut,
    /// The member's certificate has expired, or is not valid yet.
    CertificateValidity,
    /// In TLS 1.3, a client learns only after the handshake that its certificate was rejected.
    ClosedAfterHandshake,
    Other,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct MemberError {
    pub kind: MemberErrorKind,
    pub message: String,
}

impl MemberError {
    pub(crate) fn timed_out(after: Duration) -> MemberError {
        MemberError {
            kind: MemberErrorKind::TimedOut,
            message: format!("no answer within {} s", after.as_secs()),
        }
    }

    pub(crate) fn certificate_validity(message: &str) -> MemberError {
        MemberError {
            kind: MemberErrorKind::CertificateValidity,
            message: message.to_owned(),
        }
    }

    pub(crate) fn closed_after_handshake() -> MemberError {
        MemberError {
            kind: MemberErrorKind::ClosedAfterHandshake,
            message: "it closed the connection after the TLS handshake; unless it is stopping, \
                      compare the clocks of the two machines"
                .to_owned(),
        }
    }

    pub(crate) fn other(message: impl Into<String>) -> MemberError {
        MemberError {
            kind: MemberErrorKind::Other,
            message: message.into(),
        }
    }

    /// Keeps the kind if the error of the connection has one.
    pub(crate) fn of_connection(error: &io::Error) -> MemberError {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
        inner
            .cloned()
            .unwrap_or_else(|| MemberError::other(error.to_string()))
    }

    pub(crate) fn is_timeout(&self) -> bool {
        self.kind == MemberErrorKind::TimedOut
    }

    /// Whether one side may have found the other's certificate expired or not valid yet.
    pub(crate) fn may_be_rejected_certificate(&self) -> bool {
        matches!(
            self.kind,
            MemberErrorKind::CertificateValidity | MemberErrorKind::ClosedAfterHandshake
        )
    }
}
