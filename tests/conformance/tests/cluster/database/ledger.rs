//! The rows that the databases have acknowledged.

use crate::everyday::common::shell;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node};
use std::collections::{BTreeMap, BTreeSet};

/// Directory of each node in which its tasks note the rows.
pub(super) const DIRECTORY: &str = "/var/lib/acknowledged";

const UUID_LENGTH: usize = 36;

pub(super) type Rows = BTreeSet<String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Database {
    Postgres,
    Sqlite,
}

impl Database {
    pub(super) const BOTH: [Self; 2] = [Self::Postgres, Self::Sqlite];

    pub(super) fn image(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Sqlite => "sqlite",
        }
    }

    /// Lists its volumes as they are named in the stack. Each is mounted at `/NAME`.
    pub(super) fn volumes(self) -> &'static [&'static str] {
        match self {
            Self::Postgres => &["data", "wal"],
            Self::Sqlite => &["lite"],
        }
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    acknowledged: BTreeMap<Database, Rows>,
    given_up: Rows,
}

impl Ledger {
    /// Reads the notes of the first replica on all nodes, and returns the rows that the database must have now.
    pub(super) fn owed(&mut self, lab: &Lab, database: Database) -> Result<Rows> {
        let known = self.acknowledged.entry(database).or_default();
        for node in lab.nodes() {
            known.extend(noted_on(node, database)?);
        }
        Ok(known.difference(&self.given_up).cloned().collect())
    }

    /// The operator has accepted the loss of these rows.
    pub(super) fn give_up(&mut self, rows: Rows) {
        self.given_up.extend(rows);
    }

    pub(super) fn acknowledged_count(&self) -> usize {
        self.acknowledged.values().map(Rows::len).sum()
    }

    pub(super) fn given_up_count(&self) -> usize {
        self.given_up.len()
    }
}

/// Reads the rows that the first replica has acknowledged while it ran on `node`.
pub(super) fn noted_on(node: &Node, database: Database) -> Result<Rows> {
    let file = format!("{DIRECTORY}/{}.1", database.image());
    let noted = shell(node, &format!("if [ -f {file} ]; then cat {file}; fi"))?;
    // A kill may have cut a line.
    Ok(noted.lines().filter(|row| row.len() == UUID_LENGTH).map(str::to_owned).collect())
}

pub(super) fn check_contains(what: &str, found: &Rows, owed: &Rows) -> Result<()> {
    let lost = owed.difference(found).count();
    ensure!(lost == 0, "{what} lacks {lost} of {} acknowledged rows, and has {}", owed.len(), found.len());
    Ok(())
}
