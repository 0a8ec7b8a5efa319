//! `skep node add` and `skep node upgrade`, typed on a laptop that reaches fresh Debian servers only by SSH.

use crate::Scenario;
use crate::everyday::common::{becomes, shell};
use crate::readme::on_servers;
use anyhow::{Context, Result, ensure};
use skep_conformance::client::failure;
use skep_conformance::manual::{Step, shows, steps};
use skep_conformance::{Client, Lab, Machine, Options, wait};
use skep_lab::internet::Nat;
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "node_add_leads_from_a_laptop_to_three_managers",
        options: || Options::for_test(5).hosts(&["one", "two", "three", "laptop", "mirror"]),
        run: |lab| with_laptop(lab, |laptop, servers| three_managers(lab, laptop, servers)),
        every_client: false,
    },
    Scenario {
        name: "node_add_names_each_obstacle_and_continues",
        options: || Options::for_test(6).hosts(&["one", "two", "three", "four", "laptop", "mirror"]),
        run: |lab| with_laptop(lab, |laptop, servers| obstacles(lab, laptop, servers)),
        every_client: false,
    },
    Scenario {
        name: "node_add_takes_servers_behind_nat",
        options: || Options::for_test(7).hosts(&["one", "two", "three", "home", "six", "laptop", "mirror"]),
        run: |lab| with_laptop(lab, |laptop, _| behind_nat(lab, laptop)),
        every_client: false,
    },
    Scenario {
        name: "node_upgrade_stops_at_a_node_that_does_not_return",
        options: || Options::for_test(5).hosts(&["one", "two", "three", "laptop", "mirror"]),
        run: |lab| with_laptop(lab, upgrade),
        every_client: false,
    },
];

const ADD_THREE: &str = "skep node add root@one root@two root@three";
/// Well below the 30 s for which `ssh` waits for a host that is the only one.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(15);

/// Boots fresh Debians with sshd, and a laptop that has skep's program and reaches each server by its host name. The
/// lab's last two machines are the laptop and the image mirror. The laptop has the release files in `/root`.
pub(crate) fn with_laptop(lab: &Lab, work: impl FnOnce(&Machine, &[Machine]) -> Result<()>) -> Result<()> {
    on_servers(lab, |machines| {
        let (laptop, servers) = machines.split_last().context("no laptop")?;
        laptop.shell("tar -xzf skep-*.tar.gz -C /usr/local/bin --strip-components=1 --wildcards --no-wildcards-match-slash '*/skep'")?;
        let key = laptop.shell("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub")?;
        let mut config = "StrictHostKeyChecking accept-new\nLogLevel ERROR\n".to_owned();
        for (server, node) in servers.iter().zip(lab.nodes()) {
            server.start_sshd(&key)?;
            node.inside_ok(&["nft", "insert rule inet own in tcp dport 22 accept"])?;
            config.push_str(&format!("Host {}\n  HostName {}\n", node.name(), node.address()));
        }
        laptop.write("/root/.ssh/config", &config)?;
        work(laptop, servers)
    })
}

fn three_managers(lab: &Lab, laptop: &Machine, servers: &[Machine]) -> Result<()> {
    let printed = laptop.shell(&format!("{ADD_THREE} 2>&1"))?;
    ensure!(!printed.contains("SWMTKN") && printed.contains("--encryption required"), "{printed}");
    ensure!(logins(servers)? == [1, 1, 1], "logins: {:?}", logins(servers)?);
    ensure_managers(laptop, "Leader Reachable Reachable")?;
    wait_until_nothing_is_left(laptop, servers)?;

    // The manual's first command is the same, so it also shows that a second run changes nothing.
    let daemons = daemon_pids(servers)?;
    for step in steps("start/add-servers")? {
        let Step::Type { line, output, .. } = step else { continue };
        let printed = laptop.shell(&line)?;
        ensure!(output.iter().all(|pattern| shows(&printed, pattern)), "docs/start/add-servers.md: {line}: {printed}");
    }
    ensure!(daemon_pids(servers)? == daemons, "a daemon was restarted");

    laptop.shell("echo a-long-password | skep console adduser anna; test ! -e /etc/skep/console-users")?;
    servers.iter().try_for_each(|server| server.shell("skep console users | grep anna").map(drop))?;
    let report = laptop.shell("skep doctor 2>&1 || true")?;
    ensure!(report.contains("Checks of ssh://root@one") && report.contains(" problems, "), "{report}");
    let press_tab = r#"source <(skep completion bash); COMP_LINE='skep node ps t'; COMP_POINT=${#COMP_LINE}
                       _skep skep t ps; echo "${COMPREPLY[@]}""#;
    let offered = laptop.shell(press_tab)?;
    ensure!(offered == "three two", "{offered}");

    lab.cut(&[1])?;
    wait::until("a new leader", || servers[1].shell("skep network create --driver overlay elected"))?;
    let started = Instant::now();
    let printed = laptop.shell("echo x | skep secret create after-failover - 2>&1")?;
    ensure!(started.elapsed() < FAILOVER_TIME_MAX && printed.contains("instead of ssh://root@one"), "{printed}");
    // Docker's CLI reads the context, which now names the manager that works.
    laptop.upload(&Client::newer_docker().program)?;
    let listed = laptop.shell("chmod +x docker; ./docker --context swarm secret ls")?;
    ensure!(listed.contains("after-failover"), "{listed}");
    Ok(())
}

/// Two cloud servers with the same private address, an ordinary server, one with no open port, and one without IPv4.
fn behind_nat(lab: &Lab, laptop: &Machine) -> Result<()> {
    for (number, private) in [(1, "172.31.0.11"), (2, "172.31.0.11"), (4, "192.168.1.20")] {
        lab.put_behind_nat(number, Nat::OneToOne, private)?;
    }
    shell(
        lab.node(4),
        "nsenter --net=/run/netns/router nft insert rule router incoming iifname eth0 th dport != 22 drop",
    )?;
    let printed = laptop.shell("skep node add root@one root@home root@two root@three 2>&1")?;
    for expected in ["one: is behind NAT", "home: stays a worker", "Traffic between the nodes is encrypted", "4 of 4"] {
        ensure!(printed.contains(expected), "{printed}");
    }
    ensure_managers(laptop, "Leader Reachable Reachable")?;

    // Only the third server has IPv6, and a worker must reach the leader.
    laptop.shell("skep -H ssh://root@three node demote two; skep -H ssh://root@three node demote one")?;
    wait::until("one manager", || ensure_managers(laptop, "Leader"))?;
    let six = lab.node(5);
    shell(six, "ip -4 address flush dev eth0")?;
    for node in [lab.node(3), six, lab.node(6)] {
        shell(node, "nft insert rule inet own in meta l4proto icmpv6 accept")?;
    }
    laptop.shell(&format!("sed -i 's/{}$/{}/' ~/.ssh/config", six.address(), six.address_ipv6()))?;
    let printed = laptop.shell("skep node add --managers 1 root@six 2>&1")?;
    ensure!(printed.contains("some of it passes through a manager") && printed.contains("5 of 5"), "{printed}");

    let printed = laptop.shell("skep node add root@three root@one root@two root@six 2>&1")?;
    ensure!(printed.contains("one: stays a worker, because six cannot reach it over IPv6"), "{printed}");
    ensure_managers(laptop, "Leader")
}

fn obstacles(lab: &Lab, laptop: &Machine, servers: &[Machine]) -> Result<()> {
    let [one, _, three, four] = servers else { anyhow::bail!("four servers are needed") };
    let add = "skep node add --release /root admin@one root@two admin@three";
    laptop.shell("sed -i 's/^Host two$/&\\n  ProxyJump root@one/' ~/.ssh/config")?;
    three.shell("mv /etc/sudoers.d/admin /root")?;
    expect_failure(laptop, add, "admin@three: the user is not root")?;
    three.shell("mv /root/admin /etc/sudoers.d")?;
    expect_failure(laptop, "skep node add root@one admin@one", "are the same server")?;
    laptop.shell("mkdir damaged; cp SHA256SUMS damaged; touch damaged/$(echo skep-*.tar.gz)")?;
    expect_failure(laptop, "skep node add --release damaged root@one", "does not match its checksum")?;

    // Control-C reaches the whole process group.
    let interrupted = format!(
        "set -m; mkfifo progress; {add} >progress & exec 3<progress; grep -q sending <&3
         ssh root@one 'until ls /usr/local/lib/skep-install.*/received; do sleep 0.01; done' 2>/dev/null
         kill -INT -- -$!; ! wait $!"
    );
    laptop.run(&["timeout", "60", "bash", "-ec", &interrupted])?;
    wait_until_nothing_is_left(laptop, servers)?;

    with_closed_port(lab, 1, "tcp dport 2377", || expect_failure(laptop, add, "Open 2377/tcp on one"))?;
    with_closed_port(lab, 2, "meta l4proto udp", || expect_failure(laptop, add, "open 2377/udp on two"))?;
    with_closed_port(lab, 3, "tcp dport 2377", || becomes("three: stays a worker", || laptop.shell(add)).map(drop))?;
    ensure_managers(laptop, "Leader")?;
    laptop.shell(add)?;
    ensure_managers(laptop, "Leader Reachable Reachable")?;

    // With a second interface, the daemon cannot choose its address by itself.
    lab.node(4).inside_ok(&["sh", "-ec", "ip link add lan up type bridge; ip address add 192.168.5.4/24 dev lan"])?;
    laptop.shell("skep node add --name staging root@four; skep context use swarm")?;
    expect_failure(laptop, "skep node add root@four", "root@four: is in another swarm")?;
    four.shell("skep swarm leave --force; systemctl stop skep")?;
    let printed = laptop.shell("skep node add root@four")?;
    ensure!(printed.contains("between four, one, three, two") && printed.contains("4 of 4"), "{printed}");
    ensure_managers(laptop, "Leader Reachable Reachable")?;
    logins_are_shared(laptop, one)
}

/// Checks the logins of a command with many requests, of one with more streams than a login allows, and with a control
/// master of the user's.
fn logins_are_shared(laptop: &Machine, server: &Machine) -> Result<()> {
    let logins_of = |line: &str| -> Result<usize> {
        let before = server.ssh_logins()?;
        laptop.shell(line)?;
        Ok(server.ssh_logins()? - before)
    };
    let skep = "skep -H ssh://root@one";
    let many_requests = logins_of(&format!("{skep} service create --name web --replicas 2 traefik/whoami"))?;
    ensure!(many_requests == 1, "{many_requests} logins");
    let services: Vec<_> =
        (0..12).map(|n| format!("s{n}: {{image: busybox, network_mode: none, command: sleep 8}}")).collect();
    laptop.write("streams/compose.yaml", &format!("services: {{{}}}", services.join(", ")))?;
    let many_streams = logins_of(&format!("cd streams; {skep} compose up >log 2>&1; ! grep -i 'mux_\\|refused' log"))?;
    ensure!((2..=5).contains(&many_streams), "{many_streams} logins");
    wait_until_nothing_is_left(laptop, &[])?;

    laptop.shell("sed -i '1i ControlMaster auto\\nControlPath ~/.ssh/master-%C\\nControlPersist 60' ~/.ssh/config")?;
    let with_users_master = logins_of(&format!("{skep} node ls; {skep} service ps web; ssh -O exit root@one"))?;
    ensure!(with_users_master == 1, "{with_users_master} logins");
    Ok(())
}

fn upgrade(laptop: &Machine, servers: &[Machine]) -> Result<()> {
    servers[1].shell("dpkg -i skep_*.deb")?;
    laptop.shell(&format!("{ADD_THREE}; skep service create --name web --mode global traefik/whoami"))?;
    let tasks = || laptop.shell("skep service ps --quiet web | sort");
    let tasks_before = tasks()?;
    let before = daemon_pids(servers)?;
    let command = "skep node upgrade --force --release /root";
    let printed = laptop.shell(command)?;
    let last = printed.lines().rfind(|line| line.ends_with("is ready"));
    ensure!(last.is_some_and(|line| line.starts_with("root@one")), "the leader is not last: {printed}");
    ensure!(daemon_pids(servers)?.iter().zip(&before).all(|(new, old)| new != old), "{printed}");
    ensure!(tasks()? == tasks_before, "tasks were replaced");
    servers[1].shell("test ! -e /usr/local/bin/skep")?;
    ensure_managers(laptop, "Leader Reachable Reachable")?;

    // As the only worker, the third server is upgraded first.
    laptop.shell("skep node demote three")?;
    wait::until("the demotion", || ensure_managers(laptop, "Leader Reachable"))?;
    servers[2].write("/etc/skep/daemon.json", "{")?;
    let before = daemon_pids(&servers[..2])?;
    expect_failure(laptop, command, "The upgrade stopped at root@three. Not changed: ")?;
    ensure!(daemon_pids(&servers[..2])? == before, "the upgrade went on");
    wait_until_nothing_is_left(laptop, servers)
}

fn expect_failure(laptop: &Machine, line: &str, message: &str) -> Result<()> {
    let printed = failure(&laptop.command(&["bash", "-ec", line]).output()?).with_context(|| line.to_owned())?;
    ensure!(printed.contains(message) && !printed.contains("SWMTKN"), "{line}: no \"{message}\" in: {printed}");
    Ok(())
}

fn with_closed_port(lab: &Lab, number: usize, rule: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    // On the switch, like a provider's firewall, which the server's doctor cannot see.
    lab.set_provider_firewall(&format!("oifname p{number} {rule} drop"))?;
    work()?;
    lab.set_provider_firewall("")
}

fn ensure_managers(laptop: &Machine, expected: &str) -> Result<()> {
    let found = laptop.shell("skep node ls --format '{{.ManagerStatus}}' | sort | xargs")?;
    ensure!(found == expected, "managers: {found}");
    Ok(())
}

fn wait_until_nothing_is_left(laptop: &Machine, servers: &[Machine]) -> Result<()> {
    wait::until("ssh and the temporary files to be gone", || {
        laptop.shell("if pgrep -ax ssh || ls -d /tmp/skep-ssh-*; then exit 1; fi")?;
        servers.iter().try_for_each(|server| server.shell("! ls -d /usr/local/lib/skep-install.*").map(drop))
    })
}

fn logins(servers: &[Machine]) -> Result<Vec<usize>> {
    servers.iter().map(Machine::ssh_logins).collect()
}

fn daemon_pids(servers: &[Machine]) -> Result<Vec<String>> {
    servers.iter().map(|server| server.shell("systemctl show --value --property MainPID skep")).collect()
}
