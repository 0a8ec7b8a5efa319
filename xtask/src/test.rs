//! `cargo xtask test`: unit and integration tests, the simulation, stock clients against a running daemon, multi-host
//! clusters, and with `--all` the virtual machines.

use crate::architecture::Architecture;
use crate::fixtures::{self, Fixtures};
use crate::sh::{cmd, say, target};
use crate::times::{Check, Times};
use crate::{cross, guest, images, programs, release, released, sdk, setup, unpack, vm};
use anyhow::{Context, Result, bail};
use std::path::PathBuf;
use std::time::Duration;

/// Number of simulation seeds in a full run. A normal run uses only the seeds of the simulation's own tests.
const SIMULATION_SEEDS: u64 = 500;
/// Number of simulated network runs, a few seconds each, and of seeds that run twice to check determinism.
const TURMOIL_SEEDS: &str = "8";
const TURMOIL_TWICE_SEEDS: &str = "2";
/// Memory of the virtual machine: enough for a few hosts with their containers and all files they write.
const STOCK_KERNEL_MEMORY_MIB: u32 = 6144;
/// Timeout for the stock kernel tests. Emulation is ten to twenty times slower.
const STOCK_KERNEL_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// The deadlines of the lab are multiplied by this for the emulated Debian 13.
const EMULATOR_TIMEOUT_FACTOR: &str = "4";
/// Number of test binaries run in parallel. A single one leaves two CPUs idle for a third of the time.
const UNITS_AT_ONCE: usize = 2;
/// Unit tests that run with `--all`, with `cargo xtask units`, or when a filter is given.
const LONG_UNITS: [&str; 3] = ["old_failures_stay_fixed", "planted_bugs_are_found", "texts_that_try_to_take_long"];
/// The tests for every change.
pub(crate) const SHORT_TESTS: [Check; 3] = [
    ("units", || units(None, false, UNITS_AT_ONCE)),
    ("clients", || clients(None, false)),
    ("clusters", || clusters(None, false)),
];
/// The name suffixes of the two upgrade scenarios of each released version.
const UPGRADE_ORDERS: [&str; 2] = ["leader_first", "leader_last"];
const CONSOLE_SCENARIOS: [&str; 2] = ["docker_20_10::console_in_chromium", "docker_20_10::console_explains_last_night"];
const BROWSER: &[(&str, &str)] =
    &[("chromium", "/usr/bin/chromium"), ("fonts-dejavu-core", "/usr/share/fonts/truetype/dejavu")];
/// Further scenarios that need the released version in their name.
const BESIDE_RELEASES: [&str; 9] = [
    "docker_20_10::access_keeps_the_keys_and_releases_of_0_4",
    "docker_20_10::access_with_a_client_of_0_4",
    "docker_20_10::dead_node_beside_0_3",
    "docker_20_10::deploy_is_unchanged_for_a_client_of_0_4",
    "docker_20_10::everyday_backups_beside_0_3",
    "docker_20_10::everyday_certificates_from_0_3",
    "docker_20_10::everyday_destination_beside_0_4",
    "docker_20_10::link_is_switched_on_after_0_4",
    "docker_20_10::upgraded_from_0_3_with_volumes",
];
const TRAEFIK_SCENARIO: &str = "skep::tools_real_traefik";
const BUCKET_SCENARIOS: [&str; 2] =
    ["docker_20_10::everyday_backups_in_a_bucket", "docker_20_10::everyday_repository_rebuilds_a_swarm"];
/// Long scenarios, each with the packages that only it needs.
const OWN_PACKAGES: [(&str, &[(&str, &str)]); 4] = [
    (CONSOLE_SCENARIOS[0], BROWSER),
    (CONSOLE_SCENARIOS[1], BROWSER),
    ("docker_20_10::everyday_routes_in_a_browser", &[("chromium", "/usr/bin/chromium")]),
    ("docker_20_10::monitoring_by_prometheus", &[("prometheus", "/usr/bin/promtool")]),
];
/// The script for the stock kernel. Tests containers on cgroup v2 and encryption, then with IPVS: netd on one and on
/// several hosts, the takeover from Docker, and clusters. `$5` is the filter.
const STOCK_KERNEL_SCRIPT: &str = "code=0
\"$1\" ${5:+\"$5\"} || code=1
\"$2\" --include-ignored --skip netd_process ${5:+\"$5\"} || code=1
export SKEP_TEST_BALANCER=ipvs
other_modules='--skip bridge:: --skip dns:: --skip filters:: --skip host_network:: --skip repair::'
\"$3\" --include-ignored --skip netd_process $other_modules ${5:+\"$5\"} || code=1
modprobe -a veth vxlan br_netfilter
export SKEP_TEST_TIMEOUT_FACTOR=8
# Docker's ingress namespace inherits this from the first namespace, in which its daemon does not run here.
echo 1 >/proc/sys/net/ipv4/ip_forward
\"$1\" --ignored ${5:+\"$5\"} || code=1
echo 0 >/proc/sys/net/ipv4/ip_forward
scenarios='the_readme dual_stack course_8_networks open_connections twenty_services_of_ten_tasks
dead_node_leaves_mesh_and_vip_and_resets_connections link_
a_storm_leaves_no_difference a_cut_link_and_dead_managers_hurt_nobody_else a_hostile_container_hurts_nobody_else'
# One cluster keeps both emulated processors busy.
for scenario in ${5:-$scenarios}; do
  \"$4\" \"docker_20_10::$scenario\" --test-threads 1 --skip _0_4 || code=1
done
exit $code";

/// Runs all tests, or those whose name contains `filter`. With `all`, includes the long ones.
pub(crate) fn run(filter: Option<&str>, all: bool) -> Result<()> {
    let mut times = Times::default();
    if times.measure("build and fixtures", prepare)? {
        if filter.is_none() && !all {
            times.measure_each(&SHORT_TESTS)?;
        } else {
            run_selection(&mut times, filter, all)?;
        }
    }
    say(&times.finish()?);
    Ok(())
}

fn run_selection(times: &mut Times, filter: Option<&str>, all: bool) -> Result<()> {
    times.measure("units", || units(filter, all, UNITS_AT_ONCE))?;
    if filter.is_none() {
        times.measure("simulation", || simulation(1, SIMULATION_SEEDS))?;
        times.measure("simulated network", || {
            turmoil(&["--seeds", TURMOIL_SEEDS])?;
            turmoil(&["--twice", "--from", "500", "--seeds", TURMOIL_TWICE_SEEDS])
        })?;
    }
    times.measure("clients", || clients(filter, all))?;
    times.measure("clusters", || clusters(filter, all))?;
    if all {
        times.measure("stock kernel", || on_stock_kernel(filter))?;
        times.measure("Debian 13", || debian_13(filter))?;
        times.measure("arm64", || on_arm64(filter))?;
    }
    Ok(())
}

/// Builds skep and the fixtures in parallel. The fixtures use one core and wait for downloads.
pub(crate) fn prepare() -> Result<()> {
    setup::packages()?;
    say("building skep and all tests");
    std::thread::scope(|scope| {
        let build = scope.spawn(|| programs::build_all().map(drop));
        fixtures::prepare()?;
        build.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs the tests that need no daemon, including the simulation's, with `at_once` binaries in parallel.
pub(crate) fn units(filter: Option<&str>, all: bool, at_once: usize) -> Result<()> {
    setup::packages()?;
    let programs: Vec<_> = programs::build_all()?.iter().filter(|program| !program.has_scenarios()).collect();
    say("unit and integration tests");
    let skipped = LONG_UNITS.iter().filter(|_| !all && filter.is_none()).flat_map(|name| ["--skip", name]);
    programs::run(&programs, &filter.into_iter().chain(skipped).collect::<Vec<_>>(), at_once)
}

/// Runs the tests of stock clients against a running daemon.
pub(crate) fn clients(filter: Option<&str>, all: bool) -> Result<()> {
    let mut more = Vec::new();
    if filter.map_or(all, |filter| TRAEFIK_SCENARIO.contains(filter)) {
        more.extend(unpack::traefik()?.map(|program| ("SKEP_TEST_TRAEFIK".to_owned(), program.display().to_string())));
    }
    conformance("clients", "stock clients against a running daemon", (filter, all), Build::Debug, &more)
}

/// Runs the multi-host cluster tests.
pub(crate) fn clusters(filter: Option<&str>, all: bool) -> Result<()> {
    let is_run = |name: &str| filter.map_or(all, |filter| name.contains(filter));
    for (_, packages) in OWN_PACKAGES.iter().filter(|(name, _)| is_run(name)) {
        setup::install(packages)?;
    }
    let mut more = Vec::new();
    for (version, commit) in released::RELEASES {
        let is_upgraded =
            UPGRADE_ORDERS.iter().any(|order| is_run(&format!("docker_20_10::upgraded_from_{version}_{order}")));
        if is_upgraded || BESIDE_RELEASES.into_iter().any(|name| name.contains(version) && is_run(name)) {
            more.push((format!("SKEP_TEST_RELEASED_{version}"), released::program(commit)?.display().to_string()));
        }
    }
    if CONSOLE_SCENARIOS.into_iter().any(is_run) {
        setup::packages()?;
        more.push(("SKEP_TEST_CONSOLE_MODULES".to_owned(), sdk::console_modules()?.display().to_string()));
    }
    if BUCKET_SCENARIOS.into_iter().any(is_run) {
        more.extend(unpack::minio()?.map(|program| ("SKEP_TEST_MINIO".to_owned(), program.display().to_string())));
    }
    conformance("cluster", "clusters of machines", (filter, all), Build::Debug, &more)
}

/// Runs one client or cluster scenario with its fault repeated `rounds` times. The aim is to catch rare failures, so a
/// failure is not retried.
pub(crate) fn rounds(test: &str, scenario: &str, rounds: u32) -> Result<()> {
    let more = [("SKEP_TEST_ROUNDS".into(), rounds.to_string()), ("SKEP_TEST_STRICT".into(), "1".into())];
    conformance(test, scenario, (Some(scenario), true), Build::Release, &more)
}

/// Runs the attack tests on the cluster port, with `tries` attempts of each kind.
pub(crate) fn attacks(tries: u32) -> Result<()> {
    let args = ["test", "--locked", "--quiet", "--package", "skep-manager", "--test", "hostile"];
    crate::sh::run(cmd("cargo", args).env("SKEP_TEST_TRIES", tries.to_string()))
}

/// The build profile of the skep binary under test.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Build {
    Debug,
    /// The release build, for scenarios that measure the cost of a fault, run many rounds or are emulated.
    Release,
}

fn conformance(
    test: &str,
    what: &str,
    (filter, all): (Option<&str>, bool),
    build: Build,
    more: &[(String, String)],
) -> Result<()> {
    let fixtures = with_skep(build)?;
    say(what);
    let mut command = programs::build_test(test)?.command();
    command.args(all.then_some("--include-ignored")).args(filter);
    crate::sh::run(command.envs(fixtures).envs(more.iter().cloned()))
}

/// Prepares the fixtures with the debug build of skep.
pub(crate) fn debug_fixtures() -> Result<Fixtures> {
    with_skep(Build::Debug)
}

/// Prepares the fixtures, and adds the binary under test and its release packages.
fn with_skep(build: Build) -> Result<Fixtures> {
    let mut fixtures = fixtures::prepare()?;
    programs::build_all()?;
    let skep = match (given_binary("SKEP_TEST_SKEP")?, build) {
        (Some(skep), _) => skep,
        (None, Build::Debug) => target().join("debug/skep"),
        (None, Build::Release) => release::build()?,
    };
    fixtures.extend([("SKEP_TEST_RELEASE", release::for_tests(&skep)?), ("SKEP_TEST_SKEP", skep)]);
    Ok(fixtures)
}

/// Returns the binary that `variable` names. It saves a release build, which takes longer than the tests that need it.
fn given_binary(variable: &str) -> Result<Option<PathBuf>> {
    let Some(path) = std::env::var_os(variable) else { return Ok(None) };
    let path = std::fs::canonicalize(&path).with_context(|| format!("{variable}={}", path.display()))?;
    say(&format!("testing {}, and not a build of this tree", path.display()));
    Ok(Some(path))
}

/// Runs the tests for Debian's own kernel, in a virtual machine.
pub(crate) fn on_stock_kernel(filter: Option<&str>) -> Result<()> {
    vm::prepare()?;
    // Five unoptimised nodes need more than the two emulated processors, and then miss each other's heartbeats.
    let mut fixtures = with_skep(Build::Release)?;
    fixtures.push(("SKEP_TEST_SCRATCH", vm::SCRATCH.into()));
    let mut script: Vec<String> = ["sh", "-c", STOCK_KERNEL_SCRIPT, "sh"].map(str::to_owned).into();
    for name in ["stock_kernel", "encrypted", "netd", "cluster"] {
        script.push(programs::build_test(name)?.executable.to_string_lossy().into_owned());
    }
    say("tests on Debian's stock kernel");
    let mut environment: Vec<_> =
        fixtures.into_iter().map(|(name, path)| (name.to_owned(), path.to_string_lossy().into_owned())).collect();
    let shows = std::env::var("SKEP_TEST_SHOW_COMMANDS").ok();
    environment.extend(shows.map(|value| ("SKEP_TEST_SHOW_COMMANDS".to_owned(), value)));
    let command: Vec<String> = script.into_iter().chain(filter.map(str::to_owned)).collect();
    let job = vm::Job {
        command: &command,
        environment: &environment,
        memory_mib: STOCK_KERNEL_MEMORY_MIB,
        processors: 2,
        timeout: STOCK_KERNEL_TIMEOUT,
    };
    match vm::run(&job)? {
        0 => Ok(()),
        code => bail!("the tests on Debian's stock kernel ended with {code}"),
    }
}

/// Boots Debian 13 in the emulator and runs the checks, or those whose name contains `filter`.
pub(crate) fn debian_13(filter: Option<&str>) -> Result<()> {
    let mut fixtures = debug_fixtures()?;
    fixtures.push(("SKEP_TEST_GUEST_BUSYBOX_TAR", images::busybox_tar()?));
    fixtures.push(("SKEP_TEST_GUEST_WHOAMI_CONTEXT", images::whoami_context()?));
    // Making the image takes many downloads, and one of them may fail.
    let image = guest::image(Architecture::Amd64).or_else(|error| {
        println!("the image of Debian 13: {error:#}");
        guest::image(Architecture::Amd64)
    })?;
    fixtures.push(("SKEP_TEST_GUEST", image));
    run_guest_checks(filter, fixtures)
}

/// Like [`debian_13`], but the emulated machine is an arm64 one with the release build.
pub(crate) fn on_arm64(filter: Option<&str>) -> Result<()> {
    let toolchain = cross::Toolchain::prepare()?;
    let mut fixtures = vec![("SKEP_TEST_GUEST", guest::image(Architecture::Arm64)?)];
    fixtures.extend(debug_fixtures()?.into_iter().filter(|(name, _)| *name != "SKEP_TEST_RELEASE"));
    let arm64 = given_binary("SKEP_TEST_SKEP_ARM64")?.map_or_else(|| toolchain.build_skep(), Ok)?;
    let files = arm64.with_file_name("release-files");
    release::pack(&release::Binaries { native: &target().join("debug/skep"), arm64: Some(&arm64) }, &files, 1)?;
    fixtures.push(("SKEP_TEST_RELEASE", files));
    fixtures.push(("SKEP_TEST_GUEST_BUSYBOX_TAR", images::arm64_busybox_tar()?));
    fixtures.push(("SKEP_TEST_GUEST_WHOAMI_CONTEXT", images::arm64_whoami_context(&toolchain)?));
    run_guest_checks(filter, fixtures)
}

fn run_guest_checks(filter: Option<&str>, fixtures: Fixtures) -> Result<()> {
    let mut command = programs::build_test("debian_13")?.command();
    command.args(filter).envs(fixtures).env("SKEP_TEST_TIMEOUT_FACTOR", EMULATOR_TIMEOUT_FACTOR);
    crate::sh::run(&mut command)
}

/// Runs the simulation with `seeds` seeds, starting at `first`. The simulation prints its own summary.
pub(crate) fn simulation(first: u64, seeds: u64) -> Result<()> {
    say(&format!("simulation, {seeds} seeds from {first}"));
    let first = first.to_string();
    let seeds = seeds.to_string();
    let run = ["run", "--locked", "--quiet", "--release", "--package", "skep-sim", "--bin", "skep-sim"];
    cargo(&[run.as_slice(), &["--", "--from", &first, "--seeds", &seeds]].concat())
}

/// Runs real managers on a simulated network. `skep-turmoil` makes its own build and prints its own summary.
pub(crate) fn turmoil(words: &[&str]) -> Result<()> {
    say(&format!("simulated network {}", words.join(" ")));
    cargo(&[["run", "--locked", "--quiet", "--package", "skep-turmoil", "--"].as_slice(), words].concat())
}

fn cargo(args: &[&str]) -> Result<()> {
    crate::sh::run(&mut cmd("cargo", args))
}
