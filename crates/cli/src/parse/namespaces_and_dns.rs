//! Validation of namespace modes and DNS search domains.

use anyhow::{Result, bail};

/// Validates `--pid`, `--uts`, `--cgroupns` and `--userns`, whose invalid values the daemon would misread or ignore.
///
/// # Errors
/// A flag has an unknown value.
pub(crate) fn check_namespace_modes(pid: &str, uts: &str, cgroupns: &str, userns: &str) -> Result<()> {
    let is_container = pid.strip_prefix("container:").is_some_and(|name| !name.is_empty());
    if !matches!(pid, "" | "host") && !is_container {
        bail!("--pid: invalid PID mode");
    }
    if !matches!(uts, "" | "host") {
        bail!("--uts: invalid UTS mode");
    }
    if !matches!(cgroupns, "" | "host" | "private") {
        bail!("--cgroupns: invalid CGROUP mode");
    }
    if !matches!(userns, "" | "host") {
        bail!("--userns: invalid USER mode");
    }
    Ok(())
}

/// Validates DNS search domains. A single dot means no search domain.
///
/// # Errors
/// A domain contains whitespace or has no letter or digit.
pub(crate) fn validate_search_domains(given: &[String]) -> Result<Vec<String>> {
    let check = |text: &String| match text.trim() {
        "." => Ok(text.clone()),
        domain if domain.contains(char::is_whitespace) || !domain.contains(char::is_alphanumeric) => {
            bail!("{text} is not a valid domain")
        }
        domain => Ok(domain.to_owned()),
    };
    given.iter().map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_modes_are_refused() {
        assert!(
            check_namespace_modes("", "", "", "").is_ok()
                && check_namespace_modes("container:a", "host", "private", "host").is_ok()
        );
        for (pid, uts, cgroupns, userns) in
            [("x", "", "", ""), ("container:", "", "", ""), ("", "x", "", ""), ("", "", "x", ""), ("", "", "", "x")]
        {
            assert!(check_namespace_modes(pid, uts, cgroupns, userns).is_err());
        }
    }

    #[test]
    fn domains_have_no_blanks() {
        let check = |text: &str| validate_search_domains(&[text.to_owned()]).is_ok();
        assert!(check(".") && check("corp.example") && check("a_b.example."));
        assert!(!check("a b") && !check("") && !check("-"));
    }
}
