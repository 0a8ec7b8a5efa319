//! `--format`: Go templates over rows and over the API's objects.

use crate::go_template_types;
use anyhow::{Result, anyhow};
use serde_json::Value;
use skep_gotemplate::{FunctionRegistry, Template};

/// A parsed template.
pub(crate) struct FormatTemplate {
    template: Template,
}

impl FormatTemplate {
    /// Parses a Go template.
    ///
    /// # Errors
    /// The template is malformed.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let template = Template::parse(text, FunctionRegistry::docker_builtins());
        Ok(Self { template: template.map_err(|error| anyhow!("template parsing error: {error}"))? })
    }

    /// Parses a template for list rows, converting literal `\t` and `\n` to tabs and newlines.
    ///
    /// # Errors
    /// The template is malformed.
    pub(crate) fn parse_for_list(text: &str) -> Result<Self> {
        Self::parse(&text.replace("\\t", "\t").replace("\\n", "\n"))
    }

    /// Whether the template uses `field`, by name or through the whole row (`.`).
    pub(crate) fn uses_field(&self, field: &str) -> bool {
        let fields = self.template.referenced_fields();
        fields.contains(field) || fields.contains(".")
    }

    /// Renders the template for an API object. Field names are first resolved as in the Docker client's Go type named
    /// `kind`. If rendering fails that way, it is retried with the field names of the raw JSON.
    ///
    /// # Errors
    /// The template uses a field that neither the Go type nor the JSON has.
    pub(crate) fn render(&self, kind: &str, object: &Value) -> Result<String> {
        let typed = self.template.render(&go_template_types::json_to_go_value(kind, object));
        typed
            .or_else(|_| self.template.render_rejecting_missing_keys(&object.into()))
            .map_err(|error| anyhow!("template parsing error: {error}"))
    }

    /// Renders one row of a list.
    ///
    /// # Errors
    /// The template uses a field that the row lacks.
    pub(crate) fn render_row(&self, row: &Value) -> Result<String> {
        self.template
            .render(&go_template_types::row_to_template_value(row))
            .map_err(|error| anyhow!("template parsing error: {error}"))
    }

    /// Renders a table's header line from the column titles. `title` generates the title of a field that has none.
    ///
    /// # Errors
    /// The template applies an operation that a plain string does not support.
    pub(crate) fn render_header_row(&self, columns: &[(&str, &str)], title: impl Fn(&str) -> String) -> Result<String> {
        let given = columns.iter().map(|(field, title)| ((*field).to_owned(), (*title).to_owned()));
        let fields = self.template.referenced_fields();
        let others = fields.iter().filter(|field| !columns.iter().any(|(known, _)| known == *field));
        let titles = given.chain(others.map(|field| ((*field).to_owned(), title(field))));
        let titles = titles.map(|(field, title)| match field.as_str() {
            "Label" => (field, go_template_types::make_label_column_title_method()),
            _ => (field, title.into()),
        });
        let titles = skep_gotemplate::Value::new_map(titles);
        self.template.render_table_header(&titles).map_err(|error| anyhow!("template parsing error: {error}"))
    }
}
