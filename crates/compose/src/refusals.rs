//! Collects the reasons why a file cannot be deployed, so that the user sees them all at once.

use crate::error::{Error, Result, SourcePosition};
use crate::schema_types::DeploymentTarget;
use std::collections::BTreeSet;
use std::fmt;

/// Maximum number of refusals that are printed.
const SHOWN_MAX: usize = 100;

/// The refusals of a project. They are printed one per line, in the order of the file.
#[derive(Debug, Clone, Default)]
pub struct Refusals(BTreeSet<(Option<SourcePosition>, String)>);

impl Refusals {
    /// Adds a refusal, which is printed as `POSITION: REASON: ADVICE`. `advice` says what to write instead.
    pub fn add(&mut self, position: &SourcePosition, reason: impl fmt::Display, advice: impl fmt::Display) {
        self.add_error(Error::at_position(position, format!("{reason}: {advice}")));
    }

    /// Adds an error, or all the refusals that it holds.
    pub fn add_error(&mut self, error: Error) {
        match error {
            Error::Several(errors) => errors.into_iter().for_each(|error| self.add_error(error)),
            Error::At { position, message } => self.0.extend([(Some(position), message)]),
            other => self.0.extend([(None, other.to_string())]),
        }
    }

    /// Returns the value of `result`, or adds its error.
    pub fn keep<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.add_error(error)).ok()
    }

    /// Keeps an error for later if `purpose` reports all refusals at once, and otherwise returns it.
    pub(crate) fn defer_for(&mut self, purpose: DeploymentTarget, result: Result<()>) -> Result<()> {
        if purpose != DeploymentTarget::ComposeStack {
            return result;
        }
        self.keep(result);
        Ok(())
    }

    /// Drops the refusals at `position`, which are only consequences of another one.
    pub(crate) fn forget_at(&mut self, position: &SourcePosition) {
        self.0.retain(|(at, _)| at.as_ref() != Some(position));
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// # Errors
    /// There is a refusal.
    pub fn into_result(self) -> Result<()> {
        let hidden = self.0.len().saturating_sub(SHOWN_MAX);
        let mut errors = Vec::new();
        for (position, message) in self.0.into_iter().take(SHOWN_MAX) {
            errors.push(match position {
                Some(position) => Error::At { position, message },
                None => Error::Whole(message),
            });
        }
        if hidden > 0 {
            errors.push(Error::Whole(format!("and {hidden} more")));
        }
        if errors.len() > 1 { Err(Error::Several(errors)) } else { errors.pop().map_or(Ok(()), Err) }
    }
}
