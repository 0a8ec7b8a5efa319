//! Isolation between machine and container: control groups, the user's folders, the daemon's environment, router
//! advertisements.

use crate::{Scenario, specification};
use anyhow::{Context, Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Host, leftovers, wait};
use std::fs;
use std::process::{Child, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("a_container_gets_what_its_specification_says", specification::is_kept),
    ("control_groups_are_the_containers_own", control_groups),
    ("nothing_is_made_in_a_folder_mounted_at_dev", directories_of_the_user),
    ("a_container_does_not_see_how_the_daemon_was_started", inheritance),
    ("a_containers_router_advertisement_is_not_believed", router_advertisement),
    ("options_that_guard_a_machine_have_their_effect", guarding_options),
    ("a_configuration_that_is_read_again_counts", reloaded_configuration),
    ("without_rules_the_hosts_own_decide_who_comes_in", without_rules),
    ("a_daemon_without_its_bridge_makes_none", without_bridge),
    ("a_bridge_of_the_machine_stays_its_own", given_bridge),
    ("the_oldest_kernel_that_is_supported_runs_containers", oldest_kernel),
];

const ADVERTISE: &str = include_str!("surroundings/advertise.py");
const OLDER_KERNEL: &str = include_str!("surroundings/older_kernel.py");
const KEYRING: &str = include_str!("surroundings/keyring.py");

/// Simulates the oldest supported kernel by hiding newer system calls.
fn oldest_kernel(host: &mut Host) -> Result<()> {
    const SINCE_5_11: &str = "441";
    const SINCE_5_6: &str = "437";
    host.restart_under(&["python3", "-c", OLDER_KERNEL, SINCE_5_11])?;
    host.import_busybox()?;
    let directory = host.scratch().join("given");
    fs::create_dir_all(&directory)?;
    let mount = format!("{}:/given:ro", directory.display());
    let look =
        "touch /given/x; grep -E ' (/given|/proc|/dev/shm) ' /proc/mounts | cut -d' ' -f2,4 | cut -d, -f1-4; id -u";
    let run = ["run", "--rm", "-u", "7", "-v", &mount, "--tmpfs", "/t", "-m", "64m", "busybox", "sh", "-c", look];
    let shown = host.ok(&run)?;
    ensure!(shown.contains("/given ro") && shown.contains("/proc rw,nosuid,nodev,noexec"), "{shown}");
    ensure!(!directory.join("x").exists() && shown.ends_with('7'), "{shown}");
    host.ok_with_input(&["build", "-t", "built", "-"], "FROM busybox\nRUN echo built > /file\n")?;
    ensure!(host.ok(&["run", "--rm", "built", "cat", "/file"])? == "built");
    host.ok(&["run", "-d", "--name", "on", "busybox", "sleep", "100"])?;
    ensure!(host.ok(&["exec", "on", "echo", "hi"])? == "hi");
    ensure!(!host.log().contains("cannot protect"), "containers could write to skep's own program");

    let Err(refusal) = host.restart_under(&["python3", "-c", OLDER_KERNEL, SINCE_5_6]) else {
        anyhow::bail!("the daemon runs without openat2")
    };
    ensure!(format!("{refusal:#}").contains("skep needs Linux 5.10 or later"), "{refusal:#}");
    host.restart_under(&[])
}

fn control_groups(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let lift = "cd /sys/fs/cgroup; for d in pids memory systemd .; do \
                    [ ! -d $d ] || { mkdir $d/x && echo made $d/x; }; \
                done 2>&1 | grep -v 'Read-only file system'; \
                for f in pids/pids.max pids.max memory/memory.limit_in_bytes memory.max; do \
                    [ ! -e $f ] || { echo 99999999 >$f && echo wrote $f; }; \
                done 2>&1 | grep -v 'Read-only file system'; true";
    for options in [&[][..], &["--cgroupns", "private"], &["--cgroupns", "host"]] {
        let limits = ["--pids-limit", "20", "-m", "64m", "busybox", "sh", "-c", lift];
        // The oldest client does not know the option.
        let run = [&["run", "--rm"], options, &limits].concat();
        let shown = host.ok(&run)?;
        ensure!(shown.is_empty(), "{options:?}: {shown}");
    }
    let own = "grep -v $(cat /etc/hostname) /proc/self/cgroup | grep -v '^0::/$'; true";
    let shown = host.ok(&["run", "--rm", "busybox", "sh", "-c", own])?;
    ensure!(shown.is_empty(), "not the container's own: {shown}");
    // Programs that start containers of their own make groups below theirs.
    let make = "cd /sys/fs/cgroup; [ ! -d pids ] || cd pids; mkdir x && [ -e x/cgroup.procs ] && ls -d x";
    ensure!(host.ok(&["run", "--rm", "--privileged", "busybox", "sh", "-c", make])? == "x");
    host.ok(&["run", "-d", "--name", "lost", "busybox", "sleep", "10000"])?;
    host.kill_daemon()?;
    for shim in host.role_pids("shim")? {
        wait::until("the shim to end", || {
            let kill =
                std::process::Command::new("kill").args(["-9", &shim.to_string()]).stderr(Stdio::null()).status()?;
            ensure!(!kill.success(), "it is there");
            Ok(())
        })?;
    }
    host.start_daemon()?;
    wait::until("the container to be seen as ended", || {
        let running = host.ok(&["inspect", "--format", "{{.State.Running}}", "lost"])?;
        ensure!(running == "false", "{running}");
        Ok(())
    })?;
    host.ok(&["rm", "lost"])?;
    host.stop_daemon()?;
    leftovers::none(host)
}

fn directories_of_the_user(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let directory = host.scratch().join("own");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("mine"), "1")?;
    let bind = |place: &str| format!("{}:{place}", directory.display());
    for place in ["/dev", "/dev/pts", "/dev/shm", "/dev/mqueue", "/sys", "/sys/fs/cgroup"] {
        for more in [&[][..], &["--privileged"], &["--init"]] {
            let file = format!("{place}/mine");
            let mounted = bind(place);
            let run = [&["run", "--rm", "-v", &mounted], more, &["busybox", "cat", &file]].concat();
            ensure!(host.ok(&run)? == "1", "{place} {more:?}");
            let present: Vec<_> = fs::read_dir(&directory)?.flatten().map(|entry| entry.file_name()).collect();
            ensure!(present == ["mine"], "{place} {more:?}: {present:?}");
        }
    }
    let at_dev = bind("/dev");
    let seen =
        host.ok(&["run", "--rm", "-w", "/dev", "-u", "1000", "-v", &at_dev, "busybox", "sh", "-c", "pwd; ls"])?;
    ensure!(seen == "/dev\nmine", "{seen}");
    ensure!(host.ok(&["run", "--rm", "-t", "-v", &at_dev, "busybox", "ls", "/dev"])? == "mine");
    for (flags, place, numbers) in [
        ("-v /dev/urandom:/dev/random", "/dev/random", "1:9"),
        ("--privileged -v /dev/urandom:/dev/random", "/dev/random", "1:9"),
        ("--device /dev/zero:/dev/own -v /dev/full:/dev/own", "/dev/own", "1:7"),
        ("--device /dev/zero:/dev/all/zero -v /dev:/dev/all:ro", "/dev/all/zero", "1:5"),
    ] {
        let run = format!("run --rm {flags} busybox stat -c %t:%T {place}");
        ensure!(host.ok(&run.split(' ').collect::<Vec<_>>())? == numbers, "{flags}");
    }
    let dangling = "FROM busybox\nRUN ln -s /missing/deep /link && ln -s ../zones/UTC /etc/localtime\n";
    host.ok_with_input(&["build", "-t", "dangling", "-"], dangling)?;
    let zone = format!("{}/mine:/etc/localtime:ro", directory.display());
    let run = ["run", "--rm", "-v", &bind("/link"), "-v", &zone, "dangling", "cat", "/link/mine", "/etc/localtime"];
    ensure!(host.ok(&run)? == "11", "a mount on a dangling link");
    let refused = host.refused(&["run", "--rm", "-v", &bind("/proc"), "busybox", "true"])?;
    ensure!(refused.contains("cannot be mounted") && refused.contains("/proc"), "{refused}");
    Ok(())
}

/// The host's daemon, restarted with a different command. It is stopped before the regular daemon returns.
pub(crate) struct Other<'a> {
    pub(crate) host: &'a mut Host,
    daemon: Child,
}

impl<'a> Other<'a> {
    /// Restarts the daemon. `start` is the shell command prefix that it runs under.
    pub(crate) fn start(host: &'a mut Host, start: &str, options: &str) -> Result<Self> {
        host.stop_daemon()?;
        let line = format!(
            "{start} {} daemon --data-root {data} --exec-root {run} --host unix://{} --pidfile {run}/skep.pid \
             --cgroup-parent {} {options}",
            environment("SKEP_TEST_SKEP").display(),
            host.socket(),
            host.cgroup_parent(),
            data = host.scratch().join("lib").display(),
            run = host.exec_root().display(),
        );
        let log = fs::File::create(host.scratch().join("other.log"))?;
        let daemon =
            host.inside(&["sh", "-c", &line]).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        let other = Self { host, daemon };
        wait::until("the daemon's answer", || other.host.ok(&["version"])).with_context(|| other.log())?;
        Ok(other)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.host.scratch().join("other.log")).unwrap_or_default()
    }

    pub(crate) fn stop(mut self) -> Result<()> {
        let pid = self.daemon.id().to_string();
        ensure!(std::process::Command::new("kill").arg(pid).status()?.success(), "it is gone");
        self.daemon.wait()?;
        self.host.start_daemon()
    }
}

impl Drop for Other<'_> {
    fn drop(&mut self) {
        // Errors are ignored, since the daemon may already have exited.
        let _ = self.daemon.kill();
        let _ = self.daemon.wait();
    }
}

fn inheritance(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["import", &environment("SKEP_TEST_PYTHON_TAR").to_string_lossy(), "python"])?;
    let other = Other::start(host, "umask 077; exec env --ignore-signal=CHLD", "")?;
    let host = &*other.host;
    ensure!(host.ok(&["run", "--name", "one", "busybox", "sh", "-c", "umask"])? == "0022");
    let ignored = host.ok(&["run", "--rm", "busybox", "grep", "SigIgn", "/proc/self/status"])?;
    ensure!(ignored == "SigIgn:\t0000000000000000", "{ignored}");
    host.ok(&["run", "--rm", "-u", "1000", "busybox", "cat", "/etc/resolv.conf", "/etc/hosts", "/etc/hostname"])?;
    let keyring = |verb: &[&str]| host.ok(&[verb, &["python3", "-c", KEYRING]].concat());
    let run = ["run", "-d", "--name", "keys", "--security-opt", "seccomp=unconfined", "python", "sleep", "10000"];
    let id = host.ok(&run)?;
    ensure!(keyring(&["exec", "keys"])? == format!("_ses.{id}"));
    ensure!(host.ok(&["exec", "keys", "sh", "-c", "umask"])? == "0022");
    host.ok(&["rm", "-f", "keys", "one"])?;
    let context = host.scratch().join("context");
    fs::create_dir_all(&context)?;
    fs::write(context.join("Dockerfile"), "FROM busybox\nRUN mkdir /made && echo 1 >/made/file\n")?;
    host.ok(&["build", "-t", "made", &context.to_string_lossy()])?;
    ensure!(host.ok(&["run", "--rm", "-u", "1000", "made", "cat", "/made/file"])? == "1");
    other.stop()
}

/// Sends a router advertisement as a raw frame, the most that an ordinary container can do.
fn router_advertisement(host: &mut Host) -> Result<()> {
    host.ok(&["import", &environment("SKEP_TEST_PYTHON_TAR").to_string_lossy(), "python"])?;
    host.ok(&["network", "create", "--internal", "inner"])?;
    for network in ["bridge", "inner"] {
        let neighbour = format!("near-{network}");
        host.ok(&["run", "-d", "--name", &neighbour, "--network", network, "python", "sleep", "10000"])?;
        host.ok(&["run", "--rm", "--network", network, "python", "python3", "-c", ADVERTISE])?;
        let routes = "cat /proc/net/ipv6_route | grep -v ' lo$'; true";
        let learned = host.ok(&["exec", &neighbour, "sh", "-c", routes])?;
        ensure!(learned.is_empty(), "{network}: a neighbour learned {learned}");
    }
    let learned = host.inside_ok(&["ip", "-6", "route", "show", "proto", "ra"])?;
    ensure!(learned.is_empty(), "the host learned {learned}");
    let made_up = host.inside_ok(&["ip", "-6", "address", "show", "dynamic"])?;
    ensure!(made_up.is_empty(), "the host took {made_up}");
    host.ok(&["rm", "-f", "near-bridge", "near-inner"]).map(drop)
}

fn guarding_options(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let file = host.scratch().join("daemon.json");
    fs::write(
        &file,
        r#"{"ip": "127.0.0.1", "icc": false, "no-new-privileges": true, "default-shm-size": "1M", "init": true,
            "default-address-pools": [{"base": "10.201.0.0/16", "size": 24}], "mtu": 1400, "log-driver": "local",
            "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 900, "Soft": 800}}}"#,
    )?;
    let options = format!("--config-file {}", file.display());
    let other = Other::start(host, "exec", &options)?;
    let host = &*other.host;
    host.ok(&["run", "-d", "--name", "web", "-p", "8088:80", "busybox", "httpd", "-f", "-h", "/etc"])?;
    let port = host.ok(&["port", "web"])?;
    ensure!(port == "80/tcp -> 127.0.0.1:8088", "{port}");
    let ask = |address: &str| {
        ["curl", "-sSf", "--max-time", "5", &format!("http://{address}:8088/hostname")].map(str::to_owned)
    };
    let words = |line: &[String]| line.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
    wait::until("an answer on the loopback", || host.inside_ok(&["sh", "-c", &words(&ask("127.0.0.1"))]))?;
    ensure!(host.outside_ok(&["sh", "-c", &words(&ask(HOST_ADDRESS))]).is_err(), "open to others");
    let address = host.ok(&["inspect", "--format", "{{.NetworkSettings.IPAddress}}", "web"])?;
    ensure!(address.starts_with("172.17.0."), "a new pool has moved the default bridge: {address}");
    let near = format!("! nc -w 2 {address} 80 </dev/null");
    host.ok(&["run", "--rm", "busybox", "sh", "-c", &near]).context("containers reach each other")?;
    let inside = "grep NoNewPrivs /proc/self/status; ulimit -n; df -k /dev/shm | tail -1; cat /sys/class/net/eth0/mtu; \
                  cat /proc/1/comm";
    let shown = host.ok(&["run", "--rm", "busybox", "sh", "-c", inside])?;
    let words: Vec<&str> = shown.split_whitespace().collect();
    ensure!(words[..3] == ["NoNewPrivs:", "1", "800"] && words.contains(&"1024") && words.contains(&"1400"), "{shown}");
    ensure!(!shown.ends_with("sh"), "no init: {shown}");
    host.ok(&["network", "create", "own"])?;
    let subnet = host.ok(&["network", "inspect", "--format", "{{(index .IPAM.Config 0).Subnet}}", "own"])?;
    ensure!(subnet == "10.201.0.0/24", "{subnet}");
    let driver = host.ok(&["inspect", "--format", "{{.HostConfig.LogConfig.Type}}", "web"])?;
    ensure!(driver == "local", "{driver}");
    host.ok(&["rm", "-f", "web"])?;
    other.stop()
}

fn reloaded_configuration(host: &mut Host) -> Result<()> {
    let file = host.scratch().join("daemon.json");
    fs::write(&file, r#"{"labels": ["rack=1"]}"#)?;
    let other = Other::start(host, "exec", &format!("--config-file {}", file.display()))?;
    let host = &*other.host;
    let shown = |wanted: &[&str]| {
        let shown = host.ok(&["info", "--format", "{{json .Labels}} {{json .RegistryConfig}}"])?;
        ensure!(wanted.iter().all(|wanted| shown.contains(wanted)), "{shown}");
        Ok(())
    };
    shown(&[r#"["rack=1"]"#])?;
    let reload = |configuration: &str| -> Result<()> {
        fs::write(&file, configuration)?;
        let sent = std::process::Command::new("kill").args(["-HUP", &other.daemon.id().to_string()]).status()?;
        ensure!(sent.success(), "the daemon is gone");
        Ok(())
    };
    reload(
        r#"{"labels": ["rack=2"], "insecure-registries": ["r:5000"], "registry-mirrors": ["https://mirror.test"]}"#,
    )?;
    let changed = [r#"["rack=2"]"#, "r:5000", "https://mirror.test"];
    wait::until("the new configuration", || shown(&changed))?;
    // An unparsable configuration changes nothing.
    reload(r#"{"labels": "#)?;
    wait::until("a word about the damaged one", || {
        ensure!(other.log().contains("cannot reload the configuration"), "nothing is told");
        Ok(())
    })?;
    shown(&changed)?;
    other.stop()
}

fn without_rules(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let other = Other::start(host, "exec", "--iptables=false")?;
    let host = &*other.host;
    host.ok(&["run", "-d", "--name", "web", "-p", "8088:80", "busybox", "httpd", "-f", "-h", "/etc"])?;
    let ask = |address: &str| format!("curl -sSf --max-time 3 http://{address}:8088/hostname");
    wait::until("an answer to others", || host.outside_ok(&["sh", "-c", &ask(HOST_ADDRESS)]))?;
    let own = "add table inet own; add chain inet own input { type filter hook input priority 0; }; \
               add rule inet own input iifname != lo tcp dport 8088 drop";
    host.inside_ok(&["nft", own])?;
    host.inside_ok(&["sh", "-c", &ask("127.0.0.1")])?;
    ensure!(host.outside_ok(&["sh", "-c", &ask(HOST_ADDRESS)]).is_err(), "the host's own rules do not count");
    host.inside_ok(&["nft", "delete table inet own"])?;
    host.ok(&["rm", "-f", "web"])?;
    other.stop()
}

fn given_bridge(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let make = "ip link add br0 type bridge && ip addr add 10.77.0.1/24 dev br0 && ip link set br0 up";
    host.inside_ok(&["sh", "-c", make])?;
    let other = Other::start(host, "exec", "--bridge br0 --ipv6 --fixed-cidr-v6 fd77::/64")?;
    let shown = other.host.ok(&["run", "--rm", "busybox", "sh", "-c", "ip addr show eth0; ping -c 1 10.77.0.1"])?;
    ensure!(shown.contains("inet 10.77.0.2/24") && shown.contains("inet6 fd77::2/64"), "{shown}");
    ensure!(other.host.inside_ok(&["ip", "link", "show", "docker0"]).is_err(), "docker0 is there");
    other.stop()?;
    let left = host.inside_ok(&["ip", "-4", "addr", "show", "br0"])?;
    ensure!(left.contains("10.77.0.1/24"), "{left}");
    host.inside_ok(&["ip", "link", "del", "br0"]).map(drop)
}

fn without_bridge(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let other = Other::start(host, "exec", "--bridge none")?;
    let host = &*other.host;
    ensure!(host.ok(&["run", "--rm", "busybox", "ls", "/sys/class/net"])? == "lo");
    let refused = host.refused(&["run", "--rm", "--network", "bridge", "busybox", "true"])?;
    ensure!(refused.contains("no default bridge"), "{refused}");
    host.ok(&["run", "--rm", "--network", "none", "busybox", "true"])?;
    ensure!(host.inside_ok(&["ip", "link", "show", "docker0"]).is_err(), "docker0 is there");
    other.stop()
}
