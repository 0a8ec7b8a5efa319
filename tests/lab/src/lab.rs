//! Creates a lab's machines, connects and disconnects them, and cleans up.

use crate::cli::Cli;
use crate::client::{Client, environment, scratch};
use crate::disk::{Disk, MachineDisk, run};
use crate::distance::{Distance, Line};
use crate::network::Switch;
use crate::node::{Node, Site, curl_outside};
use crate::{inside, sweep, wait};
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;

/// Maximum number of machines, limited by the address plan.
const NODES_MAX: usize = 200;
const SMALL_MEMORY_MIB: u64 = 1024;
const SMALL_DISK_MIB: u32 = 2048;

static NEXT: AtomicU32 = AtomicU32::new(1);

/// The machines and settings of a lab.
#[derive(Debug, Clone)]
pub struct Options {
    /// Prefix of all names that the lab creates on this machine. Must be short, because link names are limited.
    pub name: String,
    /// Host names of the machines.
    pub hosts: Vec<String>,
    pub disk: Disk,
    /// The client used for commands.
    pub client: Client,
    /// Path of the `skep` binary.
    pub program: PathBuf,
    /// The directory in which the lab creates its own directory.
    pub home: PathBuf,
    /// Options of every daemon.
    pub daemon_options: Vec<String>,
    /// Whether the lab is removed once the process that created it has exited.
    pub ends_with_process: bool,
}

impl Options {
    /// Returns the options for a test started by `cargo xtask test`: `nodes` machines called `h1`, `h2` and so on, a
    /// unique lab name, and Debian's docker as the client.
    ///
    /// # Panics
    ///
    /// Panics if the test was started another way.
    #[must_use]
    pub fn for_test(nodes: usize) -> Self {
        // Use the best balancer that the kernel has, unless the run selects one.
        let balancer = std::env::var("SKEP_TEST_BALANCER").ok();
        Self {
            name: format!("skl{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)),
            hosts: (1..=nodes).map(|number| format!("h{number}")).collect(),
            disk: Disk::Directory,
            client: Client::debian_docker(),
            home: scratch(),
            program: environment("SKEP_TEST_SKEP"),
            daemon_options: balancer.map_or_else(Vec::new, |balancer| vec!["--balancer".into(), balancer]),
            ends_with_process: true,
        }
    }

    /// Sets the client used for commands.
    #[must_use]
    pub fn client(mut self, client: &Client) -> Self {
        self.client = client.clone();
        self
    }

    /// Uses disk images of this size, which can lose unsynced data.
    #[must_use]
    pub fn images(mut self, size_mib: u32) -> Self {
        self.disk = Disk::Image { size_mib };
        self
    }

    /// Sets the host names, one per machine.
    #[must_use]
    pub fn hosts(mut self, names: &[&str]) -> Self {
        self.hosts = names.iter().map(|name| (*name).to_owned()).collect();
        self
    }
}

/// A group of simulated machines on one switch. Dropping it removes everything it created.
#[derive(Debug)]
pub struct Lab {
    name: String,
    nodes: Vec<Node>,
    switch: Switch,
    lines: Vec<Line>,
    kept: bool,
}

impl Lab {
    /// Brings the machines up and starts their daemons.
    ///
    /// # Errors
    /// A machine cannot be set up or a daemon does not start; everything is cleaned up then.
    pub fn up(options: &Options) -> Result<Self> {
        let lab = Self::without_daemons(options)?;
        for node in &lab.nodes {
            node.spawn_daemon()?;
        }
        for node in &lab.nodes {
            node.wait_for_daemon()?;
        }
        Ok(lab)
    }

    /// Like [`Self::up`], with small machines: 1 GiB of memory, and a disk of 2 GiB unless `options` give a size.
    ///
    /// # Errors
    /// As [`Self::up`].
    pub fn up_small(options: &Options) -> Result<Self> {
        let lab = match options.disk {
            Disk::Directory => Self::without_daemons(&options.clone().images(SMALL_DISK_MIB))?,
            Disk::Image { .. } => Self::without_daemons(options)?,
        };
        for node in &lab.nodes {
            node.limit_memory_mib(SMALL_MEMORY_MIB)?;
            node.start_daemon()?;
        }
        Ok(lab)
    }

    /// Brings the machines up without starting daemons.
    ///
    /// # Errors
    /// A machine cannot be set up; everything is cleaned up then.
    pub fn without_daemons(options: &Options) -> Result<Self> {
        ensure!((1..=NODES_MAX).contains(&options.hosts.len()), "a lab has 1 to {NODES_MAX} machines");
        sweep::abandoned();
        let run_root = sweep::run_root(&options.name);
        if run_root.exists() {
            bail!("a lab called {} is there already", options.name);
        }
        let name = options.name.clone();
        let switch = Switch::new(&options.name);
        let mut lab = Self { name, nodes: Vec::new(), switch, lines: Vec::new(), kept: false };
        let lab_home = options.home.join(&options.name);
        fs::create_dir_all(&lab_home).with_context(|| lab_home.display().to_string())?;
        fs::create_dir_all(&run_root)?;
        mount_memory(&run_root)?;
        sweep::enter(&options.name, &lab_home, options.ends_with_process)?;
        let site = Site {
            lab: options.name.clone(),
            switch: lab.switch.clone(),
            program: options.program.clone(),
            daemon_options: options.daemon_options.clone(),
        };
        lab.switch.create()?;
        for (position, host) in options.hosts.iter().enumerate() {
            let number = position + 1;
            let home = lab_home.join(format!("h{number}"));
            let run = run_root.join(format!("h{number}"));
            fs::create_dir_all(&home)?;
            let disk = MachineDisk::create(options.disk, &home)?;
            let socket = run.join("skep/skep.sock").to_string_lossy().into_owned();
            let cli = Cli::new(options.client.clone(), socket);
            lab.nodes.push(Node::new(site.clone(), number, host, home, run, (disk, cli)));
        }
        std::thread::scope(|scope| {
            let starts: Vec<_> = lab.nodes.iter().map(|node| scope.spawn(|| node.power_on())).collect();
            starts.into_iter().try_for_each(|start| match start.join() {
                Ok(outcome) => outcome,
                Err(panic) => std::panic::resume_unwind(panic),
            })
        })?;
        Ok(lab)
    }

    /// Returns the prefix of all names that the lab creates on this machine.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// All machines.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Machine `number`, counted from 1.
    ///
    /// # Panics
    /// When there is none of that number.
    #[must_use]
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number - 1]
    }

    /// The machine of that host name.
    ///
    /// # Errors
    /// When there is none.
    pub fn by_name(&self, name: &str) -> Result<&Node> {
        self.nodes.iter().find(|node| node.name() == name).with_context(|| format!("no machine {name}"))
    }

    /// Initializes a swarm on the first machine and joins the others by token: the first `managers` as managers, the
    /// rest as workers. `options` are passed to `swarm init`.
    ///
    /// # Errors
    /// A command fails.
    pub fn form_swarm(&self, managers: usize, options: &[&str]) -> Result<()> {
        let first = self.node(1);
        let address = first.address();
        first.ok(&[&["swarm", "init", "--advertise-addr", &address], options].concat())?;
        let token = |role: &str| first.ok(&["swarm", "join-token", "--quiet", role]);
        let manager = token("manager")?;
        let worker = token("worker")?;
        let remote = format!("{}:2377", first.address());
        for node in &self.nodes[1..] {
            let token = if node.number() <= managers { &manager } else { &worker };
            // On a busy machine, a new link may not pass traffic for a while.
            wait::until("a way to the first manager", || {
                match node.ok(&["swarm", "join", "--token", token, &remote]) {
                    Err(error) if format!("{error:#}").contains("cannot connect to") => Err(error),
                    joined => Ok(joined),
                }
            })??;
        }
        Ok(())
    }

    /// Output of a program on the outside machine.
    ///
    /// # Errors
    /// When it fails.
    pub fn outside_ok(&self, args: &[&str]) -> Result<String> {
        curl_outside(&self.switch, args)
    }

    /// Starts a program on the outside machine; it ends with the lab.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn spawn_outside(&self, command: Command) -> Result<Child> {
        inside::spawn_in_network(&self.switch.namespace, command)
    }

    /// Runs `work` on a thread in the outside machine's network namespace.
    ///
    /// # Errors
    /// The lab is gone.
    pub fn thread_outside<T, F>(&self, work: F) -> Result<JoinHandle<Result<T>>>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T> + Send + 'static,
    {
        inside::thread_in_network(&self.switch.namespace, work)
    }

    pub(crate) fn open_outside_network(&self) -> Result<fs::File> {
        inside::open_network(&self.switch.namespace)
    }

    /// Disconnects these machines from the switch.
    ///
    /// # Errors
    /// One of them is powered off.
    pub fn cut(&self, machines: &[usize]) -> Result<()> {
        machines.iter().try_for_each(|number| self.switch.set_cable(*number, false))
    }

    /// Reconnects these machines to the switch.
    ///
    /// # Errors
    /// One of them is powered off.
    pub fn mend(&self, machines: &[usize]) -> Result<()> {
        machines.iter().try_for_each(|number| self.switch.set_cable(*number, true))
    }

    /// Adds latency and loss between all machines. Can be called once, and lasts until they are powered off.
    ///
    /// # Errors
    /// A machine is powered off, or the links cannot be changed.
    pub fn add_latency(&mut self, distance: Distance) -> Result<()> {
        for node in &self.nodes {
            let [machine_end, switch_end] = self.switch.lengthen(node.number(), &node.namespace())?;
            self.lines.push(Line::new(&self.switch.namespace, [&machine_end, &switch_end], distance)?);
        }
        Ok(())
    }

    /// Drops what each of `from` sends to each of `to`, and nothing else.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn cut_ways(&self, from: &[usize], to: &[usize]) -> Result<()> {
        self.switch.set_ways(&pairs(from, to), true)
    }

    /// Drops everything between the two sides, in both directions.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn part(&self, one_side: &[usize], other_side: &[usize]) -> Result<()> {
        self.cut_ways(one_side, other_side)?;
        self.cut_ways(other_side, one_side)
    }

    /// Removes all partitions between machines.
    ///
    /// # Errors
    /// The switch's rules cannot be changed.
    pub fn heal(&self) -> Result<()> {
        self.switch.clear_ways()
    }

    /// Logs of all machines, for the text of a failure.
    #[must_use]
    pub fn logs(&self) -> String {
        self.nodes.iter().map(Node::log).collect::<Vec<_>>().join("\n")
    }

    /// Leaves the lab running when this process ends; [`crate::sweep::remove`] removes it.
    pub fn keep(mut self) {
        self.kept = true;
        self.nodes.iter().for_each(Node::release);
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        if std::env::var_os("SKEP_TEST_SHOW_LOG").is_some() {
            #[expect(clippy::print_stderr, reason = "requested with an environment variable, to debug a test")]
            {
                eprintln!("{}", self.logs());
            }
        }
        sweep::end_processes(&self.name);
        self.nodes.iter().for_each(Node::discard);
        let outcome = sweep::remove(&self.name);
        if let Err(error) = outcome
            && !std::thread::panicking()
        {
            panic!("the lab {} leaves a trace: {error:#}", self.name);
        }
    }
}

fn pairs(from: &[usize], to: &[usize]) -> Vec<(usize, usize)> {
    from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b))).collect()
}

/// Mounts a small tmpfs, for state that does not survive a power cut.
pub(crate) fn mount_memory(directory: &Path) -> Result<()> {
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "tmpfs"]).arg(directory))
}
