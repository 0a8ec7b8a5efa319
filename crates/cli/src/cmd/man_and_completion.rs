//! Generates shell completions and man pages from the clap definition.

use crate::CommandResult;
use anyhow::Context;
use std::path::Path;

pub(crate) fn print_completion(shell: clap_complete::Shell) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut crate::clap_command(), "skep", &mut script);
    crate::output::write_stdout_or_stderr(1, &script)
}

/// Writes `skep.1` and one page per subcommand, such as `skep-stack-deploy.1`, into a directory.
pub(crate) fn write_man_pages(directory: &str) -> CommandResult {
    std::fs::create_dir_all(directory).with_context(|| directory.to_owned())?;
    clap_mangen::generate_to(crate::clap_command(), Path::new(directory)).with_context(|| directory.to_owned())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_shell_and_page_can_be_made() {
        for shell in [clap_complete::Shell::Bash, clap_complete::Shell::Zsh, clap_complete::Shell::Fish] {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut crate::clap_command(), "skep", &mut script);
            let script = String::from_utf8(script).unwrap();
            assert!(script.contains("stack") && script.contains("compose-file"), "{shell}");
        }
        let directory = std::env::temp_dir().join(format!("skep-man-{}", std::process::id()));
        super::write_man_pages(&directory.to_string_lossy()).unwrap();
        let page = std::fs::read_to_string(directory.join("skep-stack-deploy.1")).unwrap();
        std::fs::remove_dir_all(&directory).unwrap();
        assert!(page.contains("compose\\-file"), "{page}");
    }
}
