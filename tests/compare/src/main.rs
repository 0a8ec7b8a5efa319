//! Sends the same requests to skep and to Docker, and reports where the results differ. `cargo xtask compare` runs it.
//!
//! A [`step::Case`] is a list of steps. Each [`engine::Engine`] runs it on a simulated machine of its own, which gives a
//! [`recording::Recording`]. Both are normalised and compared, and a difference that `data/intended.yaml` does not list
//! fails the run.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool talks to its user")]

mod cases;
mod coverage;
mod data;
mod decode;
mod description;
mod difference;
mod engine;
mod execute;
mod harmless;
mod http;
mod intended;
mod machine;
mod normalise;
mod programs;
mod projects;
mod recording;
mod report;
mod shrink;
mod step;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use description::Description;
use difference::Difference;
use engine::Engine;
use intended::IntendedDifferences;
use programs::{EngineKind, Programs};
use recording::Recording;
use std::path::PathBuf;
use step::Case;

/// The number of random sequences in a full run.
const SEEDS: u64 = 200;

#[derive(Parser)]
#[command(name = "cargo xtask compare")]
struct Options {
    /// Run only the cases whose name matches this regular expression
    filter: Option<regex::Regex>,
    /// Compare skep deploy with Compose instead. The filter selects among the ways to use a key
    #[arg(long)]
    projects: bool,
    /// Minor versions of the API at which parameters and fields are tried
    #[arg(long, value_delimiter = ',', default_value = "24,41,44,51")]
    api: Vec<u32>,
    /// Number of random sequences
    #[arg(long, default_value_t = SEEDS)]
    seeds: u64,
    /// Run only every Nth generated case
    #[arg(long, value_name = "N", default_value = "1")]
    every: std::num::NonZeroUsize,
    /// Ignore the recordings of earlier runs
    #[arg(long)]
    fresh: bool,
    /// Do not shorten the random sequences that differ
    #[arg(long)]
    no_shrink: bool,
    /// Print each case's steps with both engines' results
    #[arg(long)]
    show: bool,
    /// Print the differences that each rule of intended.yaml has explained
    #[arg(long)]
    rules: bool,
    /// Print the coverage of the API's description, and run nothing
    #[arg(long)]
    coverage: bool,
    /// The API's description in the format of Swagger 2
    #[arg(long, env = "SKEP_TEST_API_DESCRIPTION", hide = true)]
    description: PathBuf,
    #[command(flatten)]
    programs: Programs,
}

fn main() -> Result<()> {
    let options = Options::parse();
    if options.projects {
        return projects::run(&options.programs, options.filter.as_ref(), options.every.get(), options.show);
    }
    let description = Description::read(&options.description)?;
    let plan = cases::plan(&description, &options.api, options.seeds)?;
    let coverage = coverage::measure(&description, &plan);
    if options.coverage {
        println!("{}", coverage.report(true));
        return coverage.require_complete();
    }
    let cases = select_cases(&options, plan.cases);
    ensure!(!cases.is_empty(), "no case has such a name");
    let mut comparison = Comparison {
        docker: Engine::new(EngineKind::Docker, &options.programs, options.fresh)?,
        skep: Engine::new(EngineKind::Skep, &options.programs, options.fresh)?,
        intended: IntendedDifferences::read(&intended::API)?,
        description,
        show: options.show,
    };
    let found = comparison.run(&cases)?;
    if options.rules {
        comparison.intended.print_uses();
    }
    let groups = report::group(&cases, found);
    for group in &groups {
        println!("{group}");
        if group.case.is_random && !options.no_shrink {
            let short = shrink::shrink(group.case, |case| comparison.reproduces(case, &group.first))?;
            short.steps.iter().for_each(|step| println!("      - {}", step.text));
        }
    }
    println!("{}", coverage.report(false));
    println!("{} cases, {} kinds of difference that are not listed", cases.len(), groups.len());
    ensure!(groups.is_empty(), "correct skep, or list the difference in tests/compare/data/intended.yaml");
    coverage.require_complete()?;
    let is_full_run = options.filter.is_none()
        && options.every.get() == 1
        && options.seeds >= SEEDS
        && options.api.contains(&step::NEWEST);
    if is_full_run { comparison.intended.require_all_seen(options.api.len() > 3) } else { Ok(()) }
}

fn select_cases(options: &Options, mut cases: Vec<Case>) -> Vec<Case> {
    cases.retain(|case| options.filter.as_ref().is_none_or(|filter| filter.is_match(&case.name)));
    let (generated, mut selected): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| case.is_generated);
    selected.extend(generated.into_iter().step_by(options.every.get()));
    // Entering and leaving a swarm takes seconds.
    selected.sort_by_key(|case| case.swarm);
    selected
}

struct Comparison {
    docker: Engine,
    skep: Engine,
    description: Description,
    intended: IntendedDifferences,
    show: bool,
}

impl Comparison {
    /// Returns each case's differences that are not intended.
    fn run(&mut self, cases: &[Case]) -> Result<Vec<Vec<Difference>>> {
        let (docker, skep) = std::thread::scope(|scope| {
            let docker = scope.spawn(|| self.docker.record(cases));
            let skep = self.skep.record(cases);
            (docker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), skep)
        });
        let recordings = docker.context("Docker")?.into_iter().zip(skep.context("skep")?);
        Ok(cases.iter().zip(recordings).map(|(case, (docker, skep))| self.compare(case, docker, skep)).collect())
    }

    fn compare(&mut self, case: &Case, docker: Recording, skep: Recording) -> Vec<Difference> {
        if self.show {
            report::show(case, &docker, &skep);
        }
        self.intended.remove_from(difference::compare(&self.description, case, docker, skep))
    }

    fn reproduces(&mut self, case: &Case, wanted: &Difference) -> Result<bool> {
        let found = self.run(std::slice::from_ref(case))?;
        Ok(found.iter().flatten().any(|difference| difference.kind() == wanted.kind()))
    }
}
