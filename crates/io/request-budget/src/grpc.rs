//! Checks the headers of a gRPC call and reads its messages under the budget.

mod admit;
mod messages;
#[cfg(test)]
mod tests;

pub use messages::Messages;

use crate::{Load, cost::Fields};
use http::{HeaderMap, Request, Response, StatusCode, header};
use tonic::Status;

/// Deeper than any decoder goes: prost stops at 100 levels, and a `Struct` of 127 levels has three
/// times as many on the wire.
const MAX_DEPTH: usize = 400;

/// The rules of one service for the messages that it receives.
#[derive(Clone, Debug)]
pub struct Intake {
    load: Load,
    max_message: usize,
    max_depth: usize,
    accepts_gzip: bool,
    is_within_budget: bool,
    fields: Fields,
}

/// The answer to a request that is rejected for its headers.
#[derive(Debug)]
pub struct Rejection {
    /// The HTTP status. It is 200 when the caller speaks gRPC.
    pub http_status: StatusCode,
    /// The gRPC status.
    pub status: Status,
}

impl Rejection {
    /// The answer to a request that fails [`has_grpc_content_type`].
    pub fn of_content_type() -> Rejection {
        let status = Status::invalid_argument(
            "the content type of a gRPC request must be \"application/grpc\"",
        );
        Rejection {
            http_status: StatusCode::UNSUPPORTED_MEDIA_TYPE,
            status,
        }
    }

    /// A response without a body.
    pub fn into_http<B: Default>(self) -> Response<B> {
        let mut response = self.status.into_http();
        *response.status_mut() = self.http_status;
        response
    }
}

/// Whether the content type is `application/grpc`, with or without a subtype such as `+proto`.
pub fn has_grpc_content_type(headers: &HeaderMap) -> bool {
    let rest = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

impl Intake {
    /// Accepts uncompressed messages of up to `max_message` bytes.
    pub fn new(load: Load, max_message: usize) -> Intake {
        Intake {
            load,
            max_message,
            max_depth: MAX_DEPTH,
            accepts_gzip: false,
            is_within_budget: false,
            fields: Fields::Data,
        }
    }

    /// Also accepts gzip. The limit then holds for the decompressed message too.
    #[must_use]
    pub fn with_gzip(self) -> Intake {
        Intake {
            accepts_gzip: true,
            ..self
        }
    }

    /// Rejects a message that costs more than the whole budget. Without this it runs alone, because
    /// replication and sync could never get past a message that is rejected.
    #[must_use]
    pub fn within_budget(self) -> Intake {
        Intake {
            is_within_budget: true,
            ..self
        }
    }

    /// For messages whose fields are resources in protobuf, which the service checks one at a
    /// time. It must itself reject each that is too expensive.
    #[must_use]
    pub fn with_resources(self) -> Intake {
        Intake {
            fields: Fields::Resources,
            ..self
        }
    }

    /// For a protocol whose lists and maps are at most `max_depth` levels deep. Opaque payloads
    /// below that are not scanned.
    #[must_use]
    pub fn with_max_depth(self, max_depth: usize) -> Intake {
        Intake { max_depth, ..self }
    }

    /// Checks the headers of a request. Nothing is read from its body until the first message is
    /// asked for.
    ///
    /// # Errors
    /// HTTP 415 for another content type, and `UNIMPLEMENTED` for a compression that the service
    /// does not accept.
    pub fn accept<B>(&self, request: Request<B>) -> Result<Request<Messages<B>>, Rejection> {
        if !has_grpc_content_type(request.headers()) {
            return Err(Rejection::of_content_type());
        }
        let intake = self
            .for_call(request.headers())
            .map_err(|status| Rejection {
                http_status: StatusCode::OK,
                status,
            })?;
        Ok(request.map(|body| intake.messages(body)))
    }

    /// The client's side: checks the headers of a response.
    ///
    /// # Errors
    /// The call has failed, or the server does not speak gRPC.
    pub fn response<B>(&self, response: Response<B>) -> Result<Response<Messages<B>>, Status> {
        if let Some(status) = failure(response.headers()) {
            return Err(status);
        }
        let unexpected = || {
            format!(
                "the server answered with HTTP status {} and not with gRPC",
                response.status().as_u16()
            )
        };
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => return Err(Status::unimplemented(unexpected())),
            _ => return Err(Status::unavailable(unexpected())),
        }
        let intake = self.for_call(response.headers())?;
        Ok(response.map(|body| intake.messages(body)))
    }

    /// Reads a body whose headers need no check.
    pub fn messages<B>(self, body: B) -> Messages<B> {
        Messages::new(self, body)
    }

    /// A call may send compressed messages only if its headers announce that.
    fn for_call(&self, headers: &HeaderMap) -> Result<Intake, Status> {
        let accepts_gzip = match headers.get("grpc-encoding").map(|value| value.as_bytes()) {
            None | Some(b"identity") => false,
            Some(b"gzip") if self.accepts_gzip => true,
            Some(_) if self.accepts_gzip => {
                return Err(Status::unimplemented(
                    "the only supported compression is gzip",
                ));
            }
            Some(_) => {
                return Err(Status::unimplemented(
                    "compressed requests are not supported",
                ));
            }
        };
        Ok(Intake {
            accepts_gzip,
            ..self.clone()
        })
    }
}

/// The error in the headers or trailers of a response.
fn failure(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != tonic::Code::Ok)
}

/// Whether [`Messages`] failed because the connection or the stream broke, and not because of what
/// the peer sent.
pub fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}
