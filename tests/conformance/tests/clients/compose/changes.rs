//! `up` of a project whose files or dependencies have changed.

use super::Project;
use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::client::success;
use skep_conformance::{Host, wait};
use std::collections::BTreeMap;
use std::process::Stdio;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("compose_replaces_what_shares_a_replaced_container", shared),
    ("compose_renews_networks_and_volumes", renewed),
    ("compose_moves_to_renamed_networks_and_volumes", renamed),
    ("compose_drops_volumes_of_old_images", old_volumes),
    ("compose_leaves_other_profiles_alone", profiles),
    ("compose_and_docker_compose_agree_on_networks_and_volumes", agreed),
];

/// A command that runs until it receives SIGTERM.
pub(super) const WAITS: &str = r#"["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 0.1; done"]"#;

impl<'h> Project<'h> {
    /// Creates a project from a Compose file in which `WAITS` stands for an idle command.
    fn with(host: &'h Host, text: &str) -> Result<Self> {
        Self::new(host, &text.replace("WAITS", WAITS))
    }

    /// Ids of all containers, by the names of their services.
    fn ids(&self) -> Result<BTreeMap<String, String>> {
        let listed = self.skep(&["ps", "-a", "--format", "{{.Service}} {{.ID}}"])?;
        Ok(listed.lines().filter_map(|line| line.split_once(' ')).map(|(a, b)| (a.into(), b.into())).collect())
    }

    /// Runs `skep compose` with one environment variable set and returns its stderr.
    fn says(&self, variable: (&str, &str), args: &[&str]) -> Result<String> {
        let output = self.skep_command(args).env(variable.0, variable.1).output()?;
        success(&output)?;
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Returns the services whose containers have been replaced since `before`.
    fn replaced(&self, before: &BTreeMap<String, String>) -> Result<Vec<String>> {
        let now = self.ids()?;
        Ok(now
            .into_iter()
            .filter(|(service, id)| before.get(service) != Some(id))
            .map(|(service, _)| service)
            .collect())
    }
}

fn shared(host: &mut Host) -> Result<()> {
    let text = r#"
services:
  gateway: {image: busybox, command: WAITS, environment: {V: "${V-1}"}, ipc: shareable}
  behind: {image: busybox, command: WAITS, network_mode: "service:gateway"}
  beside: {image: busybox, command: WAITS, pid: "service:gateway"}
  linked: {image: busybox, command: WAITS, links: [gateway]}
  alone: {image: busybox, command: WAITS}
"#;
    let shop = Project::with(host, text)?;
    shop.skep(&["up", "-d"])?;
    let before = shop.ids()?;
    let foreseen = shop.says(("V", "2"), &["up", "-d", "--dry-run"])?;
    ensure!(shop.replaced(&before)?.is_empty(), "a dry run changed something: {foreseen}");
    let why = "Container shop-behind-1  Recreate: it shares namespaces or volumes of gateway, which is replaced";
    ensure!(foreseen.contains(why), "{foreseen}");

    let started = |name: &str| host.ok(&["inspect", "-f", "{{.State.StartedAt}}", name]);
    let linked = started("shop-linked-1")?;
    let alone = started("shop-alone-1")?;
    shop.says(("V", "2"), &["up", "-d", "-t", "1"])?;
    ensure!(shop.replaced(&before)? == ["behind", "beside", "gateway"]);
    ensure!(started("shop-linked-1")? != linked, "what is linked to it was not restarted");
    ensure!(started("shop-alone-1")? == alone, "what has nothing to do with it was restarted");
    let address = |service: &str| shop.skep(&["exec", "-T", service, "hostname", "-i"]);
    ensure!(address("behind")? == address("gateway")?, "behind is in another network");
    shop.skep(&["exec", "-T", "linked", "ping", "-c", "1", "-W", "5", "gateway"])?;

    // The same when somebody removed it.
    let before = shop.ids()?;
    host.ok(&["rm", "-f", "shop-gateway-1"])?;
    shop.says(("V", "2"), &["up", "-d", "-t", "1"])?;
    ensure!(shop.replaced(&before)? == ["behind", "beside", "gateway"]);
    ensure!(address("behind")? == address("gateway")?, "behind is in another network");
    let before = shop.ids()?;
    shop.says(("V", "2"), &["up", "-d"])?;
    ensure!(shop.replaced(&before)?.is_empty(), "nothing had changed");
    shop.skep(&["down", "-t", "1"])?;
    shop.nothing_is_left()
}

fn renewed(host: &mut Host) -> Result<()> {
    let text = r#"
services:
  app: {image: busybox, command: WAITS, networks: [front], volumes: ["data:/data", "/scratch"]}
networks: {front: {ipam: {config: [{subnet: "10.7${V-1}.0.0/24"}]}}}
volumes: {data: {labels: {size: "${V-1}"}}}
"#;
    let shop = Project::with(host, text)?;
    shop.skep(&["up", "-d"])?;
    shop.skep(&["exec", "-T", "app", "sh", "-c", "echo kept | tee /data/file > /scratch/file"])?;
    let before = shop.ids()?;

    // A network holds no data, so it is recreated; a volume does, and the user has not confirmed.
    let said = shop.says(("V", "2"), &["up", "-d", "-t", "1"])?;
    ensure!(said.contains("Volume \"shop_data\" exists but doesn't match configuration in compose file"), "{said}");
    ensure!(shop.replaced(&before)?.is_empty(), "its container is attached to the new network");
    let address = shop.skep(&["exec", "-T", "app", "hostname", "-i"])?;
    ensure!(address.starts_with("10.72.0."), "{address}");
    ensure!(shop.skep(&["exec", "-T", "app", "cat", "/data/file"])? == "kept");

    // A network with other containers attached is left unchanged.
    host.ok(&["run", "-d", "--name", "guest", "--network", "shop_front", "busybox", "sleep", "1000"])?;
    let said = shop.says(("V", "3"), &["up", "-d", "-t", "1"])?;
    ensure!(said.contains("network \"shop_front\" has changed, but guest uses it too"), "{said}");
    host.ok(&["rm", "-f", "guest"])?;

    shop.says(("V", "3"), &["up", "-d", "-y", "-t", "1"])?;
    let size = host.ok(&["volume", "inspect", "-f", "{{index .Labels \"size\"}}", "shop_data"])?;
    ensure!(size == "3", "{size}");
    let kept = shop.skep(&["exec", "-T", "app", "sh", "-c", "ls /data; cat /scratch/file"])?;
    ensure!(kept == "kept", "the old data, or without the anonymous volume: {kept}");
    let before = shop.ids()?;
    shop.says(("V", "3"), &["up", "-d"])?;
    ensure!(shop.replaced(&before)?.is_empty(), "nothing had changed");
    shop.skep(&["down", "-v", "-t", "1"])?;
    shop.nothing_is_left()
}

fn renamed(host: &mut Host) -> Result<()> {
    let text = r#"
services: {app: {image: busybox, command: WAITS, volumes: ["data:/data"]}}
networks: {default: {name: "${V-one}net"}}
volumes: {data: {name: "${V-one}"}}
"#;
    let shop = Project::with(host, text)?;
    shop.skep(&["up", "-d"])?;
    shop.says(("V", "two"), &["up", "-d", "-t", "1"])?;
    let used = "{{range .Mounts}}{{.Name}}{{end}} {{range $name, $end := .NetworkSettings.Networks}}{{$name}}{{end}}";
    let used = host.ok(&["inspect", "-f", used, "shop-app-1"])?;
    ensure!(used == "two twonet", "{used}");
    ensure!(!host.ok(&["network", "ls"])?.contains("onenet"), "the network of the old name is left");
    // The old volume holds user data and must be kept.
    ensure!(host.ok(&["volume", "ls", "-q"])?.contains("one"), "the volume of the old name is gone");
    shop.skep(&["down", "-v", "-t", "1"])?;
    shop.nothing_is_left()
}

fn old_volumes(host: &mut Host) -> Result<()> {
    let shop = Project::with(host, r#"services: {app: {image: "${V-with}", command: WAITS, volumes: [/own]}}"#)?;
    for (name, volumes) in [("with", "VOLUME /old /both"), ("without", "VOLUME /both")] {
        let made = host.ok(&["create", "busybox"])?;
        host.ok(&["commit", "-c", volumes, &made, name])?;
        host.ok(&["rm", &made])?;
    }
    shop.skep(&["up", "-d"])?;
    shop.skep(&["exec", "-T", "app", "sh", "-c", "touch /old/a /both/b /own/c"])?;
    shop.says(("V", "without"), &["up", "-d", "-t", "1"])?;
    let left = shop.skep(&["exec", "-T", "app", "sh", "-c", "ls /both /own; grep -c ' /old ' /proc/mounts || true"])?;
    ensure!(left == "/both:\nb\n\n/own:\nc\n0", "{left}");
    shop.skep(&["down", "-v", "-t", "1"])?;
    host.ok(&["volume", "prune", "-f"])?;
    shop.nothing_is_left()
}

fn profiles(host: &mut Host) -> Result<()> {
    let text = r#"
services:
  app: {image: busybox, command: WAITS}
  tool: {image: busybox, command: WAITS, profiles: [debug]}
  wrong: {image: busybox, command: WAITS, restart: sometimes, profiles: [wrong]}
  later: {image: busybox, command: WAITS, networks: [missing], profiles: [later]}
networks: {missing: {external: true}}
"#;
    let shop = Project::with(host, text)?;
    shop.skep(&["--profile", "debug", "up", "-d"])?;
    let running = || -> Result<String> {
        let names = host.ok(&["ps", "--format", "{{.Names}}"])?;
        let mut names: Vec<&str> = names.lines().collect();
        names.sort_unstable();
        Ok(names.join(" "))
    };
    ensure!(running()? == "shop-app-1 shop-tool-1");
    shop.skep(&["stop", "-t", "1"])?;
    ensure!(running()? == "shop-tool-1", "a service of another profile was stopped");
    shop.skep(&["rm", "-fs"])?;
    shop.skep(&["down", "-t", "1"])?;
    ensure!(running()? == "shop-tool-1", "a service of another profile was taken down");

    // An invalid service is rejected when requested, and does not block the others.
    let said = shop.refused(&["up", "-d", "app", "wrong"])?;
    ensure!(said.contains("unknown restart policy: sometimes") && running()? == "shop-tool-1", "{said}");
    shop.skep(&["--profile", "*", "up", "-d", "app"])?;
    shop.skep(&["--profile", "*", "ps"])?;
    shop.skep(&["--profile", "*", "down", "-t", "1"])?;
    shop.nothing_is_left()
}

/// Both tools record the configuration of networks and volumes, and neither may consider the other's as changed.
fn agreed(host: &mut Host) -> Result<()> {
    let text = r#"
services: {app: {image: busybox, command: WAITS, networks: [front], volumes: ["data:/data"]}}
networks: {front: {labels: {a: b}, internal: true}}
volumes: {data: {labels: {a: b}}}
"#;
    let shop = Project::with(host, text)?;
    shop.other(&["up", "-d"])?;
    shop.skep(&["exec", "-T", "app", "touch", "/data/file"])?;
    let network = host.ok(&["network", "inspect", "-f", "{{.Id}}", "shop_front"])?;
    let output = shop.skep_command(&["up", "-d", "-y", "-t", "1"]).stdin(Stdio::null()).output()?;
    success(&output)?;
    ensure!(shop.skep(&["exec", "-T", "app", "ls", "/data"])? == "file", "a volume of the other's was renewed");
    ensure!(host.ok(&["network", "inspect", "-f", "{{.Id}}", "shop_front"])? == network, "its network was renewed");
    shop.skep(&["down", "-v", "-t", "1"])?;
    wait::until("nothing to be left", || shop.nothing_is_left())
}
