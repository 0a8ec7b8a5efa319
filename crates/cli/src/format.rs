//! Output formatting for lists and objects: tables, JSON and Go templates.

use crate::docker_config::DockerConfig;
use crate::list_format_templates::ListCommandFormatSettings;
use crate::table_cell::format_cell;
use crate::template::FormatTemplate;
use crate::{CommandError, CommandResult};
use anyhow::Context;
use serde_json::Value;
use std::collections::BTreeMap;
use unicode_width::UnicodeWidthStr;

/// The minimum column width, as in Docker.
const COLUMN_WIDTH_MIN: usize = 10;
/// Spaces between columns.
const COLUMN_GAP: usize = 3;

/// A printable list. Each row is a JSON object whose fields are available to templates.
pub(crate) struct PrintableList<'a> {
    /// The columns of the default table, as (field, header) pairs.
    pub(crate) columns: &'a [(&'a str, &'a str)],
    pub(crate) rows: Vec<Value>,
    /// Field printed by `--quiet`.
    pub(crate) id: &'a str,
    pub(crate) formats: ListCommandFormatSettings,
}

impl PrintableList<'_> {
    /// Prints the list in the given format. An empty format or `table` selects the default table.
    ///
    /// # Errors
    /// The template is malformed or uses a field that the rows lack.
    pub(crate) fn print(&self, format: &str, quiet: bool) -> CommandResult {
        let format = effective_format(format, &self.formats, quiet);
        match format.as_str() {
            "" | "table" if quiet => self.rows.iter().for_each(|row| println!("{}", format_cell(&row[self.id]))),
            "" | "table" => print!("{}", self.render_default_table()),
            "json" | "{{json .}}" => self.rows.iter().for_each(|row| println!("{}", row_to_json(row))),
            "raw" => self.print_rows(self.formats.raw_template(quiet))?,
            template => match template.strip_prefix("table") {
                Some(template) => self.print_table(template.trim_matches(' '))?,
                None => self.print_rows(template)?,
            },
        }
        Ok(())
    }

    /// Renders the default table.
    pub(crate) fn render_default_table(&self) -> String {
        render_table(&self.headers(), &self.table_cells())
    }

    fn headers(&self) -> Vec<String> {
        self.columns.iter().map(|(_, header)| (*header).to_owned()).collect()
    }

    fn table_cells(&self) -> Vec<Vec<String>> {
        self.rows.iter().map(|row| self.columns.iter().map(|(field, _)| format_cell(&row[*field])).collect()).collect()
    }

    fn print_rows(&self, template: &str) -> CommandResult {
        let template = FormatTemplate::parse_for_list(template)?;
        for row in &self.rows {
            println!("{}", template.render_row(row)?);
        }
        Ok(())
    }

    /// Prints a custom table such as `table {{.ID}}\t{{.Names}}`. The header line comes from applying the template to
    /// the column titles.
    fn print_table(&self, template: &str) -> CommandResult {
        let template = FormatTemplate::parse_for_list(template)?;
        let split = |line: String| line.split('\t').map(str::to_owned).collect::<Vec<_>>();
        let headers = split(template.render_header_row(self.columns, column_header)?);
        let cells = self.rows.iter().map(|row| template.render_row(row).map(split)).collect::<Result<Vec<_>, _>>()?;
        print!("{}", render_table(&headers, &cells));
        Ok(())
    }
}

/// Returns the `--format` value, falling back to the user's default for this list in `config.json`.
pub(crate) fn effective_format(typed: &str, formats: &ListCommandFormatSettings, quiet: bool) -> String {
    let own = || DockerConfig::read().ok()?.string_setting(formats.setting);
    match typed.trim_matches(' ') {
        "" if !quiet && !formats.setting.is_empty() => own().unwrap_or_default(),
        typed => typed.to_owned(),
    }
}

/// Serializes a table row as JSON. Its `Label` map is omitted, because that exists only for `--format` templates.
fn row_to_json(row: &Value) -> String {
    let mut row = row.clone();
    row.as_object_mut().map(|fields| fields.remove("Label"));
    row.to_string()
}

/// Converts a field name to a column header, such as `CurrentState` to `CURRENT STATE`.
fn column_header(field: &str) -> String {
    const OTHERS: [(&str, &str); 5] = [
        ("VirtualSize", "SIZE"),
        ("Self", ""),
        ("TLSStatus", "TLS STATUS"),
        ("PluginReference", "IMAGE"),
        ("RunningFor", "CREATED"),
    ];
    if let Some((_, title)) = OTHERS.iter().find(|(known, _)| *known == field) {
        return (*title).to_owned();
    }
    let mut header = String::new();
    let mut previous_lower = false;
    for c in field.chars() {
        if c.is_uppercase() && previous_lower {
            header.push(' ');
        }
        previous_lower = c.is_lowercase();
        header.extend(c.to_uppercase());
    }
    header
}

/// Renders a table with Docker's column alignment. The last column is not padded.
pub(crate) fn render_table(headers: &[String], rows: &[Vec<String>]) -> String {
    render_table_with_min_width(headers, rows, COLUMN_WIDTH_MIN)
}

/// Like [`render_table`], with a custom minimum column width.
pub(crate) fn render_table_with_min_width(headers: &[String], rows: &[Vec<String>], width_min: usize) -> String {
    let count = headers.len();
    let mut widths: Vec<usize> = headers.iter().map(|h| h.width()).collect();
    for row in rows {
        for (column, cell) in row.iter().enumerate().take(count) {
            widths[column] = widths[column].max(cell.width());
        }
    }
    let mut text = String::new();
    for row in std::iter::once(headers).chain(rows.iter().map(Vec::as_slice)) {
        for (column, cell) in row.iter().enumerate() {
            text.push_str(cell);
            if column + 1 < row.len() {
                let width = (widths.get(column).copied().unwrap_or(0) + COLUMN_GAP).max(width_min);
                text.push_str(&" ".repeat(width.saturating_sub(cell.width())));
            }
        }
        text.push('\n');
    }
    text
}

/// Prints objects for `inspect`, as an indented JSON array or through a template. An object that fails to render does
/// not stop the others.
///
/// # Errors
/// The template or the JSON is malformed, or the template uses a field that an object lacks.
pub(crate) fn print_inspect_output(objects: &[(&str, bytes::Bytes)], format: &str) -> CommandResult {
    if !format.is_empty() && format != "json" {
        let template = FormatTemplate::parse(format).map_err(report_template_error)?;
        let mut outcome = Ok(());
        let mut shown = String::new();
        for (kind, bytes) in objects {
            match template.render(kind, &serde_json::from_slice(bytes)?) {
                Ok(text) => shown.push_str(&(text + "\n")),
                Err(error) => {
                    eprintln!("{error}");
                    outcome = Err(CommandError::Code(1));
                }
            }
        }
        print!("{}", if shown.is_empty() { "\n" } else { &shown });
        return outcome;
    }
    let objects: Vec<&[u8]> = objects.iter().map(|(_, bytes)| &bytes[..]).collect();
    let list = [b"[", objects.join(&b","[..]).as_slice(), b"]"].concat();
    println!("{}", if format == "json" { minify_json(&list)? } else { indent_json(&list)? });
    Ok(())
}

/// Prints a template error and returns the dedicated exit code for it.
pub(crate) fn report_template_error(error: anyhow::Error) -> CommandError {
    const EXIT_CODE: i32 = 64;
    eprintln!("{error}");
    CommandError::Code(EXIT_CODE)
}

/// Minifies JSON, preserving the field order.
fn minify_json(json: &[u8]) -> anyhow::Result<String> {
    let mut out = Vec::new();
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    serde_transcode::transcode(&mut deserializer, &mut serde_json::Serializer::new(&mut out))
        .context("the daemon's response is not JSON")?;
    Ok(String::from_utf8(out)?)
}

/// Indents JSON by four spaces and keeps the order of its fields.
///
/// # Errors
/// Malformed JSON.
pub(crate) fn indent_json(json: &[u8]) -> anyhow::Result<String> {
    format_json_with_indent(json, b"    ")
}

/// Indents JSON with the given string and keeps the order of its fields.
///
/// # Errors
/// Malformed JSON.
pub(crate) fn format_json_with_indent(json: &[u8], indent: &[u8]) -> anyhow::Result<String> {
    let mut out = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(indent);
    let mut serializer = serde_json::Serializer::with_formatter(&mut out, formatter);
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    serde_transcode::transcode(&mut deserializer, &mut serializer).context("the daemon's response is not JSON")?;
    Ok(String::from_utf8(out)?)
}

/// Formats a map as `key=value` strings in order. A key with an empty value is shown alone.
pub(crate) fn format_key_value_pairs(map: &BTreeMap<String, String>) -> Vec<String> {
    map.iter().map(|(key, value)| if value.is_empty() { key.clone() } else { format!("{key}={value}") }).collect()
}

/// Formats labels for lists, such as `a=b,c=`.
pub(crate) fn format_labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> String {
    let mut pairs: Vec<String> = labels.into_iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.sort();
    pairs.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_like_dockers() {
        let headers = ["ID", "STATUS", "NAME"].map(str::to_owned);
        let rows = [vec!["0123456789ab".to_owned(), "Ready".into(), "x".into()]];
        assert_eq!(render_table(&headers, &rows), "ID             STATUS    NAME\n0123456789ab   Ready     x\n");
    }

    #[test]
    fn json_keeps_its_order() {
        assert_eq!(
            indent_json(br#"[{"b":1,"a":[]}]"#).unwrap(),
            "[\n    {\n        \"b\": 1,\n        \"a\": []\n    }\n]"
        );
    }

    #[test]
    fn headers_split_words() {
        assert_eq!(column_header("CurrentState"), "CURRENT STATE");
        assert_eq!(column_header("ID"), "ID");
    }
}
