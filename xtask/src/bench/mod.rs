//! `cargo xtask bench`: runs the same scenarios with the same clients against skep and Debian's Docker, in one run on
//! one host, plus benchmarks that apply only to skep.

mod agents;
mod api;
mod cluster;
mod deploy;
mod endpoints;
mod engine;
mod everyday;
mod faults;
mod floors;
mod forks;
mod forward;
mod greedy_clients;
mod history;
mod images;
mod link;
mod machines;
pub(crate) mod network;
mod outside;
mod peak_memory;
mod plan;
mod probes;
mod proxy;
mod scenario;
mod small_node;
mod standby;
mod table;
mod writer;

use crate::sh::{cmd, root, run as run_command, say, target};
use crate::{images as test_images, setup, unpack};
use anyhow::{Context, Result, ensure};
use engine::{Docker, Engine, Skep};
use scenario::Scenario;
use std::fs;
use std::path::{Path, PathBuf};
use table::{Column, Line};

/// Benchmarks that are measured together and share a table.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Group {
    /// Containers and services on one node
    Engine,
    /// Builds, images, many containers
    Images,
    /// Writes and failover in a cluster of managers
    Cluster,
    /// What the disk, the hash and the client take without any engine
    Floors,
    /// The planner alone
    Plan,
    /// A leader with thousands of agents
    Agents,
    /// Swarm networking compared with a manual setup
    Network,
    /// The HTTPS proxy compared with nginx and Traefik
    Proxy,
    /// Image transfer between nodes compared with a registry
    Everyday,
    /// From a one-line change to three replicas that serve it
    Deploy,
    /// `skep forward` compared with `ssh -L`
    Forward,
    /// Requests, connections and tasks after a node vanishes, and the CPU time of peer probes
    Faults,
    /// Healthy peers that are dropped in ten minutes, with busy CPUs or over a lossy link
    Probes,
    /// The WireGuard link between nodes, beside one made by hand
    Link,
    /// Standbys, failover and moves of PostgreSQL under pgbench
    Standby,
    /// Forks of PostgreSQL under pgbench, beside cp
    Forks,
    /// The cost of the history, a search of kept logs beside zstdgrep, and a plot
    History,
    /// A site beside a hungry build, and the memory after 1,000 deploys, on a node with 1 GiB
    SmallNode,
    /// Backups to a distant bucket and restores from it, compared with restic
    Backups,
    /// The requests that a registry counts; takes an hour
    Pulls,
}

impl Group {
    const ALL: [Self; 20] = [
        Self::Engine,
        Self::Images,
        Self::Cluster,
        Self::Floors,
        Self::Plan,
        Self::Agents,
        Self::Network,
        Self::Proxy,
        Self::Everyday,
        Self::Deploy,
        Self::Forward,
        Self::Faults,
        Self::Probes,
        Self::Link,
        Self::Standby,
        Self::Forks,
        Self::History,
        Self::SmallNode,
        Self::Backups,
        Self::Pulls,
    ];

    /// Returns the name of the group's table in the benchmark document.
    fn mark(self) -> &'static str {
        match self {
            Self::Engine => "engine",
            Self::Images => "images",
            Self::Cluster => "cluster",
            Self::Floors => "floors",
            Self::Plan => "plan",
            Self::Agents => "agents",
            Self::Network => "network",
            Self::Proxy => "proxy",
            Self::Everyday => "everyday",
            Self::Deploy => "deploy",
            Self::Forward => "forward",
            Self::Faults => "faults",
            Self::Probes => "probes",
            Self::Link => "link",
            Self::Forks => "forks",
            Self::History => "history",
            Self::Standby => "standby",
            Self::SmallNode => "small-node",
            Self::Backups => "backups",
            Self::Pulls => "pulls",
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Scenarios of the engine and images groups to run; all by default
    scenarios: Vec<String>,
    /// Groups to run; all by default
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Group>,
    /// Use what is built already, with the profile dist, instead of building
    #[arg(long)]
    no_build: bool,
    /// Measure this skep binary instead of building one
    #[arg(long, value_name = "PATH")]
    skep: Option<PathBuf>,
    /// Do not measure Docker
    #[arg(long)]
    no_docker: bool,
    /// Write the tables into docs/internals/benchmarks.md
    #[arg(long)]
    write: bool,
}

/// Runs the selected groups and prints a table for each.
pub(crate) fn run(options: &Options) -> Result<()> {
    setup::packages()?;
    let groups: Vec<Group> = match options.only.as_slice() {
        [] if options.scenarios.is_empty() => Group::ALL.to_vec(),
        [] => vec![Group::Engine, Group::Images],
        only => only.to_vec(),
    };
    let run = Run::prepare(options, &groups)?;
    for group in groups {
        let table = run.group(group)?;
        println!("{table}");
        if options.write {
            let path = root().join("docs/internals/benchmarks.md");
            let text = fs::read_to_string(&path)?;
            fs::write(&path, table::replace(&text, group.mark(), &table))?;
            say(&format!("docs/internals/benchmarks.md: the table {} is up to date", group.mark()));
        }
    }
    Ok(())
}

/// Settings common to all groups.
struct Run<'a> {
    options: &'a Options,
    cli: PathBuf,
    skep: Skep,
    /// Docker, if it can run on this host.
    docker: Option<Docker>,
}

impl<'a> Run<'a> {
    fn prepare(options: &'a Options, groups: &[Group]) -> Result<Self> {
        let cli = unpack::docker_cli()?;
        let beside_docker = groups.iter().any(|group| matches!(group, Group::Engine | Group::Images | Group::Cluster));
        let docker = if options.no_docker || !beside_docker {
            None
        } else {
            Docker::unpack().map_err(|reason| say(&format!("Docker is left out: {reason:#}"))).ok()
        };
        if !options.no_build
            && options.skep.is_none()
            && groups.iter().any(|group| !matches!(group, Group::Plan | Group::Floors))
        {
            say("building skep (profile dist)");
            run_command(&mut cmd("cargo", ["build", "--profile=dist", "--locked", "--package", "skep"]))?;
        }
        let program = match &options.skep {
            Some(path) => path.canonicalize().with_context(|| format!("--skep {}", path.display()))?,
            None => target().join("dist/skep"),
        };
        let skep = Skep { program, core: None };
        Ok(Self { options, cli, skep, docker })
    }

    fn engines(&self) -> impl Iterator<Item = &dyn Engine> {
        let skep: &dyn Engine = &self.skep;
        std::iter::once(skep).chain(self.docker.iter().map(|docker| docker as &dyn Engine))
    }

    fn group(&self, group: Group) -> Result<String> {
        match group {
            Group::Engine => self.scenarios(scenario::SCENARIOS),
            Group::Images => self.scenarios(images::SCENARIOS),
            Group::Cluster => {
                let columns: Vec<Column> =
                    self.engines().map(|engine| cluster::measure(engine, &self.cli)).collect::<Result<_>>()?;
                Ok(table::comparison(&cluster::LINES, &columns))
            }
            Group::Floors => floors::measure(&self.cli),
            Group::Plan => plan::measure(!self.options.no_build),
            Group::Network => {
                let program = &self.skep.program;
                let endpoints = endpoints::measure(program, !self.options.no_build)?;
                Ok(format!("{}\n{endpoints}", network::measure(program)?))
            }
            Group::Proxy => proxy::measure(&self.skep.program),
            Group::Everyday => everyday::measure(&self.skep.program),
            Group::Forward => forward::measure(&self.skep.program),
            Group::Deploy => deploy::measure(&self.skep.program),
            Group::Faults => faults::measure(&self.skep.program),
            Group::Link => link::measure(&self.skep.program),
            Group::Probes => probes::measure(&self.skep.program),
            Group::Forks => forks::measure(&self.skep.program),
            Group::History => history::measure(&self.skep.program),
            Group::Standby => standby::measure(&self.skep.program),
            Group::SmallNode => small_node::measure(&self.skep.program),
            Group::Backups => outside::measure_backups(&self.skep.program),
            Group::Pulls => outside::count_pulls(&self.skep.program),
            Group::Agents => agents::measure(&self.skep.program, &self.cli, !self.options.no_build),
        }
    }

    fn scenarios(&self, scenarios: &[Scenario]) -> Result<String> {
        let names = &self.options.scenarios;
        let wanted = |scenario: &&Scenario| names.is_empty() || names.iter().any(|name| name == scenario.line.name);
        let scenarios: Vec<&Scenario> = scenarios.iter().filter(wanted).collect();
        let inputs = scenario::Inputs {
            busybox_tar: test_images::busybox_tar().context("the image busybox")?,
            whoami_context: test_images::whoami_context().context("the image whoami")?,
        };
        let columns: Vec<Column> =
            self.engines().map(|engine| measure(engine, &self.cli, &inputs, &scenarios)).collect::<Result<_>>()?;
        let is_complete = columns.first().is_some_and(|of_skep| of_skep.values.len() == scenarios.len());
        ensure!(is_complete, "a scenario has failed with skep: the reason is above");
        let lines: Vec<Line> = scenarios.iter().map(|scenario| scenario.line).collect();
        Ok(table::comparison(&lines, &columns))
    }
}

fn measure(engine: &dyn Engine, cli: &Path, inputs: &scenario::Inputs, scenarios: &[&Scenario]) -> Result<Column> {
    let mut values = Vec::new();
    let mut bed = scenario::TestBed::new(engine, cli, inputs)?;
    for scenario in scenarios {
        say(&format!("{}: {}", engine.label(), scenario.line.title));
        match (scenario.run)(&mut bed) {
            Ok(value) => {
                println!("    {}", value.show());
                values.push((scenario.line.name, value));
            }
            Err(reason) => println!("    failed: {reason:#}"),
        }
        bed.clean()?;
    }
    Ok(Column { label: engine.label(), values })
}
