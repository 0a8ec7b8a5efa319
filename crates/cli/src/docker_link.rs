//! What the program says of its version when it is run through a link named `docker`. Scripts parse these lines and
//! compare the numbers with Docker's.

use std::ffi::OsString;
use std::path::Path;

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The release of Docker whose client skep matches.
const DOCKER_VERSION: &str = "28.2.2";
/// The release of buildx that was current with [`DOCKER_VERSION`].
const BUILDX_VERSION: &str = "0.24.0";

/// Returns the client's version: Docker's if the program was run as `docker`.
pub(crate) fn client_version() -> &'static str {
    if std::env::args_os().next().is_some_and(|program| is_docker(&program)) { DOCKER_VERSION } else { OWN_VERSION }
}

/// Returns the output of `docker -v` and `docker --version`, or `None` for any other command line.
pub(crate) fn version_line(args: &[OsString]) -> Option<String> {
    let [program, flag] = args else { return None };
    let is_asked = is_docker(program) && (flag == "-v" || flag == "--version");
    is_asked.then(|| format!("Docker version {DOCKER_VERSION}, build skep-{OWN_VERSION}"))
}

pub(crate) fn buildx_version_line() -> String {
    format!("github.com/docker/buildx v{BUILDX_VERSION} skep-{OWN_VERSION}")
}

fn is_docker(program: &OsString) -> bool {
    Path::new(program).file_name().is_some_and(|name| name == "docker")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_link_reports_dockers_version_as_the_third_word() {
        let third_word = |words: &[&str]| {
            let line = version_line(&words.iter().map(OsString::from).collect::<Vec<_>>())?;
            line.split(' ').nth(2).map(str::to_owned)
        };
        assert_eq!(third_word(&["/usr/bin/docker", "-v"]).as_deref(), Some("28.2.2,"));
        assert_eq!(third_word(&["docker", "--version"]).as_deref(), Some("28.2.2,"));
        assert_eq!(third_word(&["skep", "--version"]), None);
        assert_eq!(third_word(&["docker", "ps"]), None);
    }
}
