//! `cargo xtask guards`: the fixed set of long tests that CI runs after `cargo xtask test`. Each covers something that
//! the short tests cannot reach, or a serious past bug.

use crate::sh::{cmd, output, say, target};
use crate::times::{Check, Times};
use crate::{compare, fuzz, programs, test};
use anyhow::{Context, Result, ensure};

pub(crate) const SPECIAL_BUILDS: [Check; 2] =
    [("check_fuzzers", check_fuzzers), ("check_simulated_network", check_simulated_network)];
/// The tests that follow [`DEBIAN_13`]. They run one at a time, because they have deadlines.
pub(crate) const TESTS: [Check; 8] = [
    ("sixty_replicas", || cluster("sixty_replicas_come_and_go")),
    ("second_vote", || cluster("another_managers_address_is_no_second_vote")),
    ("power_cut", || cluster("power_cuts_of_the_only_manager_lose_no_write")),
    ("nemesis", || cluster("nemesis")),
    ("bucket", || test::clusters(Some("everyday_backups_in_a_bucket"), true)),
    ("rebuild", || test::clusters(Some("everyday_repository_rebuilds_a_swarm"), true)),
    ("compare", || compare::run(&[COMPARED_SEEDS, "--fresh"])),
    ("regression_seeds", || programs::run_exactly(programs::build_test("seeds")?, "old_failures_stay_fixed", &[])),
];
pub(crate) const DEBIAN_13: Check = ("debian_13", || test::debian_13(None));
/// Every fourth seed is about a swarm, where Docker's own results depend on timing.
const COMPARED_SEEDS: &str = "^seed (1|2|3|5|6|7|9|10|11|13|14|15|17|18|19)$";
/// The flags of `tests/turmoil/src/launch.rs`.
const SIMULATED_FLAGS: &str = "--cfg tokio_unstable --cfg skep_simulated --cfg getrandom_backend=\"linux_getrandom\"";

/// Runs the guards, or those whose name contains `filter`. `debian_13::NAME` runs some checks of that guard.
pub(crate) fn run(filter: Option<&str>) -> Result<()> {
    if let Some(checks) = filter.and_then(|filter| filter.strip_prefix("debian_13::")) {
        return test::debian_13(Some(checks));
    }
    let all = [SPECIAL_BUILDS.as_slice(), &[DEBIAN_13], &TESTS].concat();
    let names: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
    ensure!(!select(&all, filter).is_empty(), "no such guard; there are: {}", names.join(", "));
    crate::setup::packages()?;
    let emulated = select(&[DEBIAN_13], filter);
    if !emulated.is_empty() {
        // This comes first, because the special builds lock cargo's target directory.
        programs::build_all()?;
    }
    let mut times = Times::default();
    // The emulator mostly uses one CPU, and so does making its image.
    times.with_background(&select(&SPECIAL_BUILDS, filter), &emulated)?;
    times.measure_each(&select(&TESTS, filter))?;
    say(&times.finish()?);
    Ok(())
}

fn select(guards: &[Check], filter: Option<&str>) -> Vec<Check> {
    guards.iter().copied().filter(|(name, _)| filter.is_none_or(|filter| name.contains(filter))).collect()
}

fn cluster(scenario: &str) -> Result<()> {
    let fixtures = test::debug_fixtures()?;
    programs::run_exactly(programs::build_test("cluster")?, &format!("docker_20_10::{scenario}"), &fixtures)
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
    let mut command = cmd("cargo", ["check", "--quiet", "--target", host]);
    command.args(arguments).arg("--target-dir").arg(target());
    crate::sh::run(command.env("RUSTFLAGS", flags).env("CARGO_INCREMENTAL", "0"))
}
