//! Owners, colliding names, shared networks and the clean-up of previews.

use super::User;
use crate::everyday::common::{becomes, form, holds, own, refused, run, shell};
use anyhow::{Result, ensure};
use skep_conformance::{Client, Lab, wait};
use std::fs;

const QUICK: &str = "stop_grace_period: 100ms, deploy: {update_config: {monitor: 100ms}}";

/// Neither stack has an identity.
pub(super) fn colliding_names(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let node = lab.node(1);
    let file = node.scratch().join("stack.yaml");
    let write = |key: &str, volume: &str, config: &str| {
        let service =
            format!("{{image: busybox, command: sleep 1000, volumes: ['{key}:/d'], configs: [{config}], {QUICK}}}");
        let objects = format!("volumes: {{{key}: {volume}}}, configs: {{{config}: {{file: stack.yaml}}}}");
        fs::write(&file, format!("{{version: '3.8', services: {{db: {service}}}, {objects}}}"))
    };
    let deploy = |stack: &str| format!("stack deploy --resolve-image never -c {} {stack}", file.display());
    write("eu_data", "{}", "eu_page")?;
    run(node, &deploy("shop"))?;
    becomes("1/1", || run(node, "service ls"))?;
    becomes("shop_db", || run(&own(node), "volume ls --swarm"))?;
    write("other", "{}", "page")?;
    refused(node, &deploy("shop_eu"), "config shop_eu_page, which belongs to stack shop")?;
    write("data", "{}", "own")?;
    refused(node, &deploy("shop_eu"), "volume shop_eu_data, which belongs to stack shop")?;
    run(&own(node), "stack rm shop")?;
    refused(node, &deploy("shop_eu"), "volume shop_eu_data, which belongs to stack shop")?;
    write("data", "{external: true, name: shop_eu_data}", "own")?;
    run(node, &deploy("shop_eu")).map(drop)
}

pub(super) fn gives_and_shares(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let root = own(lab.node(1));
    let ci = User::with_key(lab, "ci", &format!("--role deploy --stack shop --address {}", lab.node(1).address()))?;
    run(&root, "run -d --name plain busybox httpd -f -h /etc")?;
    let address = run(&root, "inspect -f {{.NetworkSettings.Networks.bridge.IPAddress}} plain")?;
    let fetch = format!("timeout 3 wget -qO- http://{address}/hostname");
    wait::until("the page", || run(&root, &format!("run --rm --init busybox {fetch}")))?;
    ci.ok("service create -d --name shop_n --stop-grace-period 100ms busybox sleep 1000")?;
    wait::until("the task", || ci.ok("exec shop_n.1 true"))?;
    ensure!(ci.ok(&format!("exec shop_n.1 {fetch}")).is_err(), "the task reaches the default bridge");

    ci.write("key", "x")?;
    ci.ok("secret create shop_key key")?;
    ci.ok("inspect shop_n shop_key")?;
    run(&root, "network create -d overlay bus")?;
    ci.refused("service update -d --network-add bus shop_n", "bus")?;
    run(&root, "access share bus shop")?;
    ci.ok("service update -d --network-add bus shop_n")?;
    run(&root, "volume create --label com.docker.stack.namespace=shop uploads")?;
    ci.ok("service update -d --mount-add src=uploads,dst=/u shop_n")?;
    let owned = run(&root, "access owners --filter stack=shop -q")?;
    ensure!(owned.contains("uploads") && owned.contains("bus"), "{owned}");
    run(&root, "access take volume uploads")?;
    ci.refused("service scale -d shop_n=0", "uploads")?;
    run(&root, "access give volume uploads shop")?;
    ci.ok("service scale -d shop_n=0")?;

    // The port closes with the last key.
    run(&root, "access create viewer --role view")?;
    run(&root, "access rm ci")?;
    ci.refused("service ls", "has been removed")?;
    let log = run(&root, "access log")?;
    for text in ["ci (revoked)", "role deploy, stacks shop", "replicas 0"] {
        ensure!(log.contains(text), "{text} is not in: {log}");
    }
    Ok(())
}

/// The identity connects to the second manager. The base image and the volume are on the first.
pub(super) fn previews(lab: &Lab) -> Result<()> {
    form(lab, 2)?;
    let root = own(lab.node(1));
    run(&root, "tag busybox base:1")?;
    becomes("base", || run(&root, "image ls --swarm"))?;
    let ci = User::with_key(lab, "ci", &format!("--role deploy --stack pr-* --address {}", lab.node(2).address()))?;
    ci.write("Dockerfile", "FROM base:1\nCMD [\"sleep\", \"1000\"]\n")?;
    let web = "build: ., volumes: ['data:/d'], stop_grace_period: 100ms, deploy: {placement: {constraints: [node.hostname==h1]}}";
    ci.write("compose.yaml", &format!("{{services: {{web: {{{web}}}}}, volumes: {{data: {{}}}}}}"))?;
    ci.refused("deploy -p prod", "may not use stack prod")?;
    ci.ok("deploy -p pr-new-cart")?;
    ci.ok("service rebalance pr-new-cart_web")?;
    wait::until("the volume", || ci.ok("volume inspect pr-new-cart_data"))?;
    ci.refused("volume rm pr-new-cart_data", "in use by service")?;
    ci.ok("stack rm pr-new-cart")?;
    wait::until("the removal", || ci.ok("volume rm pr-new-cart_data"))?;
    wait::until("the volume's end", || holds(!run(&root, "volume ls --swarm")?.contains("pr-new-cart")))?;
    ci.refused("rmi base:1", "may not remove")?;
    ci.ok("rmi pr-new-cart-web").map(drop)
}

/// The administrator's deploy ties a service to its bind mount, and the team's `client` knows no ties.
pub(super) fn keeps_a_tie(lab: &Lab, client: Client) -> Result<()> {
    let root = own(lab.node(1));
    let file = lab.node(1).scratch().join("tied.yaml");
    let write = |seconds: u32| {
        let app = format!("{{image: busybox, command: sleep {seconds}, {QUICK}}}");
        let agent = format!("{{image: busybox, command: sleep 1000, volumes: ['/var/lib/media:/m'], {QUICK}}}");
        fs::write(&file, format!("{{name: tied, services: {{app: {app}, agent: {agent}}}}}"))
    };
    shell(lab.node(1), "mkdir /var/lib/media")?;
    let deploy = format!("deploy -f {}", file.display());
    write(1000)?;
    run(&root, &format!("{deploy} --read-as stack"))?;
    let flags = format!("--role deploy --stack tied --address {}", lab.node(1).address());
    let team = User { client, ..User::with_key(lab, "media", &flags)? };
    write(2000)?;
    team.ok(&deploy)?;
    let specs = run(&root, "service inspect --format {{.Spec.Labels}} tied_agent")?;
    ensure!(specs.contains("skep.bind-mounts") && run(&root, "service inspect tied_app")?.contains("2000"), "{specs}");
    Ok(())
}
