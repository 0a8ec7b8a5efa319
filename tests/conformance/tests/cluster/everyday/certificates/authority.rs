//! An ACME CA and the DNS server of the zone `test`, both on the lab's last machine.

use crate::everyday::common::{becomes, configure, own, run, shell};
use crate::everyday::https::{get, self_signed};
use crate::swarm::on_all;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_conformance::{KillOnDrop, Lab, Node, wait};
use std::fs;
use std::path::PathBuf;

pub(super) const TSIG_SECRET: &str = "c2tlcC10ZXN0LXRzaWcta2V5LW9mLTMyLWJ5dGVzISE=";
/// The address of the names below `wrong.test`. Every machine has an `unreachable` route for it.
const NOWHERE: &str = "192.0.2.1";

pub(super) struct Authority<'a> {
    lab: &'a Lab,
    pub(super) node: &'a Node,
    directory: PathBuf,
    /// The path of the certificate that the CA serves.
    certificate: String,
    pebble: Option<KillOnDrop>,
    _servers: [KillOnDrop; 2],
}

impl<'a> Authority<'a> {
    /// Starts the servers, with `settings` added to pebble's, and points all machines at them. The names below
    /// `good.test` lead to the first machine.
    pub(super) fn start(lab: &'a Lab, settings: &Value) -> Result<Self> {
        let node = lab.nodes().last().context("no machine")?;
        let address = node.address();
        let directory = node.scratch().join("authority");
        let path = directory.display();
        fs::create_dir_all(&directory)?;
        let [certificate, key] = self_signed(node, &format!("IP:{address}"))?;
        let pebble = json!({
            "listenAddress": "127.0.0.1:14001", "managementListenAddress": "127.0.0.1:15000",
            "certificate": certificate, "privateKey": key, "httpPort": 80, "tlsPort": 443,
        });
        fs::write(directory.join("pebble.json"), json!({"pebble": merged(pebble, settings)}).to_string())?;
        fs::write(directory.join("front.js"), include_str!("front.js"))?;
        let zone = format!(
            "$TTL 1\n@ SOA ns admin 1 60 60 60 1\n@ NS ns\nns A {address}\n*.good A {}\n*.wrong A {NOWHERE}\n\
             _acme-challenge.alias CNAME delegated\n*.hosted CNAME balancer.invalid.\n",
            lab.node(1).address()
        );
        fs::write(directory.join("test.zone"), zone)?;
        let knot = format!(
            "server:\n  listen: {address}@53\n  rundir: /run\ndatabase:\n  storage: {path}\n\
             key:\n  - id: skep\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
             acl:\n  - id: update\n    key: skep\n    action: update\n\
             zone:\n  - domain: test\n    storage: {path}\n    acl: update\n"
        );
        fs::write(directory.join("knot.conf"), knot)?;
        let spawn = |line: &str| node.spawn_inside(&["sh", "-c", &format!("cd {path}; exec {line}")]).map(KillOnDrop);
        let servers = [
            spawn("/usr/sbin/knotd -c knot.conf >knot.log 2>&1")?,
            spawn(&format!("node front.js {certificate} {key} >front.log 2>&1"))?,
        ];
        let mut authority = Self { lab, node, directory, certificate, pebble: None, _servers: servers };
        authority.restart_pebble()?;
        becomes("SOA", || authority.knotc("zone-read test"))?;
        let network = format!("echo nameserver {address} >/etc/resolv.conf; ip route add unreachable {NOWHERE}");
        on_all(lab, |node| shell(node, &network).map(drop))?;
        Ok(authority)
    }

    /// Restarts all daemons with this CA and the further `options`.
    pub(super) fn configure_daemons(&self, options: &Value) -> Result<()> {
        let own = json!({"acme-directory": self.directory_url(), "acme-ca": self.certificate});
        let all = merged(own, options).to_string();
        on_all(self.lab, |node| configure(node, &all)).map(drop)
    }

    /// Pebble keeps nothing: it forgets all accounts, and gets a new root.
    pub(super) fn restart_pebble(&mut self) -> Result<()> {
        let path = self.directory.display();
        let curl = "curl -fsk --noproxy '*'";
        let root = format!("{curl} -o {path}/root.pem https://127.0.0.1:15000/roots/0");
        if self.pebble.take().is_some() {
            wait::until("pebble to end", || shell(self.node, &format!("if {root}; then false; fi")))?;
        }
        let serve = format!(
            "cd {path}; PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 \
             exec pebble -config pebble.json -dnsserver {}:53 >pebble.log 2>&1",
            self.node.address()
        );
        self.pebble = Some(KillOnDrop(self.node.spawn_inside(&["sh", "-c", &serve])?));
        wait::until("the CA", || shell(self.node, &format!("{root}; {curl} {}", self.directory_url()))).map(drop)
    }

    fn directory_url(&self) -> String {
        format!("https://{}:14000/dir", self.node.address())
    }

    /// Writes one of the files that steer `front.js`, and returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        fs::write(self.directory.join(name), text)?;
        Ok(self.directory.join(name))
    }

    /// Reads a log of `front.js`, which exists only once it has a line.
    pub(super) fn lines(&self, name: &str) -> Vec<String> {
        fs::read_to_string(self.directory.join(name)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Counts the requests for orders whose name ends with `suffix`.
    pub(super) fn orders(&self, suffix: &str) -> usize {
        self.lines("orders").iter().filter(|line| line.split(' ').next().is_some_and(|n| n.ends_with(suffix))).count()
    }

    pub(super) fn knotc(&self, command: &str) -> Result<String> {
        shell(self.node, &format!("/usr/sbin/knotc -c {}/knot.conf {command}", self.directory.display()))
    }

    /// Waits until `node` serves a certificate of this CA for `host`, and returns its serial number.
    pub(super) fn trusted(&self, node: &Node, host: &str) -> Result<String> {
        let root = self.directory.join("root.pem").display().to_string();
        wait::until(&format!("a trusted certificate for {host}"), || {
            let options = ["--cacert", &root, "-o", "/dev/null", "-w", "%{certs}", "-H", "Host: unrouted.test"];
            // The proxy refuses a host without a route at once. For the real one it would wait for a task.
            let chain = get(self.lab, node, host, "/", &options).with_context(|| format!("{:?}", list(node)))?;
            chain.lines().find(|line| line.starts_with("Serial Number")).map(str::to_owned).context("no serial")
        })
    }
}

fn merged(mut base: Value, more: &Value) -> Value {
    for (key, value) in more.as_object().into_iter().flatten() {
        base[key] = value.clone();
    }
    base
}

fn list(manager: &Node) -> Result<String> {
    run(&own(manager), "certificate ls --no-trunc")
}

/// Waits until the row of `host`, as `STATE|SOURCE|NEXT ATTEMPT|ERROR`, contains `wanted`.
pub(super) fn listed(manager: &Node, host: &str, wanted: &str) -> Result<String> {
    let format = "{{.State}}|{{.Source}}|{{.NextAttempt}}|{{.Error}}";
    becomes(wanted, || own(manager).ok(&["certificate", "ls", "--filter", &format!("host={host}"), "--format", format]))
}

/// Creates a service without tasks that has a route for each of the `hosts`.
pub(super) fn publish(manager: &Node, name: &str, hosts: &[&str], flags: &str) -> Result<()> {
    run(&own(manager), &publish_command(name, hosts, flags)).map(drop)
}

pub(super) fn publish_command(name: &str, hosts: &[&str], flags: &str) -> String {
    let routes: Vec<String> = hosts.iter().map(|host| format!("{host}:80")).collect();
    format!("service create -d --name {name} --replicas 0 --label skep.https={} {flags} busybox", routes.join(","))
}
