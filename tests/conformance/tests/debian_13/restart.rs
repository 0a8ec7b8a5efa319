//! Tests that `systemctl restart skep` is not treated as a host shutdown.

use crate::{World, docker};
use anyhow::{Context, Result, ensure};

pub(crate) fn run(world: &mut World) -> Result<()> {
    let guest = &world.guest;
    docker(guest, "run -d --name client -v /run/skep/skep.sock:/api.sock busybox sleep 99999")?;
    let pid = docker(guest, "inspect --format {{.State.Pid}} client")?;
    // The image has no client for unix sockets; this path leads to the file that is mounted in the container.
    let ping = || guest.run(&format!("curl -sSf --max-time 60 --unix-socket /proc/{pid}/root/api.sock http://x/_ping"));
    let running = || {
        let ids = docker(guest, "ps -q")?;
        docker(guest, &format!("inspect --format {{{{.Name}}}},{{{{.State.Pid}}}},{{{{.State.StartedAt}}}} {ids}"))
    };
    let daemon = || guest.run("systemctl show --property MainPID --value skep");
    ping()?;
    let containers = running()?;
    let old_daemon = daemon()?;

    guest.run("systemctl restart skep")?;
    ensure!(daemon()? != old_daemon, "the daemon was not replaced");
    let after = running()?;
    ensure!(after == containers, "containers before the restart:\n{containers}\nand after it:\n{after}");
    ping().context("the mounted API socket after the restart")?;
    docker(guest, "rm -f client").map(drop)
}
