//! Go's `text/template`, as far as people type it: the language, its functions, and how Go prints values.
//! Pure: text and a [`Value`] in, text out. A template is foreign text, so it ends: by [`Limits`], and by
//! bounds on how deep it goes.

mod fields;
mod float;
mod functions;
mod parse;
mod print;
mod run;
mod scan;
mod shapes;
mod time;
mod value;

pub use functions::Functions;
pub use shapes::Shapes;
pub use time::{duration, go_time};
pub use value::{Field, Function, Map, Shown, Struct, Value};

use std::collections::BTreeSet;

/// Resource limits for running a template.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Bytes of the result, and of each text on the way to it.
    pub output_bytes: usize,
    /// Nodes, commands and rounds of loops.
    pub steps: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { output_bytes: 64 << 20, steps: 10_000_000 }
    }
}

/// Why a template has no result, in Go's words.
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
    tree: parse::Tree,
    functions: Functions,
}

impl Template {
    /// Parses a template that may call these functions.
    ///
    /// # Errors
    /// The first fault of the text.
    pub fn parse(text: &str, functions: Functions) -> Result<Self, Error> {
        let fault = |(at, why): (usize, String)| Error::Parse { line: place(text, at).0, why };
        let tokens = scan::tokens(text).map_err(fault)?;
        let tree = parse::parse(&tokens, text.len(), &|name| functions.get(name).is_some()).map_err(fault)?;
        Ok(Self { text: text.to_owned(), tree, functions })
    }

    /// The fields of its data that the template names, and `.` if it takes all of the data somewhere.
    pub fn fields(&self) -> BTreeSet<&str> {
        fields::named(&self.tree)
    }

    /// Fills the template in.
    ///
    /// # Errors
    /// The template names what is not there, or calls a function with what it does not take.
    pub fn render(&self, data: &Value) -> Result<String, Error> {
        self.render_within(data, Limits::default())
    }

    /// The same, where a key that a map does not have is an error, and not `<no value>`.
    ///
    /// # Errors
    /// As [`Self::render`].
    pub fn render_strictly(&self, data: &Value) -> Result<String, Error> {
        let run = run::Run::new(&self.text, &self.tree, &self.functions, Limits::default(), true);
        run.fill(data).map_err(|fault| self.located(&fault))
    }

    /// The same, with limits of one's own.
    ///
    /// # Errors
    /// As [`Self::render`], and a limit that is reached.
    pub fn render_within(&self, data: &Value, limits: Limits) -> Result<String, Error> {
        let run = run::Run::new(&self.text, &self.tree, &self.functions, limits, false);
        run.fill(data).map_err(|fault| self.located(&fault))
    }

    /// Fills the template in for a table's first line: each field of the data holds its column's title.
    ///
    /// # Errors
    /// As [`Self::render`].
    pub fn render_headers(&self, titles: &Value) -> Result<String, Error> {
        let functions = functions::of_headers();
        let run = run::Run::new(&self.text, &self.tree, &functions, Limits::default(), false);
        run.fill(titles).map_err(|fault| self.located(&fault))
    }

    fn located(&self, fault: &run::Fault) -> Error {
        /// Go cuts the term in its messages here.
        const TERM_LETTERS_MAX: usize = 20;
        let (line, column) = place(&self.text, fault.at);
        let term = self.text.get(fault.begin..fault.end).unwrap_or_default().trim();
        let mut short: String = term.chars().take(TERM_LETTERS_MAX).collect();
        if short.len() < term.len() {
            short.push_str("...");
        }
        Error::Execute { line, column, term: short, why: fault.why.clone() }
    }
}

/// Line from one, and bytes within it.
fn place(text: &str, at: usize) -> (usize, usize) {
    let before = &text.as_bytes()[..at.min(text.len())];
    let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
    let begin = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    (line, before.len() - begin)
}
