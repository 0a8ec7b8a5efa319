//! Two teams, a CI job and a viewer on one swarm.

mod backups;
mod every_route;
mod forward;
mod ownership;
mod releases;
mod ssh;

use crate::Scenario;
use crate::everyday::common::{becomes, form, holds, own, refused, run, shell};
use crate::swarm::leader;
use anyhow::{Context, Result, ensure};
use skep_conformance::{Client, KillOnDrop, Lab, Node, Options, client, wait};
use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "access_keeps_two_teams_apart",
        options: || Options::for_test(3),
        run: |lab| two_teams(lab),
        every_client: false,
    },
    Scenario {
        name: "access_keeps_the_keys_and_releases_of_0_4",
        options: || Options::for_test(1),
        run: |lab| releases::of_0_4(lab),
        every_client: false,
    },
    Scenario {
        name: "access_gives_a_release_only_its_authors_rights",
        options: || Options::for_test(1),
        run: |lab| releases::have_only_its_rights(lab),
        every_client: false,
    },
    Scenario {
        name: "access_pushes_out_no_backup_of_the_plan",
        options: || Options::for_test(1),
        run: |lab| backups::of_an_identity(lab),
        every_client: false,
    },
    Scenario {
        name: "access_with_a_client_of_0_4",
        options: || Options::for_test(1),
        run: |lab| older_client_takes_over(lab),
        every_client: false,
    },
    Scenario {
        name: "access_deploys_beside_a_tie_to_bind_mounts",
        options: || Options::for_test(1),
        run: |lab| deploys_beside_a_tie(lab),
        every_client: false,
    },
    Scenario {
        name: "access_refuses_colliding_names_of_stacks",
        options: || Options::for_test(1),
        run: |lab| ownership::colliding_names(lab),
        every_client: false,
    },
    Scenario {
        name: "access_gives_shares_and_isolates",
        options: || Options::for_test(1),
        run: |lab| ownership::gives_and_shares(lab),
        every_client: false,
    },
    Scenario {
        name: "access_lets_previews_build_and_clean_up",
        options: || Options::for_test(2),
        run: |lab| ownership::previews(lab),
        every_client: false,
    },
    Scenario {
        name: "access_forwards_ports_of_its_stacks",
        options: || Options::for_test(2),
        run: |lab| forward::with_a_key(lab),
        every_client: false,
    },
    Scenario {
        name: "access_through_ssh",
        options: || Options::for_test(3).hosts(&["one", "mirror", "laptop"]),
        run: |lab| ssh::restricted_key(lab),
        every_client: false,
    },
];

/// What only the team of `blog` may ever see.
const BLOG_PASSWORD: &str = "password-of-the-blog";

/// A person or job on the outside machine, with a key or with the files for Docker's client.
pub(crate) struct User<'a> {
    lab: &'a Lab,
    client: Client,
    variables: Vec<(&'static str, String)>,
    directory: PathBuf,
}

impl<'a> User<'a> {
    pub(crate) fn with_key(lab: &'a Lab, name: &str, flags: &str) -> Result<Self> {
        let key = run(&own(lab.node(1)), &format!("access create {name} {flags}"))?;
        let directory = lab.node(1).scratch().join(name);
        fs::create_dir(&directory)?;
        Ok(Self { lab, client: Client::skep(), variables: vec![("SKEP_ACCESS", key)], directory })
    }

    fn with_certificate(lab: &'a Lab, name: &str, flags: &str, manager: &Node) -> Result<Self> {
        let directory = lab.node(1).scratch().join(name);
        run(&own(lab.node(1)), &format!("access create {name} {flags} --cert-dir {}", directory.display()))?;
        let variables = vec![
            ("DOCKER_HOST", format!("tcp://{}:2378", manager.address())),
            ("DOCKER_TLS_VERIFY", "1".into()),
            ("DOCKER_CERT_PATH", directory.display().to_string()),
        ];
        Ok(Self { lab, client: Client::debian_docker(), variables, directory })
    }

    /// The words of `line` are separated by spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = self.client.command("/nonexistent", &line.split(' ').collect::<Vec<_>>());
        command.envs(self.variables.iter().cloned()).current_dir(&self.directory);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn output(&self, line: &str) -> Result<std::process::Output> {
        let mut command = self.command(line);
        self.lab.thread_outside(move || Ok(command.output()?))?.join().unwrap()
    }

    pub(crate) fn ok(&self, line: &str) -> Result<String> {
        client::success(&self.output(line)?).with_context(|| line.to_owned())
    }

    pub(crate) fn refused(&self, line: &str, reason: &str) -> Result<()> {
        let output = self.output(line)?;
        let said = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
        ensure!(!output.status.success() && said.contains(reason), "{line}: {reason:?} is not in: {said}");
        Ok(())
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.directory.join(name), text)?)
    }

    /// Writes an app with a build, a secret, a volume and a route. Its page is `text`.
    fn write_app(&self, stack: &str, text: &str, more: &str) -> Result<()> {
        let steps = format!("RUN mkdir /www; echo {text} >/www/index.html\nCMD [\"httpd\", \"-f\", \"-h\", \"/www\"]");
        self.write(
            "Dockerfile",
            &format!("FROM busybox\nRUN --mount=type=cache,target=/c echo {text} >>/c/log\n{steps}\n"),
        )?;
        self.write("key", text)?;
        let web = format!(
            "build: ., ports: [{stack}.test:80/https], x-skep: {{https-plain: only}}, secrets: [key], volumes: [data:/data], \
             environment: {{PASSWORD: {text}}}, stop_grace_period: 100ms, deploy: {{update_config: {{monitor: 100ms}}, \
             placement: {{constraints: [node.hostname==h3]}}}}{more}"
        );
        let objects = "secrets: {key: {file: key}}\nvolumes: {data: {}}";
        self.write("compose.yaml", &format!("name: {stack}\nservices:\n  web: {{{web}}}\n{objects}\n"))
    }
}

fn page(lab: &Lab, host: &str) -> Result<String> {
    lab.outside_ok(&[
        "curl",
        "-sS",
        "-m",
        "10",
        "-H",
        &format!("Host: {host}"),
        &format!("http://{}/", lab.node(1).address()),
    ])
}

fn two_teams(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    lab.nodes()[1..].iter().try_for_each(|node| node.import_busybox())?;
    let root = own(lab.node(1));
    let address = format!("--address {}", lab.node(1).address());
    let ci = User::with_key(lab, "ci", &format!("--role deploy --stack shop --host shop.test --port 8080 {address}"))?;
    let writer = User::with_key(lab, "writer", &format!("--role deploy --stack blog --host *.test {address}"))?;
    writer.write_app("blog", BLOG_PASSWORD, "")?;
    writer.ok("deploy")?;
    deploys_and_rolls_back(lab, &ci)?;
    takes_over_from_an_administrator(lab, Client::skep())?;
    cannot_become_root(&ci)?;
    cannot_reach_the_other_team(&ci)?;

    let developer = User::with_certificate(lab, "developer", "--role deploy --stack shop", lab.node(2))?;
    let viewer = User::with_certificate(lab, "viewer", "--role look", lab.node(3))?;
    let admin = User::with_certificate(lab, "admin", "--role admin", lab.node(2))?;
    works_with_docker(&developer, &viewer)?;
    ensure!(admin.ok("swarm join-token -q worker")?.starts_with("SWMTKN"));
    every_route::try_every_route(lab, &developer, &viewer)?;
    ensure!(page(lab, "blog.test")?.contains(BLOG_PASSWORD));

    refused(&root, "access log --filter result=refused", "use one of accepted, denied")?;
    let log = run(&root, "access log -n 0 --format {{.Who}}/{{.Action}}/{{.Subject}}/{{.Result}}")?;
    for entry in [
        "root/access identity create/ci/accepted",
        "ci/service update/shop_web/accepted",
        "ci/container exec/shop_web.1/accepted",
        "ci/service remove/blog_web/failed",
        "viewer/service update/shop_web/denied",
    ] {
        ensure!(log.lines().any(|line| line == entry), "{entry} is not in: {log}");
    }
    ensure!(!lab.logs().contains(BLOG_PASSWORD) && !run(&root, "secret ls")?.contains("authority"));
    loses_access(lab, &developer)
}

fn deploys_and_rolls_back(lab: &Lab, ci: &User<'_>) -> Result<()> {
    for text in ["first", "second"] {
        ci.write_app("shop", text, "")?;
        ci.ok("deploy")?;
        becomes(text, || page(lab, "shop.test"))?;
    }
    ci.ok("stack rollback shop")?;
    becomes("first", || page(lab, "shop.test"))?;
    ensure!(ci.ok("exec shop_web.1 cat /run/secrets/key")? == "first");
    ensure!(ci.ok("stack run shop web -- env")?.contains("PASSWORD=first"));
    ci.ok("stack logs shop").map(drop)
}

/// That client writes the zero of `oom_score_adj` into its release, and the administrator's does not.
fn older_client_takes_over(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let program = client::environment("SKEP_TEST_RELEASED_0_4");
    let client = || Client { program: Clone::clone(&program), ..Client::skep() };
    takes_over_from_an_administrator(lab, client())?;
    ownership::keeps_a_tie(lab, client())
}

/// The stack has a service with a bind mount, and a backup that its file does not name.
fn takes_over_from_an_administrator(lab: &Lab, teams_client: Client) -> Result<()> {
    let root = own(lab.node(1));
    let file = lab.node(1).scratch().join("old.yaml");
    let common = "image: busybox, stop_grace_period: 100ms, deploy: {update_config: {monitor: 100ms}}";
    let write = |seconds: u32| {
        let app = format!("{{{common}, command: sleep {seconds}, volumes: [data:/data]}}");
        let agent = format!(
            "{{{common}, command: sleep 1000, oom_score_adj: 0, volumes: ['/etc/hostname:/h:ro', 'state:/s']}}"
        );
        fs::write(
            &file,
            format!("{{name: old, services: {{app: {app}, agent: {agent}}}, volumes: {{data: {{}}, state: {{}}}}}}"),
        )
    };
    let deploy = format!("deploy -f {}", file.display());
    write(1000)?;
    run(&root, &format!("{deploy} --read-as stack"))?;
    run(&root, "service update -d --backup @daily --backup-to /var/lib old_app")?;
    let team = User::with_key(lab, "team", &format!("--role deploy --stack old --address {}", lab.node(1).address()))?;
    let team = User { client: teams_client, ..team };
    write(2000)?;
    let plan = team.ok(&deploy)?;
    ensure!(plan.contains("Update service old_app") && !plan.contains("skep.backup"), "{plan}");
    let app = team.ok("service inspect old_app")?;
    ensure!(app.contains("2000") && app.contains("skep.backup-to"), "{app}");
    ensure!(team.ok("stack history old")?.contains("team"));
    team.refused("exec old_agent.1 cat /h", "bind mounts")?;
    run(&root, "service update -d --backup @daily --backup-to /var/lib old_agent")?;
    let plan = team.ok("stack rollback old")?;
    ensure!(plan.contains("Update service old_app") && !plan.contains("Update service old_agent"), "{plan}");
    team.ok("stack rm old").map(drop)
}

/// The stack is older than its first release, so it gets no tie to its bind mounts until the administrator sets one.
fn deploys_beside_a_tie(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let root = own(lab.node(1));
    let file = lab.node(1).scratch().join("tied.yaml");
    let write = |seconds: u32| {
        let common = "image: busybox, stop_grace_period: 100ms, deploy: {update_config: {monitor: 100ms}}";
        let agent = format!("{{{common}, command: sleep 1000, volumes: ['/var/lib/media:/m']}}");
        fs::write(
            &file,
            format!("{{name: old, services: {{app: {{{common}, command: sleep {seconds}}}, agent: {agent}}}}}"),
        )
    };
    write(1000)?;
    shell(lab.node(1), "mkdir /var/lib/media")?;
    run(&root, &format!("stack deploy -c {} old", file.display()))?;
    let deploy = format!("deploy -f {}", file.display());
    run(&root, &deploy)?;
    let labels = run(&root, "service inspect --format {{.Spec.Labels}} old_agent")?;
    ensure!(!labels.contains("skep.bind-mounts"), "{labels}");
    run(&root, "service update --label-add skep.bind-mounts=stay old_agent")?;
    let team = User::with_key(lab, "team", &format!("--role deploy --stack old --address {}", lab.node(1).address()))?;
    write(2000)?;
    let plan = team.ok(&deploy)?;
    ensure!(plan.contains("Update service old_app") && !plan.contains("Update service old_agent"), "{plan}");
    Ok(())
}

fn cannot_become_root(ci: &User<'_>) -> Result<()> {
    for (flags, reason) in [
        ("--mount-add type=bind,src=/,dst=/host", "bind mounts"),
        ("--cap-add SYS_ADMIN", "added capabilities"),
        ("--network-add host", "host"),
        ("--log-driver syslog", "log drivers"),
        ("--sysctl-add net.ipv4.ip_forward=1", "sysctls"),
        ("--backup @daily --backup-to /etc/cron.d", "label skep.backup"),
        ("--publish-add 2222:22", "port 2222 is not granted"),
        ("--publish-add bank.test:80/https", "bank.test is not granted"),
    ] {
        ci.refused(&format!("service update -d {flags} shop_web"), reason)?;
    }
    ci.refused("run --rm busybox true", "may not POST /containers/create")?;
    ci.refused("exec --privileged shop_web.1 true", "privileged")?;
    ci.refused("swarm join-token manager", "may not GET /swarm")?;
    ci.refused("access create friend --role admin", "may not POST")?;
    ci.refused("--as root/x service ls", "does not accept --as")?;
    ci.refused("secret create skep.release.shop.9 key", "write a release")?;
    ci.refused("build --network host -t shop_x .", "build option networkmode")?;
    ci.refused("build -t busybox .", "begin the name with shop_")?;
    for (step, reason) in
        [("RUN --network=host true", "the network host"), ("ADD http://127.0.0.1:1/ /x", "ADD with a URL")]
    {
        ci.write("Dockerfile", &format!("FROM busybox\n{step}\n"))?;
        ci.refused("build -t shop_x .", reason)?;
    }
    Ok(())
}

fn cannot_reach_the_other_team(ci: &User<'_>) -> Result<()> {
    for line in ["service ls", "stack ls", "secret ls", "network ls", "images", "volume ls --swarm", "node ps h3"] {
        let listed = ci.ok(line)?;
        ensure!(listed.contains("shop") && !listed.contains("blog"), "{line}: {listed}");
    }
    let events = ci.ok("events --since 1h --until 0s")?;
    ensure!(events.contains("shop_web") && !events.contains("blog"), "{events}");
    ci.refused("service rm blog_web", "not found")?;
    ci.refused("exec blog_web.1 true", "No such container")?;
    ci.refused("service update -d --mount-add src=blog_data,dst=/blog shop_web", "blog_data")?;
    ci.refused("service update -d --no-resolve-image --image blog-web shop_web", "another stack's")?;
    ci.refused("deploy -p blog", "may not use stack blog")?;
    let id = run(&own(ci.lab.node(1)), "images -q --no-trunc blog_web")?;
    for image in [&id, &id["sha256:".len()..][..6], &format!("blog_web:{}", &id["sha256:".len()..][..12])] {
        ci.write("Dockerfile", &format!("FROM busybox\nCOPY --from={image} /www /www\n"))?;
        ensure!(!ci.output("build -t shop_x .")?.status.success(), "{image} was copied");
    }
    ci.write(
        "Dockerfile",
        &format!("FROM busybox\nRUN --mount=type=cache,target=/c grep first /c/log && ! grep {BLOG_PASSWORD} /c/log\n"),
    )?;
    ci.ok("build -t shop_x .").map(drop)
}

fn works_with_docker(developer: &User<'_>, viewer: &User<'_>) -> Result<()> {
    developer.write("Dockerfile", "FROM busybox\nCMD [\"sh\", \"-c\", \"echo working; sleep 1000\"]\n")?;
    developer.ok("build -t shop_worker .")?;
    let file =
        "version: '3.8'\nservices:\n  worker: {image: shop_worker, configs: [settings], stop_grace_period: 1s}\n";
    developer.write("compose.yaml", &format!("{file}configs: {{settings: {{file: Dockerfile}}}}\n"))?;
    developer.ok("stack deploy --resolve-image never -c compose.yaml shop")?;
    becomes("working", || developer.ok("service logs shop_worker"))?;
    ensure!(developer.ok("exec shop_worker.1 cat /settings")?.contains("FROM busybox"));
    becomes("working", || viewer.ok("service logs shop_worker"))?;
    ensure!(viewer.ok("service inspect blog_web")?.contains("PASSWORD=(hidden)"));
    ensure!(!viewer.ok("config inspect --pretty shop_settings")?.contains("FROM"));
    viewer.refused("service scale -d shop_web=0", "has the role view")
}

/// A removal on one manager ends a stream on another, and a manager without a leader accepts no identity.
fn loses_access(lab: &Lab, developer: &User<'_>) -> Result<()> {
    let mut shell = developer.command("exec shop_web.1 sh -c");
    shell.arg("touch /tmp/open; sleep 1000");
    let mut shell = KillOnDrop(lab.thread_outside(move || Ok(shell.spawn()?))?.join().unwrap()?);
    wait::until("the shell", || run(lab.node(1), "exec shop_web.1 ls /tmp/open"))?;
    let mut logs = developer.command("service logs -f shop_worker");
    let mut logs = KillOnDrop(lab.thread_outside(move || Ok(logs.spawn()?))?.join().unwrap()?);
    logs.0.stdout.as_mut().context("no output")?.read_exact(&mut [0])?;
    run(&own(lab.node(1)), "access rm developer")?;
    developer.refused("service ls", "this identity has been removed")?;
    if let Some(client) = Client::docker_29() {
        let newer =
            User { lab, client, variables: developer.variables.clone(), directory: developer.directory.clone() };
        newer.refused("service ls", "this identity has been removed")?;
    }
    wait::until("the shell's end", || holds(shell.0.try_wait()?.is_some()))?;
    let status = wait::until("the end of the logs", || logs.0.try_wait()?.context("they go on"))?;
    ensure!(!status.success(), "logs that were cut off count as complete");

    let guest = User::with_key(lab, "guest", "--role view --expires 2s")?;
    wait::until("its expiry", || guest.refused("service ls", "expired at"))?;
    let job = User::with_key(lab, "job", "--role view --stack shop")?;
    let first = leader(lab, lab.node(1))?;
    first.kill_daemon()?;
    becomes("shop_web", || job.ok("service ls"))?;
    let mut others = lab.nodes().iter().filter(|node| node.number() != first.number());
    others.next().context("no second manager")?.kill_daemon()?;
    let last = format!("-H tcp://{}:2378 service ls", others.next().context("no third manager")?.address());
    wait::until("a refusal", || job.refused(&last, "cannot check access"))
}
