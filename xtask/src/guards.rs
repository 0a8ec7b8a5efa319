//! `cargo xtask guards`: the fixed set of long tests that CI runs after `cargo xtask test`. Each covers something that
//! the short tests cannot reach, or a serious past bug.

use crate::sh::{cmd, output, say, target};
use crate::times::Times;
use crate::{compare, fuzz, programs, test};
use anyhow::{Context, Result, ensure};

/// A guard's name and the function that runs it.
type Guard = (&'static str, fn() -> Result<()>);

const SPECIAL_BUILDS: [Guard; 2] =
    [("check_fuzzers", check_fuzzers), ("check_simulated_network", check_simulated_network)];
/// The tests that follow [`DEBIAN_13`]. They run one at a time, because they have deadlines.
const TESTS: [Guard; 8] = [
    ("sixty_replicas", || cluster("sixty_replicas_come_and_go")),
    ("second_vote", || cluster("another_managers_address_is_no_second_vote")),
    ("power_cut", || cluster("power_cuts_of_the_only_manager_lose_no_write")),
    ("nemesis", || cluster("nemesis")),
    ("bucket", || test::clusters(Some("everyday_backups_in_a_bucket"), true)),
    ("rebuild", || test::clusters(Some("everyday_repository_rebuilds_a_swarm"), true)),
    ("compare", || compare::run(&[COMPARED_SEEDS, "--fresh"])),
    ("regression_seeds", || programs::run_exactly(&programs::build_test("seeds")?, "old_failures_stay_fixed", &[])),
];
const DEBIAN_13: &str = "debian_13";
/// Every fourth seed is about a swarm, where Docker's own results depend on timing.
const COMPARED_SEEDS: &str = "^seed (1|2|3|5|6|7|9|10|11|13|14|15|17|18|19)$";
/// The flags of `tests/turmoil/src/launch.rs`.
const SIMULATED_FLAGS: &str = "--cfg tokio_unstable --cfg skep_simulated --cfg getrandom_backend=\"linux_getrandom\"";

/// Runs the guards, or those whose name contains `filter`. `debian_13::NAME` runs some checks of that guard.
pub(crate) fn run(filter: Option<&str>) -> Result<()> {
    if let Some((DEBIAN_13, checks)) = filter.and_then(|filter| filter.split_once("::")) {
        return test::debian_13(Some(checks));
    }
    let is_chosen = |name: &str| filter.is_none_or(|filter| name.contains(filter));
    let names: Vec<&str> = SPECIAL_BUILDS.iter().chain(&TESTS).map(|(name, _)| *name).chain([DEBIAN_13]).collect();
    ensure!(names.iter().any(|name| is_chosen(name)), "no such guard; there are: {}", names.join(", "));
    let run_chosen = |guards: &[Guard], times: &mut Times| {
        guards.iter().filter(|(name, _)| is_chosen(name)).try_for_each(|(name, guard)| {
            say(name);
            times.measure(name, guard).map(drop)
        })
    };
    crate::setup::packages()?;
    // This comes first, because the special builds lock cargo's target directory.
    let guest_checks = is_chosen(DEBIAN_13).then(|| test::debian_13_command(None)).transpose()?;
    let mut times = Times::default();
    let mut build_times = Times::default();
    std::thread::scope(|scope| {
        // The emulator mostly uses one CPU, and so does making its image.
        let builds = scope.spawn(|| run_chosen(&SPECIAL_BUILDS, &mut build_times));
        if let Some(command) = guest_checks {
            say(DEBIAN_13);
            times.measure(DEBIAN_13, || test::run_on_debian_13(command))?;
        }
        builds.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    times.append(build_times);
    run_chosen(&TESTS, &mut times)?;
    say(&times.finish()?);
    Ok(())
}

fn cluster(scenario: &str) -> Result<()> {
    let fixtures = test::debug_fixtures()?;
    programs::run_exactly(&programs::build_test("cluster")?, &format!("docker_20_10::{scenario}"), &fixtures)
}

fn check_fuzzers() -> Result<()> {
    fuzz::copy_lock_file()?;
    // Without its default feature, libFuzzer's C++ is not compiled.
    check("--cfg fuzzing", &["--manifest-path", "fuzz/Cargo.toml", "--no-default-features", "--bins"])
}

fn check_simulated_network() -> Result<()> {
    // ring's C code is compiled even for a check; unoptimised it takes a fraction of the time.
    let unoptimised = "--config=profile.dev.package.ring.opt-level=0";
    check(SIMULATED_FLAGS, &[unoptimised, "--locked", "--workspace", "--bin", "skep-turmoil"])
}

/// Runs `cargo check` with other compiler flags. With `--target` the flags do not apply to build scripts and macros,
/// so cargo reuses those of the tests' build, and leaves that build as it is.
fn check(flags: &str, arguments: &[&str]) -> Result<()> {
    let version = output(&mut cmd("rustc", ["-vV"]))?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: ")).context("rustc -vV names no host")?;
    // The low priority leaves the CPUs to a test that runs at the same time.
    let mut command = cmd("nice", ["-n19", "cargo", "check", "--quiet", "--target", host]);
    command.args(arguments).arg("--target-dir").arg(target());
    crate::sh::run(command.env("RUSTFLAGS", flags).env("CARGO_INCREMENTAL", "0"))
}
