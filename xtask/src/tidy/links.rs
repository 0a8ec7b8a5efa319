//! Checks the links of the Markdown files, the pages that other files name, and that the manual's index is complete.

use crate::sh::{cmd, output, root};
use anyhow::Result;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const INDEX: &str = "docs/README.md";
const SECTIONS: [&str; 5] = ["docs/start/", "docs/guides/", "docs/concepts/", "docs/reference/", "docs/internals/"];

pub(super) fn problems() -> Result<Vec<String>> {
    let files = output(cmd("git", ["ls-files", "--cached", "--others", "--exclude-standard"]).current_dir(root()))?;
    let indexed = links(&fs::read_to_string(root().join(INDEX))?);
    let mut problems = Vec::new();
    for file in files.lines() {
        let path = root().join(file);
        // Pictures and fixtures are no text.
        let Ok(text) = fs::read_to_string(&path) else { continue };
        let missing = named_pages(&text).filter(|page| !root().join(page).exists());
        problems.extend(missing.map(|page| format!("{file} names {page}, which does not exist")));
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let broken = links(&text).into_iter().filter(|link| !link.contains("://") && !resolves(&path, link));
        problems.extend(broken.map(|link| format!("{file} has the broken link {link}")));
        if file != INDEX && file.strip_prefix("docs/").is_some_and(|page| !indexed.iter().any(|link| link == page)) {
            problems.push(format!("{file} is not in {INDEX}"));
        }
    }
    Ok(problems)
}

/// Finds the paths of pages in any text, such as an error message.
fn named_pages(text: &str) -> impl Iterator<Item = &str> {
    let starts = SECTIONS.into_iter().flat_map(|section| text.match_indices(section));
    let paths =
        starts.filter_map(|(at, _)| text[at..].split(|c: char| !c.is_alphanumeric() && !"/-.".contains(c)).next());
    paths.filter_map(|path| path.find(".md").map(|end| &path[..end + ".md".len()]))
}

fn links(markdown: &str) -> Vec<String> {
    let target = |event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => Some(dest_url.to_string()),
        _ => None,
    };
    Parser::new_ext(markdown, Options::ENABLE_TABLES).filter_map(target).collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    let has_anchor = || fs::read_to_string(&target).is_ok_and(|text| anchors(&text).contains(anchor));
    if anchor.is_empty() { target.exists() } else { has_anchor() }
}

/// Returns the anchors that GitHub and mdBook give the headings.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut title = String::new();
    for event in Parser::new(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => title.clear(),
            Event::Text(text) | Event::Code(text) => title.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
                anchors.insert(title.to_lowercase().replace(' ', "-"));
            }
            _ => {}
        }
    }
    anchors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_needs_its_file_and_its_heading() {
        let directory = tempfile::tempdir().unwrap();
        let page = directory.path().join("a.md");
        fs::write(&page, "# What `deploy` may use\n\n```sh\n# comment\n```\n").unwrap();
        let tried = ["a.md", "#what-deploy-may-use", "a.md#comment", "b.md"];
        assert_eq!(tried.map(|link| resolves(&page, link)), [true, true, false, false]);
    }

    #[test]
    fn a_page_is_found_in_a_message() {
        assert!(named_pages("see docs/guides/deploy.md. Or docs/guides/").eq(["docs/guides/deploy.md"]));
    }
}
