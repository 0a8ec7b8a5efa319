//! Tests a machine without a real-time clock battery, before its time is synchronized.

use crate::Scenario;
use crate::swarm::{all_ready, create_patiently, formed, logged, settled};
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Lab, Options};
use std::fs;
use std::os::unix::fs::PermissionsExt;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "a_manager_that_boots_in_the_wrong_year_comes_back",
    options: || Options::for_test(3),
    run: wrong_year,
    every_client: false,
}];

const FAKETIME: &str =
    "LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME_CACHE_DURATION=1 DONT_FAKE_MONOTONIC=1";

fn wrong_year(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let node = lab.node(3);
    let clock = node.scratch().join("clock");
    let program = node.scratch().join("skep");
    let skep = environment("SKEP_TEST_SKEP");
    fs::write(&program, format!("#!/bin/sh\n{FAKETIME} FAKETIME_TIMESTAMP_FILE={clock:?} exec {skep:?} \"$@\"\n"))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    node.set_program(&program);
    for year in ["2002", "2099"] {
        node.stop_daemon()?;
        fs::write(&clock, format!("@{year}-05-02 12:00:00"))?;
        node.start_daemon()?;
        let line = logged(node, &format!("this machine's clock says {year}-05-0"))?;
        ensure!(line.contains("'s says 20") && line.contains("set it"), "{line}");

        fs::write(&clock, "+0")?;
        // Its manager takes a write, and its agent a task.
        let service = format!("after{year}");
        create_patiently(node, &service, &["--constraint", "node.hostname==h3", "busybox", "sleep", "1000"])?;
        settled(node, &service, 1)?;
        all_ready(lab, 3)?;
    }
    Ok(())
}
