//! Tests the conversion of in-memory compose files to objects.

#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod any_text;
mod as_compose;
mod common;
mod deploy;
mod local;
mod objects;
mod refused;
mod several_files;
mod stored_variables;
