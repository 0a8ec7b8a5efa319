//! `cargo xtask guards`: the fixed set of long tests that CI runs after `cargo xtask test`. Each covers something that
//! the short tests cannot reach, or a serious past bug.

use crate::architecture::Architecture;
use crate::sh::{cmd, output, say, target};
use crate::times::Times;
use crate::{compare, fuzz, guest, programs, test};
use anyhow::{Context, Result, ensure};

/// A guard's name and the function that runs it.
type Guard = (&'static str, fn() -> Result<()>);

const SPECIAL_BUILDS: [Guard; 2] =
    [("check_fuzzers", check_fuzzers), ("check_simulated_network", check_simulated_network)];
/// The guards that are tests. They run one at a time, because they have deadlines.
const TESTS: [Guard; 7] = [
    (DEBIAN_13, || test::debian_13(None)),
    ("sixty_replicas", || cluster("sixty_replicas_come_and_go")),
    ("second_vote", || cluster("another_managers_address_is_no_second_vote")),
    ("power_cut", || cluster("power_cuts_of_the_only_manager_lose_no_write")),
    ("nemesis", || cluster("nemesis")),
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
    let names: Vec<&str> = SPECIAL_BUILDS.iter().chain(&TESTS).map(|(name, _)| *name).collect();
    ensure!(names.iter().any(|name| is_chosen(name)), "no such guard; there are: {}", names.join(", "));
    let mut times = Times::default();
    let mut run_chosen = |guards: &[Guard]| {
        guards.iter().filter(|(name, _)| is_chosen(name)).try_for_each(|(name, guard)| {
            say(name);
            times.measure(name, guard).map(drop)
        })
    };
    crate::setup::packages()?;
    std::thread::scope(|scope| {
        // Building the image waits for downloads and uses one CPU. If it fails, its guard retries once.
        let image =
            || guest::image(Architecture::Amd64).inspect_err(|error| println!("the image of Debian 13: {error:#}"));
        let _joined_by_the_scope = is_chosen(DEBIAN_13).then(|| scope.spawn(image));
        run_chosen(&SPECIAL_BUILDS)
    })?;
    run_chosen(&TESTS)?;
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
    let mut command = cmd("cargo", ["check", "--quiet", "--target", host]);
    command.args(arguments).arg("--target-dir").arg(target());
    crate::sh::run(command.env("RUSTFLAGS", flags).env("CARGO_INCREMENTAL", "0"))
}
