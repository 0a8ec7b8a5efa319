//! `cargo xtask lab`: simulated hosts for trying out a cluster manually.

use crate::architecture::Architecture;
use crate::sh::{cmd, run as run_command, say, target};
use crate::{guest, images, release, setup};
use anyhow::{Context, Result, ensure};
use skep_lab::{Client, Disk, Guest, Lab, Options};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Start simulated hosts, each with a daemon
    Up {
        /// Number of hosts
        nodes: usize,
        /// Form a swarm with this many managers; the other hosts join as workers
        #[arg(long)]
        managers: Option<usize>,
        /// Use disk images that lose unsynced data in a simulated power cut
        #[arg(long)]
        images: bool,
        /// Use this skep binary instead of building one
        #[arg(long)]
        skep: Option<PathBuf>,
        /// Also boot Debian 13 in the emulator and install skep's package there; it joins a swarm as a worker
        #[arg(long)]
        guest: bool,
    },
    /// Run a shell script as root on the emulated Debian 13
    Guest {
        script: String,
        /// A file for the script's standard input
        #[arg(long)]
        input: Option<PathBuf>,
    },
    /// Remove the lab completely
    Down,
}

/// Size of a disk image in MiB. Only written blocks take up space.
const DISK_MIB: u32 = 4096;

pub(crate) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Up { nodes, managers, images, skep, guest } => {
            let program = match skep {
                Some(path) => path.canonicalize().with_context(|| path.display().to_string())?,
                None => build()?,
            };
            up(*nodes, *managers, *images, &program, *guest)?;
        }
        Command::Guest { script, input } => {
            let input: Box<dyn Read> = match input {
                Some(path) => Box::new(std::fs::File::open(path).with_context(|| path.display().to_string())?),
                None => Box::new(std::io::empty()),
            };
            let guest = Guest::of_lab(&lab_name(), Client { label: "skep", program: "skep".into() });
            let (code, output) = guest.exchange(script, input).context("try `cargo xtask lab up 1 --guest` first")?;
            print!("{output}");
            return Ok(code.into());
        }
        Command::Down => {
            skep_lab::sweep::remove(&lab_name())?;
            say("nothing of the lab is left");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn build() -> Result<PathBuf> {
    setup::packages()?;
    say("building skep (release; the first time takes a few minutes)");
    run_command(&mut cmd("cargo", ["build", "--release", "--locked", "--package", "skep"]))?;
    Ok(target().join("release/skep"))
}

fn up(nodes: usize, managers: Option<usize>, images: bool, program: &Path, with_guest: bool) -> Result<()> {
    let options = Options {
        name: lab_name(),
        hosts: (1..=nodes).map(|number| format!("h{number}")).collect(),
        disk: if images { Disk::Image { size_mib: DISK_MIB } } else { Disk::Directory },
        client: Client { label: "skep", program: program.to_owned() },
        program: program.to_owned(),
        home: target(),
        daemon_options: Vec::new(),
        ends_with_process: false,
    };
    ensure!(managers.is_none_or(|count| (1..=nodes).contains(&count)), "--managers: 1 to {nodes}");
    let begin = Instant::now();
    let lab = Lab::up(&options)?;
    say(&format!("{nodes} machines are up after {} ms", begin.elapsed().as_millis()));
    if let Some(managers) = managers {
        lab.form_swarm(managers, &[])?;
        say(&format!("a swarm of {managers} managers and {} workers", nodes - managers));
    }
    let guest = with_guest.then(|| boot_guest(&lab, &options, managers.is_some())).transpose()?;
    show(&lab)?;
    if let Some(guest) = guest {
        say(&format!("the emulated Debian 13: {} {} unix://{}", Guest::NAME, Guest::ADDRESS, guest.socket()));
        println!("    cargo xtask lab guest 'systemctl status skep'");
        println!(
            "    socat -,rawer,escape=0x1d UNIX:{}   # its console; Ctrl-] leaves",
            guest.console_socket().display()
        );
        guest.keep();
    }
    lab.keep();
    Ok(())
}

fn boot_guest(lab: &Lab, options: &Options, joins: bool) -> Result<Guest> {
    let image = guest::image(Architecture::Amd64)?;
    let packed = tempfile::tempdir_in(target())?;
    release::pack(&release::Binaries { native: &options.program, arm64: None }, packed.path(), 1)?;
    say("booting Debian 13 and installing the package");
    let guest = Guest::boot(lab, &image, options.client.clone())?;
    guest.install(packed.path())?;
    if joins {
        guest.join(lab.node(1))?;
    }
    Ok(guest)
}

fn show(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        println!("    {}  {:<12} unix://{}", node.name(), node.address(), node.socket());
    }
    let first = lab.nodes().first().context("a lab has a machine")?;
    let tar = images::busybox_tar()?;
    say("how to go on");
    println!("    export DOCKER_HOST=unix://{}        # skep, docker, SDKs", first.socket());
    println!("    skep swarm init --advertise-addr {}", first.address());
    println!("    skep import {} busybox     # once on each machine", tar.display());
    println!("    nsenter -t {} -m -u -i -n -p -C sh      # a shell on {}", first.first_pid()?, first.name());
    println!("    less {}", first.log_path().display());
    let name = lab_name();
    println!(
        "    ip netns exec {name}{} curl http://{}:8080/   # from outside",
        skep_lab::SWITCH_SUFFIX,
        first.address()
    );
    println!("    # The machines' addresses exist only in that namespace. Run skep access and its keys there too.");
    println!("    ip -n {name}{} link set p2 down     # pull the cable of the second machine", skep_lab::SWITCH_SUFFIX);
    println!("    cargo xtask lab down                # remove every trace");
    Ok(())
}

/// Returns the name by which later commands find the lab.
fn lab_name() -> String {
    format!("skl-{}", std::env::var("SKEP_TEST_LAB").unwrap_or_else(|_| "lab".to_owned()))
}
