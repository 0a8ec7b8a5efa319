//! Measures what greedy clients from one address cost the HTTPS proxy of a node with 1 GiB, and its other clients.

use super::network::lab_options;
use super::table::{Measured, plain};
use crate::images;
use crate::sh::say;
use anyhow::Result;
use skep_lab::{HostNodejs, Lab, greedy_clients, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const STALLED_STREAMS: usize = 10_000;
const SILENT_CONNECTIONS: usize = 17_000;
const GUESSES: usize = 400;
/// Each user logs in once, because the proxy remembers an accepted password.
const USERS: usize = 7;
/// How long the measurement goes on once all clients have started.
const LOAD_DURATION: Duration = Duration::from_secs(15);
/// Serves 8 MB of text at `/large`. It runs on the host's Node.js.
const APP: &str = "const large = Buffer.from(require('crypto').randomBytes(4e6).toString('hex'));
    require('http').createServer(({url}, response) =>
      response.setHeader('Content-Type', 'text/plain').end(url === '/large' ? large : 'ok')).listen(8000)";
const CREATE: &str = "service create --name app -p app.test:8000/https -p staff.test:8000/https --https-challenge none \
    --https-plain also --https-basic-auth @staff.test=staff";

#[derive(Default)]
struct Observations {
    sockets_mib: f64,
    requests: usize,
    failures: usize,
    slowest_ms: f64,
}

pub(super) fn measure(skep: &Path) -> Result<String> {
    say("greedy clients on a small node");
    let stalls = "10,000 stalled streams and 17,000 silent connections";
    // Each lab ends with its statement, because the next one has the same name.
    let uncompressed = measure_stalls(&start(skep, false)?, stalls)?;
    let compressed = measure_stalls(&start(skep, true)?, "the same with compression")?;
    let rows = [uncompressed, compressed, measure_logins(&start(skep, false)?)?];
    let head = ["from one address, on 1 GiB", "peak RSS", "socket queues", "failed for another address", "its slowest"];
    Ok(plain(&head.map(str::to_owned), &rows))
}

fn start(skep: &Path, compresses: bool) -> Result<Lab> {
    let lab = Lab::up_small(&lab_options(skep, 1))?;
    lab.form_swarm(1, &[])?;
    let node = lab.node(1);
    node.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    let users =
        lab.outside_ok(&["sh", "-ec", &format!("for n in $(seq {USERS}); do htpasswd -nbBC 10 user$n pw; done")])?;
    node.ok_with_input(&["secret", "create", "staff", "-"], &users)?;
    let nodejs = HostNodejs::find()?;
    let line = format!("{CREATE} --https-compress {compresses} {} busybox {} -e", nodejs.mount_flags(), nodejs.program);
    node.ok(&line.split_whitespace().chain([APP]).collect::<Vec<_>>())?;
    wait::until("the app", || request_ms(&lab, "https://app.test/"))?;
    Ok(lab)
}

fn measure_stalls(lab: &Lab, title: &str) -> Result<Vec<String>> {
    let node = lab.node(1);
    let mut seen = Observations::default();
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let _silent = greedy_clients::open_silent_connections(lab, node, 80, SILENT_CONNECTIONS)?;
            let _stalled = greedy_clients::stall_streams(lab, node, "https://app.test/large", STALLED_STREAMS)?;
            std::thread::sleep(LOAD_DURATION);
            anyhow::Ok(())
        });
        while !load.is_finished() {
            for url in ["http://app.test/", "https://app.test/", "https://app.test/large"] {
                seen.observe(lab, url)?;
            }
        }
        load.join().expect("starting the clients does not panic")
    })?;
    seen.into_row(lab, title)
}

fn measure_logins(lab: &Lab) -> Result<Vec<String>> {
    let _guesses = greedy_clients::guess_passwords(lab, lab.node(1), "https://staff.test/", GUESSES)?;
    let mut seen = Observations::default();
    for user in 1..=USERS {
        seen.observe(lab, &format!("https://user{user}:pw@staff.test/"))?;
    }
    seen.into_row(lab, "400 wrong passwords in flight, bcrypt of cost 10")
}

fn request_ms(lab: &Lab, url: &str) -> Result<f64> {
    let target = format!("::{}:", lab.node(1).address());
    let began = Instant::now();
    lab.outside_ok(&["curl", "-fsSk", "--noproxy", "*", "-m", "20", "-o", "/dev/null", "--connect-to", &target, url])?;
    Ok(began.elapsed().as_secs_f64() * 1000.0)
}

impl Observations {
    fn observe(&mut self, lab: &Lab, url: &str) -> Result<()> {
        self.requests += 1;
        match request_ms(lab, url) {
            Ok(time_ms) => self.slowest_ms = self.slowest_ms.max(time_ms),
            Err(error) => {
                say(&format!("{error:#}"));
                self.failures += 1;
            }
        }
        self.sockets_mib = self.sockets_mib.max(greedy_clients::socket_queues_mib(lab.node(1))?);
        Ok(())
    }

    fn into_row(self, lab: &Lab, title: &str) -> Result<Vec<String>> {
        Ok(vec![
            title.to_owned(),
            Measured::once(greedy_clients::proxy_peak_mib(lab.node(1))?, "MiB").show(),
            Measured::once(self.sockets_mib, "MiB").show(),
            format!("{} of {}", self.failures, self.requests),
            Measured::once(self.slowest_ms, "ms").show(),
        ])
    }
}
