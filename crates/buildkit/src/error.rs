//! Maps errors to gRPC status codes.

use skep_model::{Error, ErrorKind};
use tonic::{Code, Status};

/// Converts an error to a gRPC status.
pub(crate) fn error_to_grpc_status(error: Error) -> Status {
    let code = match error.kind {
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Conflict => Code::AlreadyExists,
        ErrorKind::NotImplemented => Code::Unimplemented,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        _ => Code::Unknown,
    };
    Status::new(code, error.message)
}
