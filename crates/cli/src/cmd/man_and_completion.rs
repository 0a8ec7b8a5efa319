//! Generates shell completions and man pages from the clap definition.

use super::name_completion::VERB;
use crate::CommandResult;
use anyhow::Context;
use clap_complete::Shell;
use std::path::Path;

pub(crate) fn print_completion(shell: Shell) -> CommandResult {
    crate::output::write_stdout_or_stderr(1, completion_script(shell).as_bytes())
}

/// Returns clap's script, extended to ask skep for the names of objects first.
fn completion_script(shell: Shell) -> String {
    const FUNCTION_START: &str = "_skep() {\n";
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut crate::clap_command(), "skep", &mut script);
    let script = String::from_utf8_lossy(&script);
    let start_function_with = |lines: String| script.replacen(FUNCTION_START, &format!("{FUNCTION_START}{lines}"), 1);
    match shell {
        Shell::Bash => start_function_with(format!(
            r#"    COMPREPLY=($(skep {VERB} "${{COMP_LINE:0:COMP_POINT}}" 2>/dev/null))
    [[ ${{#COMPREPLY[@]}} -eq 0 ]] || return 0
"#
        )),
        Shell::Zsh => start_function_with(format!(
            r#"    local -a names=($(skep {VERB} "${{(j: :)words[1,CURRENT]}}" 2>/dev/null))
    (( $#names )) && compadd -a names && return 0
"#
        )),
        Shell::Fish => format!("{script}complete -c skep -a '(skep {VERB} (commandline -cp) 2>/dev/null)'\n"),
        _ => script.into_owned(),
    }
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
            let script = super::completion_script(shell);
            assert!(script.contains(super::VERB), "{shell}");
            assert!(script.contains("stack") && script.contains("compose-file"), "{shell}");
        }
        let directory = std::env::temp_dir().join(format!("skep-man-{}", std::process::id()));
        super::write_man_pages(&directory.to_string_lossy()).unwrap();
        let page = std::fs::read_to_string(directory.join("skep-stack-deploy.1")).unwrap();
        std::fs::remove_dir_all(&directory).unwrap();
        assert!(page.contains("compose\\-file"), "{page}");
    }
}
