//! Requests reach only the paths and containers that were published.

use crate::everyday::common::{becomes, build_with, create, form, holds, own, run};
use crate::everyday::https::{get, own_certificate};
use crate::swarm::settled;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};

const SITE: &str = "RUN mkdir -p /www/public /www/admin && echo open >/www/public/x && echo closed >/www/admin/x
CMD [\"httpd\", \"-f\", \"-h\", \"/www\"]";

pub(super) fn only_to_what_is_published(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    build_with(manager, "files", SITE)?;
    own_certificate(manager, "files.test")?;
    run(manager, "network create -d overlay net")?;
    let route = "-p files.test/public:80/https --https-secret files.test -p 8080:80";
    create(
        &own(manager),
        "files",
        &format!("--replicas 3 --network net --constraint node.role==worker {route} files"),
    )?;
    settled(manager, "files", 3)?;
    for node in lab.nodes() {
        becomes("open", || get(lab, node, "files.test", "/public/x", &["-k"]))?;
        paths_stay_in_their_route(lab, node)?;
    }
    manager.kill_daemon()?;
    ended_tasks_get_nothing(lab, worker)
}

fn paths_stay_in_their_route(lab: &Lab, node: &Node) -> Result<()> {
    for version in ["--http1.1", "--http2"] {
        for (path, status) in [
            ("/public/../admin/x", "404"),
            ("/public/%2e%2e/admin/x", "404"),
            ("/public/..%2fadmin/x", "400"),
            ("/public/..;/admin/x", "400"),
            ("/admin/../%70ublic/x?a=/../b", "200"),
        ] {
            let said = get(lab, node, "files.test", path, &["-k", version, "--path-as-is", "-w", "%{http_code}"])?;
            ensure!(said.ends_with(status) && !said.contains("closed"), "{path} {version}: {said}");
        }
    }
    Ok(())
}

/// Checks that stopped tasks get no requests, even with no manager available to update the routing tables.
fn ended_tasks_get_nothing(lab: &Lab, worker: &Node) -> Result<()> {
    let containers = run(worker, "ps -q")?;
    let containers: Vec<&str> = containers.lines().collect();
    let address = |container: &str| {
        // The default route leads through docker_gwbridge.
        worker.ok(&["exec", container, "sh", "-c", "ip route get 192.0.2.1 | sed -n 's/.* src \\([0-9.]*\\).*/\\1/p'"])
    };
    let mut freed = vec![address(containers[0])?, address(containers[1])?];

    run(worker, &format!("kill {}", containers[0]))?;
    let script = "for i in 1 2 3 4; do timeout 1 wget -qO- files/public/x || exit 1; done";
    wait::until("a VIP without the ended task", || worker.ok(&["exec", containers[2], "sh", "-c", script]))?;

    // This daemon has never seen the proxy's table.
    worker.stop_daemon()?;
    worker.start_daemon()?;
    run(worker, &format!("kill {}", containers[1]))?;
    let server = "echo private >/www/public/x; exec httpd -f -h /www";
    wait::until("containers with the addresses of the ended tasks", || {
        let other = worker.ok(&["run", "-d", "--network", "docker_gwbridge", "files", "sh", "-c", server])?;
        let taken = address(&other)?;
        becomes("private", || worker.curl(&format!("http://{taken}/public/x")))?;
        freed.retain(|free| *free != taken);
        holds(freed.is_empty())
    })?;
    let by_name = get(lab, worker, "files.test", "/public/x?[1-6]", &["-k"])?;
    let by_port =
        lab.outside_ok(&["curl", "-sS", "-m", "10", &format!("http://{}:8080/public/x?[1-6]", worker.address())])?;
    let open = ["open"; 6].join("\n");
    ensure!(by_name == open && by_port == open, "{by_name}\n{by_port}");
    Ok(())
}
