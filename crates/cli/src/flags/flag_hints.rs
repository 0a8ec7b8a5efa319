//! Hints for `run` flags that users mistakenly pass to `service` commands.

use clap::Error;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Container-only flags, each with a hint about the equivalent for services.
const CONTAINER_FLAG_HINTS: [(&[&str], &str); 10] = [
    (&["--volume", "-v"], "services take volumes as --mount type=volume,source=NAME,target=PATH"),
    (&["--tmpfs"], "services take it as --mount type=tmpfs,target=PATH"),
    (&["--restart"], "services take --restart-condition none, on-failure or any"),
    (&["--memory", "-m"], "services take --limit-memory, and --reserve-memory for what a node must have free"),
    (&["--cpus"], "services take --limit-cpu, and --reserve-cpu for what a node must have free"),
    (&["--pids-limit"], "services take --limit-pids"),
    (&["--add-host"], "services take --host NAME:ADDRESS"),
    (&["--link"], "services on one --network find each other by their names"),
    (&["--ip", "--ip6"], "the managers choose the addresses of tasks. Others find a service by its name"),
    (&["--rm", "-i", "--interactive"], "a service's tasks have no keyboard. 'skep run' starts a single container"),
];

/// Replaces clap's "unexpected argument" error when a container-only flag is passed to a `service` command. The new
/// error names the equivalent for services, whereas clap would only suggest flags with a similar spelling.
pub(super) fn error_with_hint(error: &Error, verb: Option<&str>) -> Option<Error> {
    if error.kind() != ErrorKind::UnknownArgument || verb != Some("service") {
        return None;
    }
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return None };
    let flag = flag.split('=').next().unwrap_or(flag);
    let (_, text) = CONTAINER_FLAG_HINTS.iter().find(|(names, _)| names.contains(&flag))?;
    Some(Error::raw(ErrorKind::UnknownArgument, format!("{flag}: {text}\n")))
}

#[cfg(test)]
mod tests {
    use crate::flags::SkepCli;

    #[test]
    fn services_say_what_they_have_instead() {
        let refusal = |words: &[&str]| {
            let words = [&["skep", "-H", "tcp://service:1"], words].concat();
            SkepCli::parse_command_line(words).unwrap_err().to_string()
        };
        assert!(refusal(&["service", "update", "-v", "a:/b", "x"]).contains("--mount type=volume"));
        assert!(refusal(&["ps", "--device"]).contains("unexpected argument"));
    }
}
