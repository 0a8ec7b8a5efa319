//! A preview of an app whose volumes are on two nodes.

use super::{Project, wait_until_gone};
use crate::access::User;
use crate::everyday::common::{becomes, form, holds, own, run, shell};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{Lab, wait};

const COMPOSE: &str = r#"
name: shop
x-common: &common {stop_grace_period: 100ms, deploy: {update_config: {monitor: 1s}}}
services:
  db:
    <<: *common
    image: busybox
    command: httpd -f -h /data
    volumes: ["rows:/data"]
    deploy: {update_config: {monitor: 1s}, placement: {constraints: [node.hostname==h2]}}
    x-skep: {fork-scrub: "sed -i s/ann/nobody/ /data/customers"}
  web:
    <<: *common
    build: .
    image: shop-live
    command: httpd -f -p 8080 -h /uploads
    ports: ["shop.test:8080/https", "8080:8080", "8081:8080"]
    environment: {KEY: "${KEY}", MAIL: "smtp://${MAIL_KEY}@mail"}
    env_file: app.env
    secrets: [token]
    volumes: ["./uploads:/uploads", "/var/lib/media:/media"]
    depends_on: [db]
    deploy: {update_config: {monitor: 1s}, placement: {constraints: [node.hostname==h1]}}
    x-skep: {https-plain: only, fork-allow: "sandbox.test:8080", fork-replace: /media=empty}
volumes: {rows: {name: legacy-rows}}
secrets: {token: {file: token}}
"#;
/// A new service whose host name is shorter than the app's.
const API: &str = "init: true, command: httpd -f, ports: [a.test:80/https], x-skep: {https-plain: only}";

pub(super) fn from_creation_to_expiry(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    shell(manager, &format!("echo {} sandbox.test live.test >>/etc/hosts", lab.node(2).address()))?;
    let project = Project::new(manager, &[("compose.yaml", COMPOSE), ("Dockerfile", "FROM busybox"), ("token", "t1")])?;
    project.write(".env", "MAIL_KEY=live")?;
    project.write("app.env", "BUCKET_KEY=live-bucket\nBUCKET_URL=s3://live-bucket")?;
    project.succeeds("swarm update --fork-domain preview.test", &[])?;
    project.succeeds("env set KEY=live", &[])?;
    project.succeeds("deploy", &[])?;
    project.exec("shop_db.1", "echo ann >/data/customers")?;
    project.exec("shop_web.1", "echo picture >/uploads/index.html")?;
    let production = || {
        let tasks = project.succeeds("stack ps -q shop", &[])?;
        let data = project.exec("shop_web.1", "wget -qO- db/customers; cat /uploads/index.html; echo $KEY")?;
        anyhow::Ok([tasks, data, project.succeeds("images -q shop-live", &[])?])
    };
    let before = production()?;

    project.fails("deploy --from shop", &["stack shop is no fork"])?;
    project.succeeds("env set --stack pr-1 KEY=test MAIL_KEY=test BUCKET_KEY=test TYPO=test", &[])?;
    project.write("Dockerfile", "FROM busybox\nENV VERSION=2")?;
    // The new code can neither allow a destination nor skip the scrubbing.
    project.write("compose.yaml", &COMPOSE.replace("sandbox.test", "live.test").replace("sed -i", "true"))?;
    let expected = [
        "http://pr-1.preview.test  release 1, data of shop from",
        "expires in 3 days",
        "the variable TYPO",
        "BUCKET_KEY in BUCKET_URL of pr-1_web.",
    ];
    let printed = project.succeeds("deploy -p pr-1 --from shop --expires 3d --format json", &expected)?;
    let report: Value = serde_json::from_str(printed.lines().last().context("no JSON")?)?;
    let login = report["Login"].as_str().context("no login")?;
    let seen =
        project.exec("pr-1_web.1", "echo $(wget -qO- shop_db/customers) $KEY $VERSION $(cat /run/secrets/token)")?;
    ensure!(seen == "nobody test 2 t1", "{seen}");
    ensure!(project.exec("pr-1_web.1", "echo $MAIL $BUCKET_KEY")? == "smtp://test@mail test");
    let page = |login: &str| get(lab, "/", &["-u", login]);
    ensure!(page(login)?.contains("picture") && page("preview:guess").is_err());
    app_keeps_its_authorization(lab, &project, login)?;
    try_ways_out(lab, &project)?;

    project.exec("pr-1_web.1", "echo changed >/uploads/index.html")?;
    project.fails("deploy -p pr-1 --fresh -f Dockerfile", &["Dockerfile"])?;
    project.succeeds("deploy -p pr-1", &["keeps its data", "No service changes"])?;
    let set_times = |flags: &str| run(&own(manager), &format!("deploy -p pr-1 --from shop {flags}"));
    set_times("--idle 1s")?;
    for node in lab.nodes() {
        wait::until("the fork's sleep", || holds(!node.ok(&["ps", "--all"])?.contains("pr-1_")))?;
        run(&own(node), "volume prune --all --force")?;
    }
    set_times("--idle 1h")?;
    becomes("asleep", || project.succeeds("stack ls", &["FORK OF", "in 3 days"]))?;
    ensure!(page(login)?.contains("changed"));
    set_times("--expires 5s")?;
    wait_until_gone(lab, &project, "pr-1")?;
    ensure!(production()? == before);
    Ok(())
}

fn get(lab: &Lab, path: &str, options: &[&str]) -> Result<String> {
    let url = format!("http://{}{path}", lab.node(1).address());
    let curl = ["curl", "-fsS", "--noproxy", "*", "-m", "100", "-H", "Host: pr-1.preview.test", &url];
    lab.outside_ok(&[&curl, options].concat())
}

fn app_keeps_its_authorization(lab: &Lab, project: &Project<'_>, login: &str) -> Result<()> {
    let script = r#"printf '#!/bin/sh\necho Content-Type: text/plain; echo; env' >cgi-bin/env"#;
    project.exec("pr-1_web.1", &format!("cd /uploads; mkdir cgi-bin; {script}; chmod +x cgi-bin/env"))?;
    let response = get(lab, "/cgi-bin/env", &["-i", "-u", login])?;
    ensure!(response.contains("REQUEST_URI") && !response.contains("AUTHORIZATION"), "{response}");
    let cookie = response.split([' ', ';']).find(|word| word.starts_with("skep-fork=")).context("no cookie")?;
    let with_token = |cookie| get(lab, "/cgi-bin/env", &["-b", cookie, "-H", "Authorization: Bearer app"]);
    ensure!(with_token(cookie)?.contains("Bearer app") && with_token("skep-fork=guess").is_err());
    Ok(())
}

fn try_ways_out(lab: &Lab, project: &Project<'_>) -> Result<()> {
    let gateway = project.exec("shop_web.1", "ip route | awk '/default/ {print $3}'")?;
    let database = project.exec("shop_db.1", "hostname -i | cut -d ' ' -f 1")?;
    let mut ways = vec![format!("{gateway}:8080"), format!("{database}/customers")];
    ways.extend(lab.nodes().iter().map(|node| format!("{}:8080", node.address())));
    let reached = |task: &str, ways: &[String]| {
        let script =
            format!("for way in {}; do timeout 3 wget -qO/dev/null $way && echo $way & done; wait", ways.join(" "));
        project.exec(task, &script)
    };
    // Production reaches them all, so each attempt can succeed.
    wait::until("production's connections", || holds(reached("shop_web.1", &ways)?.lines().count() == ways.len()))?;
    ways.extend(["live.test:8080", "sandbox.test:8081", "x.sandbox.test:8080"].map(String::from));
    ways.push(format!("[{}]:8080", lab.node(2).address_ipv6()));
    let open = reached("pr-1_web.1", &ways)?;
    ensure!(open.is_empty(), "the fork reaches {open}");
    ensure!(project.exec("pr-1_web.1", "wget -qO- sandbox.test:8080")? == "picture");
    for way in ["--network-add shop_default", "--mount-add src=legacy-rows,dst=/live", "--cap-add NET_ADMIN"] {
        project.fails(&format!("service update {way} pr-1_web"), &["fork pr-1 is sealed"])?;
    }
    project.fails("service update --network-add pr-1_default shop_web", &["belongs to fork pr-1"]).map(drop)
}

pub(super) fn by_an_identity(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = "name: shop\nvolumes: {data: {}, state: {}}\nservices:\n  \
        migrate: {image: busybox, command: 'true', volumes: [state:/state]}\n  \
        web: {build: ., init: true, command: httpd -f, depends_on: {migrate: {condition: service_completed_successfully}}, \
        volumes: [data:/data], ports: [shop.test:80/https], x-skep: {https-plain: only, fork-scrub: 'sh /data/scrub'}}";
    let files = [("compose.yaml", compose), ("Dockerfile", "FROM busybox")];
    let project = Project::new(lab.node(1), &files)?;
    project.succeeds("swarm update --fork-domain preview.test", &[])?;
    project.succeeds("deploy", &[])?;
    let stranger = User::with_key(lab, "stranger", "--role deploy --stack other")?;
    stranger.refused("deploy -p other --from shop", "may not fork stack shop")?;
    let ci = User::with_key(lab, "ci", "--role deploy --stack pr-* --fork shop")?;
    files.iter().try_for_each(|(name, text)| ci.write(name, text))?;

    project.exec("shop_web.1", "echo 'echo no such table; exit 3' >/data/scrub")?;
    ci.refused("deploy -p pr-1 --from shop", "no such table")?;
    wait_until_gone(lab, &project, "pr-1")?;

    // A new fork that gets no release would serve production's code.
    project.exec("shop_web.1", "echo true >/data/scrub")?;
    ci.write("Dockerfile", "FROM busybox\nRUN false")?;
    ci.refused("deploy -p pr-1 --from shop", "Removing fork pr-1")?;
    wait_until_gone(lab, &project, "pr-1")?;
    // Nobody has read the password of a failed job.
    ci.write("Dockerfile", "FROM busybox\nRUN rm /bin/httpd")?;
    ci.refused("deploy -p pr-1 --from shop", "the password")?;
    ci.write("Dockerfile", "FROM busybox")?;
    ci.write("compose.yaml", &format!("{compose}\n  api: {{image: busybox, {API}}}"))?;
    let printed = ci.ok("deploy -p pr-1 --from shop")?;
    ensure!(printed.contains("http://pr-1--a-test.preview.test"), "{printed}");
    ci.write("compose.yaml", compose)?;
    let password = printed.split("the password ").nth(1).and_then(|rest| rest.split(',').next()).context("password")?;
    project.exec("pr-1_web.1", "echo new >/data/page")?;
    becomes("new", || get(lab, "/data/page", &["-u", &format!("preview:{password}")]))?;
    ci.ok("stack rm pr-1")?;
    wait_until_gone(lab, &project, "pr-1")?;

    project.exec("shop_web.1", "echo 'until rm /data/go; do sleep 0.1; done; echo nobody >/data/name' >/data/scrub")?;
    std::thread::scope(|scope| {
        let deploy = scope.spawn(|| ci.ok("deploy -p pr-1 --from shop"));
        let job = wait::until("the scrubbing", || {
            let id = project.succeeds("service ps -q pr-1_web-fork-scrub", &[])?.trim().to_owned();
            project.exec(&id, "true").map(|_| id)
        })?;
        let early = ci.refused(&format!("exec {job} ls /data"), "being prepared");
        project.succeeds(&format!("exec --detach {job} touch /data/go"), &[])?;
        deploy.join().unwrap().and(early)
    })?;
    ensure!(ci.ok("exec pr-1_web.1 cat /data/name")?.contains("nobody"));
    ci.refused("deploy -p shop", "may not use stack shop")?;
    ci.refused(
        "service create -d --name pr-2_leak --mount src=pr-1_data,dst=/data busybox:latest top",
        "belongs to fork pr-1",
    )?;
    ci.refused("service create -d --name pr-1_leak busybox:latest top", "in a fork")?;
    project.succeeds("service update --detach --label-rm skep.fork-scrub shop_web", &[])?;
    ci.refused("deploy -p pr-2 --from shop", "would get its personal data")?;
    project.succeeds("service update --detach --label-add skep.fork-scrub=true shop_web", &[])?;
    project.succeeds("service update --detach --cap-add NET_ADMIN shop_web", &[])?;
    ci.refused("deploy -p pr-1 --fresh", "privileges=none")?;
    ci.ok("exec pr-1_web.1 cat /data/name")?;
    project.succeeds("service update --detach --label-add skep.fork-skip=true shop_web", &[])?;
    let printed = ci.ok("deploy -p pr-1")?;
    ensure!(printed.contains("Service web does not run in a fork"), "{printed}");
    project.succeeds("service update --detach --label-add skep.fork-skip=true shop_migrate", &[])?;
    ci.refused("deploy -p pr-1", "no service to deploy")?;
    ci.ok("stack rm pr-1")?;
    wait_until_gone(lab, &project, "pr-1")
}
