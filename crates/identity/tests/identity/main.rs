//! Tests of the public interface. They share one binary because linking is slow.

#![allow(clippy::unwrap_used)]

mod foreign_bytes;
mod handshake;
