//! The project's development commands, `cargo xtask <command>`, for contributors and CI. Each installs its
//! prerequisites, reports what it does, and can be rerun.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool talks to its user")]

mod architecture;
mod bench;
mod compare;
mod course;
mod cross;
mod demo;
mod fixtures;
mod fuzz;
mod guards;
mod guest;
mod images;
mod lab;
mod lint;
mod macos;
mod manual;
mod nightly;
mod notices;
mod programs;
mod release;
mod released;
mod sdk;
mod setup;
mod sh;
mod test;
mod tidy;
mod times;
mod unpack;
mod verify;
mod vm;

use anyhow::Result;
use clap::{Parser, Subcommand};
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "skep's own commands")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build skep, start it on a scratch data root and show a load-balanced service
    Demo {
        /// Remove everything that an earlier demo created
        #[arg(long)]
        down: bool,
    },
    /// Run the tests
    Test {
        /// Only tests whose name contains this
        filter: Option<String>,
        /// Also run the long tests: fault storms, power cuts, the simulated network, the full suite on Debian's kernel
        #[arg(long)]
        all: bool,
    },
    /// Run the long tests that CI runs after `test`: Debian 13 in the emulator, churn, a power cut and more
    Guards {
        /// Only guards whose name contains this; `debian_13::NAME` runs some of that guard's checks
        filter: Option<String>,
    },
    /// Run only the tests that need no running daemon
    Units {
        /// Only tests whose name contains this
        filter: Option<String>,
        /// Number of test binaries to run at once; tests must also pass under the resulting load
        #[arg(long, default_value = "1")]
        at_once: NonZeroUsize,
    },
    /// Run only the tests with stock clients against a running daemon
    Clients {
        /// Only tests whose name contains this
        filter: Option<String>,
    },
    /// Run only the tests on Debian's stock kernel, in a virtual machine
    StockKernel {
        /// Only tests whose name contains this
        filter: Option<String>,
    },
    /// Build the release for arm64, and test it on an emulated Debian 13 that joins an x86-64 manager
    Arm64 {
        /// Only checks whose name contains this
        filter: Option<String>,
    },
    /// Run only the multi-host cluster tests
    Clusters {
        /// Only tests whose name contains this
        filter: Option<String>,
    },
    /// Check formatting, lints, licences and the repository rules; writes nothing
    Lint,
    /// Check only the repository rules, without compiling
    Tidy,
    /// Everything that CI checks: lint, test and guards
    Verify,
    /// Fix formatting and simple lints automatically
    Fix,
    /// Build the release files: archives and Debian packages for x86-64 and arm64, and their checksums
    Release(release::Options),
    /// Build the manual as a searchable site
    Manual,
    /// Run the seeded simulation of the control plane
    Sim {
        /// Number of seeds
        #[arg(long, default_value_t = 500)]
        seeds: u64,
    },
    /// Run the hours-long nightly tests: thousands of seeds, many rounds of faults
    Nightly,
    /// Run real managers on a simulated network: `--seeds N`, `--seed N --show`, `--twice`, `--planted`
    Turmoil {
        /// Arguments for skep-turmoil
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Send the same requests to skep and to Docker 28, and report the differences; `-- --help` lists the options
    Compare {
        /// Arguments for skep-compare
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Benchmark skep, and Docker for comparison if dockerd is present
    Bench(bench::Options),
    /// Run the fuzzers for all parsers of untrusted input
    Fuzz {
        /// Run only this fuzzer
        target: Option<String>,
        /// Seconds per fuzzer
        #[arg(long, default_value_t = 30)]
        seconds: u32,
    },
    /// Simulate several hosts on this one, to try out a cluster manually
    Lab {
        #[command(subcommand)]
        command: lab::Command,
    },
    /// Install the packages that building and testing need
    Setup {
        /// Also build the images and clients that tests use
        #[arg(long)]
        images: bool,
    },
    /// Run a command from this host on Debian's stock kernel, in a virtual machine
    Vm {
        /// Memory in MiB
        #[arg(long, default_value_t = 1024)]
        memory: u32,
        /// Number of CPUs
        #[arg(long, default_value_t = 2)]
        processors: u32,
        /// Timeout for the command in seconds
        #[arg(long, default_value_t = 600)]
        timeout: u64,
        /// The command, run as root in the workspace's root
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
}

fn main() -> ExitCode {
    match run(Args::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Vm { memory, processors, timeout, command } => {
            let timeout = Duration::from_secs(timeout);
            let job = vm::Job { command: &command, environment: &[], memory_mib: memory, processors, timeout };
            return vm::run(&job).map(ExitCode::from);
        }
        Command::Lab { command } => return lab::run(&command),
        Command::Demo { down: true } => demo::down(),
        Command::Demo { down: false } => demo::up(),
        Command::Test { filter, all } => test::run(filter.as_deref(), all),
        Command::Guards { filter } => guards::run(filter.as_deref()),
        Command::Units { filter, at_once } => test::units(filter.as_deref(), true, at_once.get()),
        Command::Clients { filter } => test::clients(filter.as_deref(), true),
        Command::Clusters { filter } => test::clusters(filter.as_deref(), true),
        Command::StockKernel { filter } => test::on_stock_kernel(filter.as_deref()),
        Command::Arm64 { filter } => test::on_arm64(filter.as_deref()),
        Command::Tidy => tidy::run(),
        Command::Lint => lint::run(),
        Command::Release(options) => release::run_with(&options),
        Command::Manual => manual::build(),
        Command::Verify => verify::run(),
        Command::Fix => lint::fix(),
        Command::Sim { seeds } => test::simulation(1, seeds),
        Command::Nightly => nightly::run(),
        Command::Turmoil { words } => test::turmoil(&words.iter().map(String::as_str).collect::<Vec<_>>()),
        Command::Compare { words } => compare::run(&words.iter().map(String::as_str).collect::<Vec<_>>()),
        Command::Bench(options) => bench::run(&options),
        Command::Fuzz { target, seconds } => fuzz::run_all(target.as_deref(), seconds),
        Command::Setup { images: false } => setup::packages(),
        Command::Setup { images: true } => fixtures::prepare().map(drop),
    }?;
    Ok(ExitCode::SUCCESS)
}
