//! Executes the manual page by page on fresh Debian machines.

use crate::Scenario;
use crate::node_add::with_laptop;
use crate::readme::on_servers;
use anyhow::{Context, Result, ensure};
use skep_conformance::manual::{Step, build_postgres, shows, steps};
use skep_conformance::{Lab, Machine, Options, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "the_manual_is_typed",
        options: || Options::for_test(4).hosts(&["one", "two", "three", "mirror"]),
        run: |lab| on_servers(lab, |servers| PAGES.iter().try_for_each(|page| follow(lab, servers, page))),
        every_client: false,
    },
    Scenario {
        name: "the_manual_of_the_everyday_swarm",
        options: || Options::for_test(4).hosts(&["one", "two", "three", "mirror"]),
        run: |lab| on_servers(lab, |servers| everyday(lab, servers)),
        every_client: false,
    },
    Scenario {
        name: "the_manual_has_a_tutorial",
        options: || Options::for_test(3).hosts(&["one", "laptop", "mirror"]),
        run: |lab| with_laptop(lab, |laptop, servers| tutorial(lab, laptop, &servers[0])),
        every_client: false,
    },
    Scenario {
        name: "the_manual_goes_on_from_its_tutorial",
        options: || Options::for_test(3).hosts(&["one", "laptop", "mirror"]),
        run: |lab| with_laptop(lab, |laptop, servers| guides_of_the_shop(lab, laptop, &servers[0])),
        every_client: false,
    },
    Scenario {
        name: "the_manual_sets_ranges",
        options: || Options::for_test(2).hosts(&["one", "mirror"]),
        run: |lab| {
            on_servers(lab, |servers| {
                servers[0].shell("dpkg -i skep_*.deb")?;
                follow(lab, servers, "reference/daemon-settings")
            })
        },
        every_client: false,
    },
];

const PAGES: [&str; 8] = [
    "start/first-server",
    "start/more-servers",
    "reference/stack-deploy",
    "concepts/networks",
    "guides/troubleshooting",
    "guides/upgrade",
    "guides/recover",
    "guides/move-the-data-root",
];
/// The guides come first, because they must need no other page.
const EVERYDAY_PAGES: [&str; 9] = [
    "guides/backup-repositories",
    "guides/host-access",
    "guides/https",
    "guides/jobs",
    "guides/maintenance",
    "guides/standbys",
    "concepts/images",
    "concepts/volumes",
    "reference/backups",
];
/// These pages use the tutorial's app, and nothing that another of them has made.
const SHOP_PAGES: [&str; 15] = [
    "concepts/encryption",
    "guides/access",
    "guides/alerts",
    "guides/autoscaling",
    "guides/deploy",
    "guides/drills",
    "guides/forks",
    "guides/logs",
    "guides/postgresql",
    "guides/rollouts",
    "guides/timeline",
    "guides/variables",
    "reference/api-routes",
    "reference/routes",
    // It removes the app.
    "guides/remove",
];
const WITHOUT_PUBLIC_CA: &str = "SKEP_OPTS=--acme-directory=https://localhost:1/directory\n";
const TOKEN: &str = "SWMTKN-1-";

/// Starts from an empty three-node swarm and runs the pages on built-in features.
fn everyday(lab: &Lab, servers: &[Machine]) -> Result<()> {
    for server in servers {
        server.write("/etc/default/skep", WITHOUT_PUBLIC_CA)?;
        server.shell("dpkg -i skep_*.deb")?;
    }
    servers[0].shell("skep swarm init --advertise-addr eth0")?;
    let token = servers[0].shell("skep swarm join-token --quiet worker")?;
    for server in &servers[1..] {
        server.shell(&format!("skep swarm join --token {} {}", token.trim(), lab.node(1).address()))?;
    }
    EVERYDAY_PAGES.iter().try_for_each(|page| follow(lab, servers, page))
}

fn tutorial(lab: &Lab, laptop: &Machine, server: &Machine) -> Result<()> {
    serve_postgres(lab)?;
    server.write("/etc/default/skep", WITHOUT_PUBLIC_CA)?;
    laptop.shell(&format!("echo {} shop.example.com >>/etc/hosts", lab.node(1).address()))?;
    for step in steps("start/tutorial")? {
        match step {
            Step::Save { path, text } => laptop.write(&path, &text)?,
            Step::Type { line, output, .. } => {
                let printed = laptop.shell(&line)?;
                ensure!(output.iter().all(|pattern| shows(&printed, pattern)), "{line}: {printed}");
            }
        }
    }
    Ok(())
}

pub(crate) fn serve_postgres(lab: &Lab) -> Result<()> {
    let image = "localhost:5000/library/postgres:17";
    let mirror = lab.by_name("mirror")?;
    build_postgres(mirror, image)?;
    mirror.ok(&["push", image]).map(drop)
}

fn guides_of_the_shop(lab: &Lab, laptop: &Machine, server: &Machine) -> Result<()> {
    tutorial(lab, laptop, server)?;
    lab.node(1).inside_ok(&["nft", "insert rule inet own in tcp dport 2378 accept"])?;
    let mut failures = Vec::new();
    for page in SHOP_PAGES {
        let typed_page = steps(page)?.into_iter().try_for_each(|step| match step {
            Step::Type { line, output, .. } => typed(laptop, &line, &output).map(drop).context(line),
            // The page shows that file as an example.
            Step::Save { .. } => Ok(()),
        });
        failures.extend(typed_page.err().map(|error| format!("docs/{page}.md: {error:#}")));
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn follow(lab: &Lab, servers: &[Machine], page: &str) -> Result<()> {
    let mut token = String::new();
    let here = |text: &str| lab.nodes().iter().fold(text.to_owned(), |text, node| with_address(&text, node));
    for step in steps(page)? {
        match step {
            Step::Save { path, text } => servers[0].write(&path, &text)?,
            Step::Type { host, line, output } => {
                let server = &servers[lab.by_name(&host)?.number() - 1];
                let line = here(&line).replace(&format!("{TOKEN}…"), &token);
                let output: Vec<String> = output.iter().map(|line| here(line)).collect();
                let printed =
                    typed(server, &line, &output).with_context(|| format!("docs/{page}.md: {host}# {line}"))?;
                token = printed.split_whitespace().find(|word| word.starts_with(TOKEN)).map_or(token, str::to_owned);
            }
        }
    }
    Ok(())
}

fn with_address(text: &str, node: &skep_conformance::Node) -> String {
    text.replace(&format!("10.0.0.{}", node.number()), &node.address())
}

/// Runs a command from the manual. If it has expected output, repeats it until that output appears.
fn typed(server: &Machine, line: &str, output: &[String]) -> Result<String> {
    if output.is_empty() {
        return server.shell(line);
    }
    wait::until(&format!("{output:?}"), || {
        let printed = server.shell(line)?;
        ensure!(output.iter().all(|pattern| shows(&printed, pattern)), "{printed}");
        Ok(printed)
    })
}
