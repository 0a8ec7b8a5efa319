//! Clients of two versions that take turns on one stack.

use super::{Project, check_output};
use crate::everyday::common::{form, own};
use anyhow::Result;
use skep_conformance::{Lab, client};
use std::process::Command;

pub(super) fn records_no_release(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", include_str!("many_keys.yaml"))])?;
    project.succeeds("deploy --read-as stack", &["release 1,"])?;
    let mut older = Command::new(client::environment("SKEP_TEST_RELEASED_0_4"));
    older.envs(own(lab.node(1)).command(&[]).get_envs().filter_map(|(key, value)| Some((key, value?))));
    let output = older.arg("deploy").current_dir(&project.directory).output()?;
    check_output("deploy", &output, true, &["No service changes", "release 1,"]).map(drop)
}
