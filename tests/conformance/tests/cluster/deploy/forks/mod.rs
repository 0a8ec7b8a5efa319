//! Forks, rehearsals and drills.

mod faults;
mod postgresql;
mod preview;
mod verdicts;

use super::Project;
use crate::Scenario;
use crate::everyday::common::{own, shell};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Options, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "fork_has_the_data_and_no_way_out",
        options: || Options::for_test(2),
        run: |lab| preview::from_creation_to_expiry(lab),
        every_client: false,
    },
    Scenario {
        name: "fork_by_an_identity",
        options: || Options::for_test(1),
        run: |lab| preview::by_an_identity(lab),
        every_client: false,
    },
    Scenario {
        name: "fork_outlives_kills_or_leaves_nothing",
        options: || Options::for_test(3).images(600),
        run: |lab| faults::kills_and_a_full_disk(lab),
        every_client: false,
    },
    Scenario {
        name: "fork_rehearses_and_drills_postgresql",
        options: || Options::for_test(1),
        run: |lab| postgresql::rehearsals_and_drills(lab),
        every_client: false,
    },
    Scenario {
        name: "fork_takes_its_copy_to_another_node",
        options: || Options::for_test(2),
        run: |lab| verdicts::copy_follows_new_constraints(lab),
        every_client: false,
    },
    Scenario {
        name: "fork_fails_as_production_would",
        options: || Options::for_test(1),
        run: |lab| verdicts::fail_as_production_would(lab),
        every_client: false,
    },
];

impl Project<'_> {
    /// Runs a shell script in a task, and returns its output.
    fn exec(&self, task: &str, script: &str) -> Result<String> {
        Ok(own(self.manager).ok(&["exec", task, "sh", "-ec", script])?.trim().to_owned())
    }
}

/// Waits until no list and no node has a trace of the forks whose names contain `name`.
fn wait_until_gone(lab: &Lab, project: &Project<'_>, name: &str) -> Result<()> {
    wait::until("the removal of the fork", || {
        for list in ["stack ls", "secret ls", "config ls", "network ls", "volume ls --swarm"] {
            let listed = project.succeeds(list, &[])?;
            ensure!(!listed.contains(name), "{listed}");
        }
        for node in lab.nodes() {
            let files = shell(node, "find /var/lib/skep/volumes -maxdepth 2")?;
            let left = files + &node.ok(&["images"])? + &node.ok(&["ps", "--all"])?;
            ensure!(!left.contains(name) && !left.contains(".snapshot") && !left.contains("Paused"), "{left}");
        }
        Ok(())
    })
}
