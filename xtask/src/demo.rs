//! `cargo xtask demo`: goes from a Dockerfile to a load-balanced service on this host, with a separate data root and
//! socket.

use crate::sh::{cmd, output, run, say, target};
use crate::{images, setup};
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const REPLICAS: usize = 3;
const PORT: u16 = 8080;
const START_DEADLINE: Duration = Duration::from_secs(30);
const ANSWER_DEADLINE: Duration = Duration::from_secs(60);
const CALL_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);
const BUILD_TIME: &str = "6 to 13 minutes";
/// The demo's run directory. It is not below `target/`, because socket paths must be short.
const EXEC_ROOT: &str = "/run/skep-demo";

struct Demo {
    skep: PathBuf,
    data_root: PathBuf,
}

impl Demo {
    /// Uses the debug binary that the demo builds, or the release binary if only that exists.
    fn new() -> Self {
        let programs = ["debug/skep", "release/skep"].map(|path| target().join(path));
        let built = programs.iter().find(|path| path.exists()).unwrap_or(&programs[0]);
        Self { skep: built.clone(), data_root: target().join("demo") }
    }

    fn host() -> String {
        format!("unix://{EXEC_ROOT}/skep.sock")
    }

    fn pidfile() -> PathBuf {
        Path::new(EXEC_ROOT).join("skep.pid")
    }

    fn skep<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = Command::new(&self.skep);
        command.args(args).env("DOCKER_HOST", Self::host());
        command
    }

    fn responds(&self) -> bool {
        self.skep.exists()
            && self.skep(["version"]).stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|s| s.success())
    }
}

/// Builds skep and runs the demo.
pub(crate) fn up() -> Result<()> {
    println!("This shows a service with {REPLICAS} replicas behind port {PORT} of this machine:");
    println!("  1. install gcc, pkg-config and libseccomp-dev, if they are missing");
    println!("  2. build skep: {BUILD_TIME} the first time, on two processors");
    println!("  3. start a daemon of its own, with all it keeps in target/demo and {EXEC_ROOT}");
    println!("  4. build an image, make a swarm of one node, create the service and call it");
    println!("`cargo xtask demo --down` removes every trace.");
    setup::packages_to_build()?;
    say("building skep");
    run(&mut cmd("cargo", ["build", "--locked", "--package", "skep"]))?;
    let demo = Demo::new();

    start_daemon(&demo)?;
    say("building the image whoami from examples/whoami/Dockerfile");
    let context = images::whoami_context()?;
    run(&mut demo.skep(["build", "-t", "whoami", &context.to_string_lossy()]))?;

    say("skep swarm init");
    if output(&mut demo.skep(["info", "--format", "{{.Swarm.LocalNodeState}}"]))? != "active" {
        run(&mut demo.skep(["swarm", "init", "--advertise-addr", "127.0.0.1"]))?;
    }
    say(&format!("skep service create --name web --replicas {REPLICAS} -p {PORT}:80 whoami"));
    if output(&mut demo.skep(["service", "ls", "--filter", "name=web", "--quiet"]))?.is_empty() {
        let publish = format!("{PORT}:80");
        let replicas = REPLICAS.to_string();
        run(&mut demo.skep(["service", "create", "--name", "web", "--replicas", &replicas, "-p", &publish, "whoami"]))?;
    }

    say(&format!("calling http://127.0.0.1:{PORT}/ until {REPLICAS} different tasks have answered"));
    for hostname in call_until_all_answered()? {
        println!("    answered by {hostname}");
    }
    for args in [["node", "ls"].as_slice(), &["service", "ls"], &["service", "ps", "web"]] {
        say(&format!("skep {}", args.join(" ")));
        run(&mut demo.skep(args.iter().copied()))?;
    }
    say("how to go on");
    println!("    export DOCKER_HOST={}", Demo::host());
    println!("    docker ps                          # the stock docker command line works");
    println!("    curl http://127.0.0.1:{PORT}/");
    println!("    {} service scale web=5", demo.skep.display());
    println!("    cargo build --release              # the optimised program, for use");
    println!("    cargo xtask demo --down            # remove every trace");
    Ok(())
}

/// Undoes everything that [`up`] did.
pub(crate) fn down() -> Result<()> {
    let demo = Demo::new();
    if !demo.responds() && demo.skep.exists() && demo.data_root.exists() {
        // A daemon that was killed left containers behind; only a daemon can remove them.
        start_daemon(&demo)?;
    }
    if demo.responds() {
        say("leaving the swarm and removing all containers");
        if output(&mut demo.skep(["info", "--format", "{{.Swarm.LocalNodeState}}"]))? != "inactive" {
            run(&mut demo.skep(["swarm", "leave", "--force"]))?;
        }
        let containers = output(&mut demo.skep(["ps", "--all", "--quiet"]))?;
        if !containers.is_empty() {
            run(&mut demo.skep(["rm", "--force", "--volumes"].into_iter().chain(containers.split_whitespace())))?;
        }
        say("stopping the daemon");
        stop_daemon()?;
    }
    for directory in [demo.data_root.as_path(), Path::new(EXEC_ROOT)] {
        if directory.exists() {
            fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
        }
    }
    say("nothing of the demo is left");
    Ok(())
}

fn start_daemon(demo: &Demo) -> Result<()> {
    if demo.responds() {
        say("the demo's daemon already runs");
        return Ok(());
    }
    say(&format!("starting skep daemon on {}", Demo::host()));
    fs::create_dir_all(&demo.data_root)?;
    fs::create_dir_all(EXEC_ROOT)?;
    let log_path = demo.data_root.join("daemon.log");
    let log = File::create(&log_path)?;
    let mut child = Command::new(&demo.skep)
        .arg("daemon")
        .arg("--data-root")
        .arg(&demo.data_root)
        .args(["--exec-root", EXEC_ROOT, "--host", &Demo::host(), "--pidfile"])
        .arg(Demo::pidfile())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("cannot start {}", demo.skep.display()))?;
    let begin = Instant::now();
    while !demo.responds() {
        if let Some(status) = child.try_wait()? {
            bail!("the daemon ended with {status}; its log is {}", log_path.display());
        }
        if begin.elapsed() > START_DEADLINE {
            bail!("the daemon does not answer after {START_DEADLINE:?}; its log is {}", log_path.display());
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn stop_daemon() -> Result<()> {
    let text = fs::read_to_string(Demo::pidfile()).context("the daemon's pidfile")?;
    let pid: u32 = text.trim().parse().context("the daemon's pidfile")?;
    run(Command::new("kill").arg(pid.to_string()))?;
    let begin = Instant::now();
    while Path::new(&format!("/proc/{pid}")).exists() && !is_zombie(pid) {
        if begin.elapsed() > START_DEADLINE {
            bail!("the daemon (pid {pid}) does not stop");
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn is_zombie(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") Z "))
}

/// Sends one HTTP request to the service on a new connection.
fn call() -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from(([127, 0, 0, 1], PORT)), CALL_MAX)?;
    stream.set_read_timeout(Some(CALL_MAX))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn call_until_all_answered() -> Result<BTreeSet<String>> {
    let begin = Instant::now();
    let mut seen = BTreeSet::new();
    while seen.len() < REPLICAS {
        if begin.elapsed() > ANSWER_DEADLINE {
            bail!(
                "only {} of {REPLICAS} tasks answered on port {PORT} within {ANSWER_DEADLINE:?}: {seen:?}",
                seen.len()
            );
        }
        let text = call().unwrap_or_default();
        match text.lines().find_map(|line| line.strip_prefix("Hostname: ")) {
            Some(hostname) => {
                seen.insert(hostname.to_owned());
            }
            None => std::thread::sleep(POLL),
        }
    }
    Ok(seen)
}
