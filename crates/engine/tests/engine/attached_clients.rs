//! Tests of attached clients that do not read or have disconnected.

use crate::machine::{Machine, shell, spec, until};
use skep_engine::container::{AttachOptions, RemoveOptions};
use skep_model::id::ContainerId;
use std::cell::Cell;

/// More clients than can be attached at once.
const MANY: usize = 300;
/// Allowance for the engine's own short-lived connections.
const OWN_MAX: usize = 5;
/// Number of unchanged polls after which a log counts as no longer growing.
const SAME_LOOKS: u32 = 40;

fn all() -> AttachOptions {
    AttachOptions { stream: true, stdin: true, stdout: true, stderr: true, ..Default::default() }
}

/// Counts the open descriptors of the container's shim.
fn descriptors(machine: &Machine, id: &ContainerId) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", machine.shim_of(id))).unwrap().count()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_left_a_silent_container_keep_nothing_of_it() {
    let machine = Machine::new().await;
    let mut silent = spec(&["sleep", "1000"]);
    silent.config.open_stdin = true;
    let id = machine.start(silent).await;
    let before = descriptors(&machine, &id);
    for _ in 0..MANY {
        drop(machine.engine.attach_to_container(&id.0, all()).await.unwrap());
    }
    until(|| descriptors(&machine, &id) <= before + OWN_MAX).await;
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_read_holds_up_no_removal() {
    let machine = Machine::new().await;
    let id = machine.start(shell("exec yes")).await;
    let attached = machine.engine.attach_to_container(&id.0, all()).await.unwrap();
    // The shim stops logging output until the client reads some.
    let log = machine.engine.inspect_container(&id.0).unwrap().log_path.clone();
    let seen = Cell::new((0, 0));
    until(|| {
        let length = std::fs::metadata(&log).unwrap().len();
        let (before, looks) = seen.get();
        seen.set((length, if length == before { looks + 1 } else { 0 }));
        looks > SAME_LOOKS
    })
    .await;
    machine.engine.remove_container(&id.0, RemoveOptions { force: true, volumes: false }).await.unwrap();
    drop(attached);
    machine.nothing_remains(&id).await;
    machine.close().await;
}
