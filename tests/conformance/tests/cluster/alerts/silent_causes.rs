//! Problems in which every node is ready and every task runs, a mute, and the webhook of a stack.

use super::receiver::Receiver;
use super::{NOTIFICATION_MAX, await_all, received};
use crate::everyday::common::{create, form, holds, own, refused, run, shell};
use crate::swarm::settled;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

pub(super) fn run_scenario(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    let administrator = Receiver::start(lab)?;
    let team = Receiver::start(lab)?;
    run(&skep, &format!("alert config --link https://console.test --webhook {}", administrator.url("/")))?;
    run(&skep, &format!("alert config --stack shop --webhook {}", team.url("/")))?;
    refused(&skep, "alert mute 90d", "at most 30 days")?;
    run(&skep, "alert mute 1h")?;

    run(&skep, "service create -d --name once --mode replicated-job --restart-condition none busybox false")?;
    skep.ok(&["service", "create", "-d", "--name", "hangs", "--schedule", "@every 5s", "busybox", "sleep", "9000"])?;
    let options = "-l com.docker.stack.namespace=shop --constraint node.hostname==h2 -p web.test:80/https -p 8080:80";
    create(&skep, "shop_web", &format!("{options} busybox httpd -f -h /etc"))?;
    settled(manager, "shop_web", 1)?;
    shell(
        lab.node(2),
        "iptables -A INPUT -p udp -m multiport --dports 2377,4789 -j DROP; iptables -A INPUT -p tcp --dport 443 -j REJECT",
    )?;
    let resolve = format!("web.test:443:{}", manager.address());
    let request = || lab.outside_ok(&["curl", "-ksSf", "-m", "20", "--resolve", &resolve, "https://web.test/hostname"]);
    wait::within(NOTIFICATION_MAX, "the failing route", || {
        holds(request().is_err() && run(&skep, "alert ls")?.contains("route-failing"))
    })?;
    ensure!(received(&administrator).is_empty(), "{:?}", received(&administrator));

    run(&skep, "alert unmute")?;
    let of_swarm = ["job-failed job once", "job-stuck job hangs", "tunnel-broken tunnel between h1 and h2"];
    let of_team = ["route-failing service shop_web"];
    await_all(&administrator, "firing", &of_swarm)?;
    await_all(&team, "firing", &of_team)?;
    shell(lab.node(2), "iptables -F INPUT")?;
    wait::until("a response", request)?;
    run(&skep, "service rm once hangs")?;
    await_all(&administrator, "resolved", &of_swarm)?;
    await_all(&team, "resolved", &of_team)?;
    let bodies: String = administrator.accepted().into_iter().map(|one| one.body).collect();
    ensure!(bodies.contains("CLOSED: job once no longer exists") && bodies.contains("console.test"), "{bodies}");
    ensure!(!bodies.contains("route-failing") && received(&team).len() == 2, "{bodies}");
    Ok(())
}
