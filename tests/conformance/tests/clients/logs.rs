//! Tests of log drivers against the real logging services.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Host, KillOnDrop, wait};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("syslog_by_tcp_and_tls", syslog),
    ("logs_go_to_fluentd", fluentd),
    ("logs_go_to_graylog", gelf),
    ("a_killed_process_is_told_at_once", out_of_memory),
];

const CERTIFICATES: &str = include_str!("remote/certificates.sh");
/// The script of each container.
const WORDS: &str = "echo one; echo two >&2; echo three";

/// Starts a logging service with its output redirected to a file.
fn start(host: &Host, words: &[&str], variables: &[(&str, &Path)], output: &Path) -> Result<KillOnDrop> {
    let file = fs::File::create(output)?;
    let mut command = host.inside(words);
    command.envs(variables.iter().copied()).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
    Ok(KillOnDrop(command.spawn().with_context(|| words.join(" "))?))
}

/// Runs a container that is removed immediately. Its last lines must still be delivered.
fn speak(host: &Host, driver: &str, options: &[&str]) -> Result<()> {
    let options = options.iter().flat_map(|option| ["--log-opt", option]);
    let before = ["run", "--rm", "--name", "speaker", "--label", "team=red", "--log-driver", driver];
    let after = ["busybox", "sh", "-c", WORDS];
    host.ok(&before.into_iter().chain(options).chain(after).collect::<Vec<_>>()).map(drop)
}

/// Waits until the file has the expected lines, in any order, since stdout and stderr lines may overtake each other.
fn until_shown(file: &Path, expect: &[&str]) -> Result<()> {
    wait::until("the lines", || {
        let shown = fs::read_to_string(file).unwrap_or_default();
        let (mut lines, mut expect): (Vec<&str>, Vec<&str>) = (shown.lines().collect(), expect.to_vec());
        lines.sort_unstable();
        expect.sort_unstable();
        ensure!(lines == expect, "{}: {shown}", file.display());
        Ok(())
    })
}

fn directory(host: &Host) -> Result<PathBuf> {
    let directory = host.scratch().join("logs");
    fs::create_dir_all(&directory)?;
    Ok(directory)
}

fn syslog(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let directory = directory(host)?;
    let keys = directory.display().to_string();
    host.inside_ok(&["sh", "-euc", CERTIFICATES, "sh", &keys, "127.0.0.1"])?;
    let configuration = directory.join("rsyslog.conf");
    fs::write(&configuration, include_str!("logs/rsyslog.conf").replace("FOLDER", &keys))?;
    let configuration = configuration.display().to_string();
    let pid = directory.join("pid").display().to_string();
    // The server is not running yet, and the container does not wait for it.
    speak(host, "syslog", &["syslog-address=tcp://127.0.0.1:5140", "tag={{.Name}}", "syslog-facility=local3"])?;
    let words = ["rsyslogd", "-n", "-f", &configuration, "-i", &pid];
    let _server = start(host, &words, &[], &directory.join("rsyslog.log"))?;
    until_shown(
        &directory.join("plain"),
        &["local3.info speaker  one", "local3.err speaker  two", "local3.info speaker  three"],
    )?;
    let tls = [
        "syslog-address=tcp+tls://127.0.0.1:6514".to_owned(),
        "syslog-format=rfc5424".to_owned(),
        format!("syslog-tls-ca-cert={keys}/ca.pem"),
        format!("syslog-tls-cert={keys}/cert.pem"),
        format!("syslog-tls-key={keys}/key.pem"),
        "tag=safe".to_owned(),
    ];
    speak(host, "syslog", &tls.iter().map(String::as_str).collect::<Vec<_>>())?;
    until_shown(&directory.join("tls"), &["daemon.info safe one", "daemon.err safe two", "daemon.info safe three"])
}

fn fluentd(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let output = directory(host)?.join("fluent.log");
    let modules = environment("SKEP_TEST_PYTHON_MODULES");
    let words = ["/usr/bin/python3", "-c", include_str!("logs/fluent.py")];
    let _server = start(host, &words, &[("PYTHONPATH", &modules)], &output)?;
    speak(host, "fluentd", &["tag=docker.{{.Name}}"])?;
    let lines = ["stdout /speaker one", "stderr /speaker two", "stdout /speaker three"];
    let lines = lines.map(|line| format!("docker.speaker {line}"));
    until_shown(&output, &lines.each_ref().map(String::as_str))
}

fn gelf(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let output = directory(host)?.join("gelf.log");
    let modules = environment("SKEP_TEST_NODE_MODULES");
    let _server = start(host, &["node", "-e", include_str!("logs/gelf.js")], &[("NODE_PATH", &modules)], &output)?;
    // Datagrams sent before the server listens are lost.
    wait::until("the server", || host.inside_ok(&["sh", "-c", "ss -lun | grep -q :12201"]))?;
    speak(host, "gelf", &["gelf-address=udp://127.0.0.1", "labels=team", "tag=t"])?;
    until_shown(&output, &["t 6 speaker red one", "t 3 speaker red two", "t 6 speaker red three"])
}

fn out_of_memory(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let hungry = "sh -c 'dd if=/dev/zero of=/dev/null bs=100M count=1'; sleep 1000";
    let limits = ["-m", "32m", "--memory-swap", "32m", "--name", "hungry"];
    host.ok(&[&["run", "-d"], &limits[..], &["busybox", "sh", "-c", hungry]].concat())?;
    wait::until("the event", || {
        let told = host.ok(&["events", "--since", "5m", "--until", "0s", "--filter", "event=oom"])?;
        ensure!(told.contains("container oom"), "nothing is told: {told}");
        Ok(())
    })?;
    ensure!(host.ok(&["inspect", "--format", "{{.State.Running}}", "hungry"])? == "true", "it has ended");
    Ok(())
}
