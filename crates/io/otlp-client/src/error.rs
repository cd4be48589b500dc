//! Why an export fails.

use http::StatusCode;
use ikada_net::http_client::with_causes;
use std::{error::Error, io, path::PathBuf, time::Duration};

/// The names of gRPC's status codes, from 0.
const GRPC_CODES: &str = "Ok Cancelled Unknown InvalidArgument DeadlineExceeded NotFound \
                          AlreadyExists PermissionDenied ResourceExhausted FailedPrecondition \
                          Aborted OutOfRange Unimplemented Internal Unavailable DataLoss \
                          Unauthenticated";

/// Why a request failed. `Display` shows neither the URL nor [the collector's
/// text](ExportError::detail), because both can hold a credential.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] TlsError),
    #[error("cannot compress the request: {0}")]
    Compression(io::Error),
    #[error("{}", with_causes(&**.0))]
    Transport(Box<dyn Error + Send + Sync>),
    #[error("the collector did not answer within {0:?}")]
    Timeout(Duration),
    #[error("the collector returned {status}")]
    Http { status: StatusCode, detail: String },
    #[error("the collector returned the gRPC status {code} ({})", GRPC_CODES.split(' ').nth(usize::from(*.code)).unwrap_or("undefined"))]
    Grpc { code: u8, detail: String },
    #[error("the response has no gRPC status")]
    NoGrpcStatus,
    #[error("the response is longer than {0} bytes")]
    ResponseTooLong(usize),
    /// No request was sent, because the pause lasts beyond the deadline.
    #[error("the collector has asked for a pause")]
    Paused,
    /// No request was sent, because too many others were in flight until the deadline.
    #[error("the collector is too slow")]
    Busy,
}

impl ExportError {
    /// The collector's own explanation. It is empty if there is none.
    pub fn detail(&self) -> &str {
        match self {
            ExportError::Http { detail, .. } | ExportError::Grpc { detail, .. } => detail,
            _ => "",
        }
    }

    pub(crate) fn transport(error: reqwest::Error) -> ExportError {
        ExportError::Transport(error.without_url().into())
    }
}

/// Why the TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("this machine has no CA bundle: set OTEL_EXPORTER_OTLP_CERTIFICATE")]
    NoCaBundle,
    #[error(
        "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set \
         together"
    )]
    IncompleteIdentity,
    #[error("cannot read {}: {error}", .path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{}: {error}", .path.display())]
    Invalid {
        path: PathBuf,
        error: ikada_pki::Error,
    },
    #[error("client certificate: {0}")]
    Identity(rustls::Error),
    #[error(transparent)]
    Provider(ikada_pki::Error),
}

/// One failed attempt.
#[derive(Debug)]
pub struct Failure {
    pub error: ExportError,
    /// Whether the request may be sent again.
    pub is_retryable: bool,
    /// The pause that the collector has asked for.
    pub(crate) retry_after: Option<Duration>,
}

impl Failure {
    pub(crate) fn new(error: ExportError, is_retryable: bool) -> Failure {
        Failure {
            error,
            is_retryable,
            retry_after: None,
        }
    }

    pub(crate) fn permanent(error: ExportError) -> Failure {
        Failure::new(error, false)
    }
}
