//! Validation of names, with Docker's error messages.

use crate::error::{Error, Result};

const SERVICE_NAME_LENGTH_MAX: usize = 63;
const CONTAINER_NAME_LENGTH_MAX: usize = 255;

/// Validates the name of a service or swarm network, which must be a DNS label.
///
/// # Errors
/// The name is invalid; the message says why.
pub fn validate_service_name(name: &str) -> Result<()> {
    let alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let legal = |c: char| alphanumeric(c) || c == '-' || c == '_';
    let fits = name.starts_with(alphanumeric) && name.ends_with(alphanumeric) && name.chars().all(legal);
    if name.is_empty() {
        return Err(Error::invalid("rpc error: code = InvalidArgument desc = meta: name must be provided"));
    }
    if name.len() > SERVICE_NAME_LENGTH_MAX {
        return Err(Error::invalid("rpc error: code = InvalidArgument desc = name must be 63 characters or fewer"));
    }
    if !fits {
        return Err(Error::invalid(
            "rpc error: code = InvalidArgument desc = name must be valid as a DNS name component",
        ));
    }
    Ok(())
}

/// Validates an object name (container, volume, local network) against `[a-zA-Z0-9][a-zA-Z0-9_.-]+`.
///
/// # Errors
/// The name is invalid. The message is Docker's and includes `kind`, such as `container`.
pub fn validate_object_name(kind: &str, name: &str) -> Result<()> {
    let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let shaped = name.len() > 1 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(legal);
    if !shaped {
        return Err(Error::invalid(format!(
            "Invalid {kind} name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
        )));
    }
    if name.len() > CONTAINER_NAME_LENGTH_MAX {
        return Err(Error::invalid(format!(
            "Invalid {kind} name: {} characters, at most {CONTAINER_NAME_LENGTH_MAX} are allowed",
            name.len()
        )));
    }
    Ok(())
}

/// Validates the name of a local network. Any name that can be shown in a listing is allowed.
///
/// # Errors
/// The name is empty, too long, or contains control characters or a slash.
pub fn validate_network_name(name: &str) -> Result<()> {
    if name.trim().is_empty() {
        return Err(Error::invalid("invalid name: name is empty"));
    }
    if name.len() > CONTAINER_NAME_LENGTH_MAX || name.contains(|c: char| c.is_control() || c == '/') {
        return Err(Error::invalid(format!(
            "invalid network name {name:?}: at most {CONTAINER_NAME_LENGTH_MAX} characters, no control characters and \
             no slash are allowed"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        assert!(validate_service_name("web-1").is_ok());
        for bad in ["", "-a", "a.b", "héllo", &"x".repeat(64)] {
            assert!(validate_service_name(bad).is_err(), "{bad}");
        }
        assert!(validate_object_name("container", "web_1.x").is_ok());
        for bad in ["", "a", "/a", "ünï", &"x".repeat(10_000)] {
            assert!(validate_object_name("container", bad).is_err());
        }
    }
}
