//! The texts that say why a task's container exited or was stopped as unhealthy.

use skep_model::container::HealthProbe;
use skep_model::task::{HEALTH_OUTPUT_SEPARATOR, Task, UNHEALTHY};

/// Maximum number of characters of a health check's output in a task's error, which the managers store.
const OUTPUT_CHARS_MAX: usize = 300;
/// Shorter secrets are not masked, because they would match ordinary text.
const MASKED_BYTES_MIN: usize = 4;

/// Explains that the kernel killed a process of the task for lack of memory.
pub(crate) fn out_of_memory_reason(task: &Task) -> String {
    match task.spec.resources.limit_memory_bytes {
        ..=0 => "out of memory on the node".to_owned(),
        limit => format!("out of memory, with a limit of {}", skep_units::size::format_binary(limit as f64)),
    }
}

/// Describes the last health check of an unhealthy container, on one line. `secrets` holds the contents that must not
/// appear in its output; without them, the output is left out.
pub(crate) fn unhealthy_reason(probe: Option<&HealthProbe>, secrets: Option<&[&[u8]]>) -> String {
    let Some(probe) = probe else { return UNHEALTHY.to_owned() };
    let result = match probe.exit_code {
        ..0 => format!("{UNHEALTHY}: the health check could not start, or timed out"),
        code => format!("{UNHEALTHY}: the health check exited with {code}"),
    };
    let output = secrets.map(|secrets| mask_secrets(&probe.output, secrets)).unwrap_or_default();
    let words: Vec<&str> = output
        .split(|letter: char| letter.is_whitespace() || letter.is_control())
        .filter(|word| !word.is_empty())
        .collect();
    let line = words.join(" ");
    // The end of the output usually holds the error.
    match line.char_indices().nth_back(OUTPUT_CHARS_MAX) {
        _ if line.is_empty() => result,
        Some((start, _)) => format!("{result}{HEALTH_OUTPUT_SEPARATOR}…{}", &line[start..]),
        None => format!("{result}{HEALTH_OUTPUT_SEPARATOR}{line}"),
    }
}

/// Masks each line of each secret, because a program may print only a part of a file.
fn mask_secrets(output: &str, secrets: &[&[u8]]) -> String {
    let mut masked = output.to_owned();
    for secret in secrets {
        for line in String::from_utf8_lossy(secret).lines().map(str::trim) {
            if line.len() >= MASKED_BYTES_MIN && masked.contains(line) {
                masked = masked.replace(line, "***");
            }
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(exit_code: i32, output: &str, secrets: Option<&[&[u8]]>) -> String {
        let probe = HealthProbe { exit_code, output: output.into(), ..HealthProbe::default() };
        unhealthy_reason(Some(&probe), secrets).strip_prefix("dockerexec: unhealthy container: ").unwrap().to_owned()
    }

    #[test]
    fn the_output_is_one_bounded_line() {
        let missing = reason(127, "sh: curl:\n\x1b not found\n", Some(&[]));
        assert_eq!(missing, "the health check exited with 127 and printed: sh: curl: not found");
        assert_eq!(reason(1, "\n", Some(&[])), "the health check exited with 1");
        let long = reason(-1, &format!("{} the end", "é".repeat(4000)), Some(&[]));
        assert!(long.chars().count() < 2 * OUTPUT_CHARS_MAX && long.ends_with("é the end"), "{long}");
    }

    #[test]
    fn the_output_holds_no_secret() {
        let output = "cannot log in with hunter2";
        assert!(reason(1, output, Some(&[b"user\nhunter2\n"])).ends_with("cannot log in with ***"));
        assert_eq!(reason(1, output, None), "the health check exited with 1");
    }
}
