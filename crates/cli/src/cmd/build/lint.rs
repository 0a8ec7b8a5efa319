//! `build --check`: lints a Dockerfile.

use super::context;
use crate::client::{RequestPayload, build_query_string};
use crate::flags::image::ImageBuildFlags;
use crate::{Client, CommandError, CommandResult};
use hyper::Method;
use serde_json::Value;
use std::fmt::Write as _;

/// Number of context lines shown before and after a lint warning.
const CONTEXT_LINES: usize = 2;
const RULE: &str = "--------------------";

pub(super) async fn lint_dockerfile(client: &Client, flags: &ImageBuildFlags) -> CommandResult {
    let (name, text) = context::read_dockerfile(flags)?;
    let path = format!("/build/check{}", build_query_string(&[("dockerfile", &name)]));
    let reader = Box::new(std::io::Cursor::new(text.clone().into_bytes()));
    let found = client
        .request_json(Method::POST, &path, &[], RequestPayload::Stream { reader, content_type: "text/plain" })
        .await?;
    let warnings = found["warnings"].as_array().map(Vec::as_slice).unwrap_or_default();
    if let Some(error) = found["buildError"]["message"].as_str() {
        println!("{error}\n{}", format_dockerfile_excerpt(&name, &text, warning_line_number(&found["buildError"])));
        return Err(CommandError::Code(1));
    }
    if warnings.is_empty() {
        println!("Check complete, no warnings found.");
        return Ok(());
    }
    let plural = if warnings.len() == 1 { "warning has" } else { "warnings have" };
    println!("Check complete, {} {plural} been found!", warnings.len());
    for warning in warnings {
        let text_of = |key: &str| warning[key].as_str().unwrap_or_default();
        println!("\nWARNING: {} - {}", text_of("ruleName"), text_of("url"));
        println!("{}\n{}", text_of("detail"), format_dockerfile_excerpt(&name, &text, warning_line_number(warning)));
    }
    Err(CommandError::Code(1))
}

fn warning_line_number(found: &Value) -> usize {
    let line = found["location"]["ranges"][0]["start"]["line"].as_u64();
    line.and_then(|line| usize::try_from(line).ok()).unwrap_or(1)
}

/// Formats line `at` of the Dockerfile with the surrounding lines.
fn format_dockerfile_excerpt(name: &str, text: &str, at: usize) -> String {
    let mut shown = format!("{name}:{at}\n{RULE}\n");
    for (number, line) in (1..).zip(text.lines()) {
        if number + CONTEXT_LINES >= at && number <= at + CONTEXT_LINES {
            let mark = if number == at { ">>>" } else { "   " };
            let _ = writeln!(shown, "{number:4} | {mark} {line}");
        }
    }
    shown + RULE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_shown_in_its_place() {
        let text = "FROM a\nRUN b\nCMD c\nUSER d\n";
        let expect = format!("D:1\n{RULE}\n   1 | >>> FROM a\n   2 |     RUN b\n   3 |     CMD c\n{RULE}");
        assert_eq!(format_dockerfile_excerpt("D", text, 1), expect);
    }
}
