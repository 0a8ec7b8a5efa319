//! Keeps the tables in `docs/reference/service-settings.md` equal to the table of settings.

use crate::{Access, Flag, SECTIONS, Setting, ValueType, find};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/service-settings.md");
const MARKER: &str = "<!-- The rest of this page is generated from crates/settings. -->\n";

#[test]
fn the_manual_lists_every_setting() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (introduction, _) = page.split_once(MARKER).expect("the page has the marker");
    let expected = format!("{introduction}{MARKER}{}", format_tables());
    if std::env::var_os("SKEP_TEST_REWRITE").is_some() {
        std::fs::write(PAGE, expected).unwrap();
    } else {
        assert!(
            page == expected,
            "docs/reference/service-settings.md is out of date: SKEP_TEST_REWRITE=1 cargo test -p skep-settings"
        );
    }
}

fn format_tables() -> String {
    let mut text = String::new();
    for section in SECTIONS {
        text += &match section.page {
            Some(page) => format!("\n### [{}]({page})\n\n", section.title),
            None => format!("\n### {}\n\n", section.title),
        };
        text += "| `skep.` | value | meaning | level | role `deploy` |\n|---|---|---|---|---|\n";
        for setting in section.settings {
            text += &format_row(setting);
        }
    }
    text
}

fn format_row(setting: &Setting) -> String {
    let note = match setting.flag {
        Flag::SameName => String::new(),
        Flag::Named(flag) => format!(" (flag: `--{flag}`)"),
        Flag::None if setting.is_in_x_skep => " (no flag of its own)".into(),
        Flag::None => " (only a label)".into(),
    };
    let value = describe_type(setting.value_type);
    let level = required_version(setting).map_or_else(String::new, |(major, minor)| format!("{major}.{minor}"));
    let access = if setting.access == Access::Deploy { "yes" } else { "no" };
    format!("| `{}`{note} | {value} | {} | {level} | {access} |\n", setting.name(), setting.help)
}

fn describe_type(value_type: ValueType) -> &'static str {
    match value_type {
        ValueType::Text => "text",
        ValueType::Choice => "choice",
        ValueType::Switch => "true or false",
        ValueType::Number => "number",
        ValueType::Size => "size",
        ValueType::Duration => "time",
        ValueType::Schedule => "schedule",
        ValueType::List => "list",
        ValueType::Headers => "headers",
        ValueType::Secret => "secret",
        ValueType::Config => "config",
        ValueType::ServiceUrl => "URL",
    }
}

fn required_version(setting: &Setting) -> Option<(u16, u16)> {
    setting.level.version().or_else(|| required_version(find(setting.needs?)?))
}
