//! One address takes all that it can of two small nodes' proxies, and another is served meanwhile.

use super::super::common::{becomes, own, run};
use super::common::{ON_H2, await_status, expect, form_with_secrets, start_app};
use anyhow::{Result, ensure};
use skep_conformance::Lab;
use skep_lab::greedy_clients::{self, GREEDY_ADDRESS};

const SHARE_MIB: f64 = 128.0;

pub(crate) fn run_scenario(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(|node| node.limit_memory_mib(1024))?;
    form_with_secrets(lab)?;
    let routes = "-p app.test:8000/https -p staff.test:8000/https";
    let settings = "--https-compress true --https-plain also --https-basic-auth @staff.test=staff";
    start_app(lab, "app", 1, &format!("{ON_H2} {routes} {settings}"), &[])?;
    await_status(lab, 200, "https://app.test/", &[])?;
    let entry = lab.node(1);
    let why = || run(&own(entry), "service why app");

    let guesses = greedy_clients::guess_passwords(lab, entry, "https://staff.test/", 400)?;
    becomes(&format!("{GREEDY_ADDRESS} has sent"), why)?;
    expect(lab, entry, 200, "https://staff.test/", &["-u", "ann:pw"])?;
    drop(guesses);

    let _silent = greedy_clients::open_silent_connections(lab, entry, 80, 17_000)?;
    let _stalled = greedy_clients::stall_streams(lab, entry, "https://app.test/huge", 3000)?;
    becomes("ended requests or connections to make room", why)?;
    for node in lab.nodes().iter().cycle().take(30) {
        expect(lab, node, 200, "http://app.test/", &[])?;
        expect(lab, node, 200, "https://app.test/large", &["--compressed"])?.echo()?;
        let process = greedy_clients::proxy_peak_mib(node)?;
        let sockets = greedy_clients::socket_queues_mib(node)?;
        let code = greedy_clients::proxy_code_mib(node)?;
        ensure!(
            process - code <= SHARE_MIB && sockets <= SHARE_MIB,
            "{}: the proxy has had {process} MiB, of which {code} are code, and its sockets have {sockets}",
            node.name()
        );
    }
    let why = why()?;
    ensure!(why.contains(&format!("{GREEDY_ADDRESS} held")), "{why}");
    Ok(())
}
