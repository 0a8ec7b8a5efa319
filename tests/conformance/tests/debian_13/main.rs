//! skep's Debian package on an emulated Debian 13 with systemd, cgroup v2, AppArmor and IPVS. The guest is a worker
//! in a swarm whose other nodes run natively. A boot is expensive, so all checks share one and run in order. The
//! guest's image determines whether it is an x86-64 or an arm64 machine.

#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod apparmor;
mod arm64;
mod lease;
mod limits;
mod mesh;
mod reboot;
mod requests;
mod restart;

use anyhow::{Context, Result, anyhow};
use libtest_mimic::{Arguments, Trial};
use skep_conformance::client::environment;
use skep_conformance::{Cli, Client, Guest, Lab, Options};
use std::sync::{Arc, Mutex};
use std::time::Instant;

type Check = fn(&mut World) -> Result<()>;

const CHECKS: [(&str, Check); 4] = [
    ("limits", limits::run),
    ("apparmor", apparmor::run),
    ("mesh_with_ipvs", mesh::run),
    ("restart_of_the_unit", restart::run),
];
/// These share images with the native nodes.
const AMD64_CHECKS: &[(&str, Check)] = &[("lease", lease::run), ("reboot", reboot::run)];
const ARM64_CHECKS: &[(&str, Check)] = &[("processes", arm64::processes), ("mixed_swarm", arm64::mixed_swarm)];

/// The guest, and the lab with the manager `h1` and the worker `h2`. The guest is dropped first.
struct World {
    guest: Guest,
    lab: Lab,
}

fn main() -> Result<()> {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    // The first check boots it; a filter that matches none boots nothing.
    let world: Arc<Mutex<Option<Result<World>>>> = Arc::default();
    let is_arm64 = Guest::is_arm64_image(&environment("SKEP_TEST_GUEST"))?;
    let checks = CHECKS.iter().chain(if is_arm64 { ARM64_CHECKS } else { AMD64_CHECKS });
    let trials = checks.map(|&(name, check)| {
        let world = Arc::clone(&world);
        Trial::test(name, move || {
            let mut world = world.lock().map_err(|_| "an earlier check panicked")?;
            let world = match world.get_or_insert_with(World::start) {
                Ok(world) => world,
                // The long text is shown once.
                Err(error) => return Err(format!("{:#}", std::mem::replace(error, anyhow!("no guest"))).into()),
            };
            let result = timed(name, || check(world));
            Ok(result.map_err(|error| format!("{error:#}\n\n{}\n{}", world.guest.log(), world.lab.node(1).log()))?)
        })
    });
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    drop(world);
    conclusion.exit()
}

impl World {
    fn start() -> Result<Self> {
        let lab = Lab::up(&Options::for_test(2))?;
        // A busy emulator must not be declared down. Nor can a missed heartbeat then stand in for an orderly shutdown.
        lab.form_swarm(1, &["--dispatcher-heartbeat", "60s"])?;
        let guest = timed("boot", || Guest::boot(&lab, &environment("SKEP_TEST_GUEST"), Client::debian_docker()))?;
        let prepare = || {
            if guest.is_arm64() {
                timed("the archive", || arm64::try_archive(&guest))?;
            }
            guest.install(&environment("SKEP_TEST_RELEASE"))?;
            import_busybox(&guest)?;
            guest.join(lab.node(1))
        };
        timed("install and join", prepare).with_context(|| guest.log())?;
        Ok(Self { guest, lab })
    }
}

/// Imports the image `busybox` for the guest's architecture.
fn import_busybox(guest: &Guest) -> Result<()> {
    let tar = environment("SKEP_TEST_GUEST_BUSYBOX_TAR");
    guest.ok(&["import", "-c", "CMD [\"sh\"]", &tar.to_string_lossy(), "busybox:latest"]).map(drop)
}

/// Runs a step and prints its time.
#[expect(clippy::print_stdout, reason = "times are part of the report")]
fn timed<T>(name: &str, step: impl FnOnce() -> T) -> T {
    let begin = Instant::now();
    let result = step();
    println!("\n{:>7.1} s  {name}", begin.elapsed().as_secs_f64());
    result
}

/// Runs a client command whose arguments are separated by spaces.
fn docker(cli: &Cli, line: &str) -> Result<String> {
    cli.ok(&line.split_whitespace().collect::<Vec<_>>())
}

/// Runs a client command with `sh -c script` appended.
fn docker_sh(cli: &Cli, line: &str, script: &str) -> Result<String> {
    cli.ok(&line.split_whitespace().chain(["sh", "-c", script]).collect::<Vec<_>>())
}
