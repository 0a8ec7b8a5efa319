//! Serializes model values for the wire and the Raft log as MessagePack with field names. [`skep_model::stored`]
//! describes compatibility between skep versions.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_model::stored::{MsgpackReadError, Stored, decode_msgpack};

/// Error returned when bytes cannot be decoded as the expected type.
#[derive(Debug, thiserror::Error)]
#[error("malformed {what}")]
pub struct DecodeError {
    what: &'static str,
    #[source]
    source: MsgpackReadError,
}

/// Encodes a value of a `skep_model` type as MessagePack.
///
/// # Panics
/// If the value cannot be serialized. That never happens for `skep_model` types, because they contain nothing that
/// MessagePack cannot represent and writing to memory cannot fail.
#[expect(clippy::expect_used, reason = "serialising plain data into memory has no failure case")]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("plain data always serialises")
}

/// Decodes what [`encode`] wrote.
///
/// # Errors
/// When the bytes are malformed or of another type.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_msgpack(bytes).map_err(|source| DecodeError { what: std::any::type_name::<T>(), source })
}

/// Decodes a report from a node's agent and drops the fields that this skep version does not know. This manager cannot
/// validate such fields, so they must not reach the Raft log, where a newer manager might find them invalid and reject
/// the entry.
///
/// # Errors
/// See [`decode`].
pub fn decode_dropping_unknown_fields<T: DeserializeOwned + Stored>(bytes: &[u8]) -> Result<T, DecodeError> {
    let mut value: T = decode(bytes)?;
    value.forget_unknown();
    Ok(value)
}

impl From<DecodeError> for tonic::Status {
    fn from(error: DecodeError) -> Self {
        Self::invalid_argument(format!("{error}: {}", error.source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::task::Task;

    #[test]
    fn round_trips_and_survives_foreign_bytes() {
        let task = Task { slot: 3, service_name: "web".into(), ..Task::default() };
        assert_eq!(decode::<Task>(&encode(&task)).unwrap(), task);
        assert!(decode::<Task>(b"\xff\x00garbage").is_err());
        assert!(decode::<Task>(b"").is_err());
        let nested = |depth| [b"\x81\xa1x".repeat(depth), vec![0]].concat();
        assert!(decode::<Task>(&nested(63)).is_ok() && decode::<Task>(&nested(100_000)).is_err());
    }
}
