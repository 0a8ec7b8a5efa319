//! The AppArmor profiles that containers run under.

use crate::{World, docker, docker_sh};
use anyhow::{Result, ensure};
use skep_conformance::{Guest, wait};

const DEFAULT: &str = "docker-default (enforce)";
const SHOW: &str = "cat /proc/self/attr/current";
/// Prints the current profile from a program at the path that the host's profile `by-path` attaches to.
const SHOW_BY_PATH: &str = "cp /bin/busybox /tmp/cat; /tmp/cat /proc/self/attr/current";
const HOST_PROFILES: &str = "
profile by-path /tmp/cat flags=(attach_disconnected) { file, }
profile custom flags=(attach_disconnected) { file, capability, network, signal, unix, deny /etc/passwd r, }
";

pub(crate) fn run(world: &mut World) -> Result<()> {
    let guest = &world.guest;
    guest.run_with_input("apparmor_parser --replace --skip-cache", HOST_PROFILES.as_bytes())?;
    the_default_profile_confines_and_lets_signals_in(guest)?;

    let run =
        |options: &str, script: &str| docker_sh(guest, &format!("run --rm --network none {options} busybox"), script);
    let seen = run("--cap-add SYS_ADMIN", &format!("mount -t tmpfs tmpfs /var && {SHOW}"))?;
    ensure!(seen.ends_with(" (enforce)"), "with SYS_ADMIN: {seen}");
    // This also proves that `by-path` attaches where nothing prevents it.
    let seen = run("--security-opt apparmor=unconfined", &format!("{SHOW}; {SHOW_BY_PATH}"))?;
    ensure!(seen == "unconfined\nby-path (enforce)", "apparmor=unconfined: {seen}");
    let seen = run("--security-opt apparmor=custom", &format!("{SHOW}; cat /etc/passwd 2>/dev/null || echo denied"))?;
    ensure!(seen == "custom (enforce)\ndenied", "apparmor=custom: {seen}");
    let seen = run("--privileged", SHOW)?;
    ensure!(seen == "unconfined", "--privileged: {seen}");
    let refusal = guest.refused(&["run", "--rm", "--security-opt", "apparmor=no-such-profile", "busybox", "true"])?;
    ensure!(refusal.contains("no-such-profile"), "{refusal}");
    Ok(())
}

fn the_default_profile_confines_and_lets_signals_in(guest: &Guest) -> Result<()> {
    let traps = "trap 'echo got USR1' USR1; trap 'exit 7' TERM";
    let script = format!("{traps}; {SHOW}; {SHOW_BY_PATH}; echo ready; while :; do sleep 9999 & wait; done");
    docker_sh(guest, "run -d --name confined --network none busybox", &script)?;
    let logged = |line: &str| {
        wait::until(line, || {
            let log = docker(guest, "logs confined")?;
            ensure!(log.ends_with(line), "{log}");
            Ok(log)
        })
    };
    let seen = logged("ready")?;
    ensure!(seen == format!("{DEFAULT}\n{DEFAULT}\nready"), "the main process: {seen}");
    let seen = docker_sh(guest, "exec confined", &format!("{SHOW}; {SHOW_BY_PATH}"))?;
    ensure!(seen == format!("{DEFAULT}\n{DEFAULT}"), "an exec: {seen}");

    docker(guest, "kill --signal USR1 confined")?;
    logged("got USR1")?;
    docker(guest, "stop --time 60 confined")?;
    let code = docker(guest, "wait confined")?;
    ensure!(code == "7", "the stop signal did not arrive: exit code {code}");
    Ok(())
}
