//! The commonly used parts of Go's `text/template`: the language, its functions, and Go's value formatting. Pure: takes
//! text and a [`Value`] and returns text. Templates are untrusted, so execution is bounded by [`RenderLimits`] and by
//! maximum nesting depths.

mod evaluator;
mod float_format;
mod functions;
mod go_fmt;
mod lexer;
mod parse;
mod referenced_fields;
mod struct_types;
mod time;
mod value;

pub use functions::FunctionRegistry;
pub use struct_types::GoStructTypes;
pub use time::{format_go_time, new_duration_value};
pub use value::{GoMap, GoStruct, StringerValue, StructField, TemplateFunction, Value};

use std::collections::BTreeSet;

/// Resource limits for running a template.
#[derive(Debug, Clone, Copy)]
pub struct RenderLimits {
    /// Maximum size of the result and of each intermediate string, in bytes.
    pub output_bytes: usize,
    /// Maximum number of evaluation steps. Each syntax node, command and loop iteration is one step, and function calls
    /// cost extra steps in proportion to the text that they read and return.
    pub steps: usize,
}

impl Default for RenderLimits {
    fn default() -> Self {
        Self { output_bytes: 64 << 20, steps: 10_000_000 }
    }
}

/// A template parse or execution error, with Go's message.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("template: :{line}: {why}")]
    Parse { line: usize, why: String },
    #[error("template: :{line}:{column}: executing \"\" at <{term}>: {why}")]
    Execute { line: usize, column: usize, term: String, why: String },
}

/// A parsed template.
pub struct Template {
    text: String,
    tree: parse::SyntaxTree,
    functions: FunctionRegistry,
}

impl Template {
    /// Parses a template that is allowed to call the given `functions`.
    ///
    /// # Errors
    /// The template has a syntax error; the first is reported.
    pub fn parse(text: &str, functions: FunctionRegistry) -> Result<Self, Error> {
        let fault = |(at, why): (usize, String)| Error::Parse { line: offset_to_line_and_column(text, at).0, why };
        let tokens = lexer::tokenize(text).map_err(fault)?;
        let tree = parse::parse(&tokens, text.len(), &|name| functions.get(name).is_some()).map_err(fault)?;
        Ok(Self { text: text.to_owned(), tree, functions })
    }

    /// Returns the top-level data fields that the template refers to, and `.` if it uses the data as a whole.
    pub fn referenced_fields(&self) -> BTreeSet<&str> {
        referenced_fields::referenced_fields(&self.tree)
    }

    /// Renders the template.
    ///
    /// # Errors
    /// The template refers to something missing, or calls a function with invalid arguments.
    pub fn render(&self, data: &Value) -> Result<String, Error> {
        self.render_with_limits(data, RenderLimits::default())
    }

    /// Renders the template, treating a missing map key as an error instead of `<no value>`.
    ///
    /// # Errors
    /// As [`Self::render`].
    pub fn render_rejecting_missing_keys(&self, data: &Value) -> Result<String, Error> {
        let run = evaluator::Evaluator::new(&self.text, &self.tree, &self.functions, RenderLimits::default(), true);
        run.render_template(data).map_err(|fault| self.add_error_position(&fault))
    }

    /// Renders the template with custom limits.
    ///
    /// # Errors
    /// As [`Self::render`], or a limit is exceeded.
    pub fn render_with_limits(&self, data: &Value, limits: RenderLimits) -> Result<String, Error> {
        let run = evaluator::Evaluator::new(&self.text, &self.tree, &self.functions, limits, false);
        run.render_template(data).map_err(|fault| self.add_error_position(&fault))
    }

    /// Renders the template as a table's header row. Each field of `titles` holds its column title.
    ///
    /// # Errors
    /// As [`Self::render`].
    pub fn render_table_header(&self, titles: &Value) -> Result<String, Error> {
        let functions = functions::table_header_functions();
        let run = evaluator::Evaluator::new(&self.text, &self.tree, &functions, RenderLimits::default(), false);
        run.render_template(titles).map_err(|fault| self.add_error_position(&fault))
    }

    fn add_error_position(&self, fault: &evaluator::EvalError) -> Error {
        /// The length to which Go truncates a term in error messages.
        const TERM_LENGTH_MAX: usize = 20;
        let (line, column) = offset_to_line_and_column(&self.text, fault.at);
        let term = self.text.get(fault.begin..fault.end).unwrap_or_default().trim();
        let mut short: String = term.chars().take(TERM_LENGTH_MAX).collect();
        if short.len() < term.len() {
            short.push_str("...");
        }
        Error::Execute { line, column, term: short, why: fault.why.clone() }
    }
}

/// Converts a byte offset to a line number (from 1) and a byte column.
fn offset_to_line_and_column(text: &str, at: usize) -> (usize, usize) {
    let before = &text.as_bytes()[..at.min(text.len())];
    let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
    let begin = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    (line, before.len() - begin)
}
