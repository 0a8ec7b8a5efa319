//! Maps the model's errors to gRPC status codes.

use skep_model::{Error, ErrorKind};
use tonic::Status;

/// A model error as a gRPC status.
pub(crate) fn error_to_grpc_status(error: Error) -> Status {
    match error.kind {
        ErrorKind::NotFound => Status::not_found(error.message),
        ErrorKind::InvalidArgument => Status::invalid_argument(error.message),
        ErrorKind::Conflict => Status::failed_precondition(error.message),
        ErrorKind::NotModified => Status::already_exists(error.message),
        ErrorKind::Forbidden => Status::permission_denied(error.message),
        ErrorKind::Unauthenticated => Status::unauthenticated(error.message),
        ErrorKind::Unavailable => Status::unavailable(error.message),
        ErrorKind::NotImplemented => Status::unimplemented(error.message),
        ErrorKind::Internal => Status::internal(error.message),
    }
}
