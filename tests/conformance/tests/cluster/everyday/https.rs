//! HTTPS by host name, with certificates from Debian's pebble.

use super::common::{becomes, build, configure, create, fill_disk, form, holds, own, refused, run, shell};
use crate::say;
use crate::swarm::{leader, on_all, running, settled};
use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_conformance::{HostNodejs, KillOnDrop, Lab, Node, client, wait};
use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sends an HTTPS request to a node from the outside machine.
pub(crate) fn get(lab: &Lab, node: &Node, host: &str, path: &str, options: &[&str]) -> Result<String> {
    let place = format!("{host}:443:{}", node.address());
    let url = format!("https://{host}{path}");
    lab.outside_ok(
        &[&["curl", "-sS", "--noproxy", "*", "--max-time", "30", "--resolve", &place, &url], options].concat(),
    )
}

/// Makes a certificate for one subject, such as `DNS:site.test`; returns its path and its key's.
pub(super) fn self_signed(node: &Node, subject: &str) -> Result<[String; 2]> {
    let [certificate, key] =
        ["crt", "key"].map(|ending| format!("{}/{}.{ending}", node.scratch().display(), subject.replace(':', "-")));
    let kind = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=test";
    shell(node, &format!("openssl req {kind} -addext subjectAltName={subject} -keyout {key} -out {certificate}"))?;
    Ok([certificate, key])
}

/// Creates a certificate secret named after `host`, and returns the certificate's path.
pub(crate) fn own_certificate(manager: &Node, host: &str) -> Result<String> {
    let [certificate, key] = self_signed(manager, &format!("DNS:{host}"))?;
    manager.ok_with_input(
        &["secret", "create", host, "-"],
        &(fs::read_to_string(key)? + &fs::read_to_string(&certificate)?),
    )?;
    Ok(certificate)
}

/// Starts an ACME CA (pebble) on the last machine, with `app.test` resolving to `seen`. Returns the path of its root
/// certificate.
fn pebble(lab: &Lab, seen: &Node, life_s: u32) -> Result<(KillOnDrop, String)> {
    let AcmeServer { process, directory, certificate, root } = start_acme_server(lab, seen, life_s)?;
    let options = json!({"acme-directory": directory, "acme-ca": certificate});
    on_all(lab, |node| configure(node, &options.to_string()))?;
    Ok((process, root))
}

/// A running ACME CA.
pub(crate) struct AcmeServer {
    pub(crate) process: KillOnDrop,
    /// The URL of its directory.
    pub(crate) directory: String,
    /// The path of the certificate that it serves.
    pub(crate) certificate: String,
    /// The path of the root of the certificates that it issues.
    pub(crate) root: String,
}

/// Like [`pebble`], without configuring the daemons.
pub(crate) fn start_acme_server(lab: &Lab, seen: &Node, life_s: u32) -> Result<AcmeServer> {
    let node = lab.nodes().last().context("no machine")?;
    let [certificate, key] = self_signed(node, &format!("IP:{}", node.address()))?;
    let [config, root] = ["pebble.json", "root.pem"].map(|name| node.scratch().join(name).display().to_string());
    let settings = json!({
        "listenAddress": ":14000", "managementListenAddress": "127.0.0.1:15000", "certificate": certificate, "privateKey": key,
        "httpPort": 80, "tlsPort": 443, "certificateValidityPeriod": life_s,
    });
    fs::write(&config, json!({"pebble": settings}).to_string())?;
    shell(node, &format!("echo {} app.test >>/etc/hosts", seen.address()))?;
    let serve = format!("PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 exec pebble -config {config} >{config}.log 2>&1");
    let server = KillOnDrop(node.spawn_inside(&["sh", "-c", &serve])?);
    wait::until("the authority", || {
        shell(node, &format!("curl -fsk --noproxy '*' -o {root} https://127.0.0.1:15000/roots/0"))
    })?;
    Ok(AcmeServer { process: server, directory: format!("https://{}:14000/dir", node.address()), certificate, root })
}

/// Runs `work` while sending requests for `app.test` to a node on both persistent and new connections. No request may
/// fail.
pub(super) fn under_load(lab: &Lab, node: &Node, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let stop = AtomicBool::new(false);
    let ask = |version: &str| {
        let mut count = 0;
        while count == 0 || !stop.load(Ordering::Relaxed) {
            // The proxy may repeat neither a POST nor a request with a body. Over HTTP/2, curl 7.88 can hang if the
            // response arrives before it has sent the body, and whoami responds that early.
            let request: &[&str] = if version == "--http2" { &["-X", "POST"] } else { &["--data", "x", "-X", "GET"] };
            let options = ["--insecure", version, "--rate", "100/s", "-o", "/dev/null", "-w", "%{http_code}\n"];
            let codes = get(lab, node, "app.test", "/health?[1-20]", &[&options, request].concat())?;
            ensure!(codes.lines().all(|code| code == "200"), "{codes}");
            count += codes.lines().count();
        }
        Ok(count)
    };
    std::thread::scope(|scope| {
        let threads = ["--http1.1", "--http2"].map(|version| scope.spawn(|| ask(version)));
        let done = work();
        stop.store(true, Ordering::Relaxed);
        let counts = threads.into_iter().map(|thread| thread.join().unwrap()).sum::<Result<usize>>();
        say(&format!("0 of {} requests failed", counts?));
        done
    })
}

pub(super) fn by_acme(lab: &Lab) -> Result<()> {
    let (_pebble, root) = pebble(lab, lab.node(2), 86_400)?;
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let trust = ["--cacert", root.as_str()];
    manager.build_whoami()?;
    build(manager, "docs", "manual")?;
    let flags = "--replicas 2 --constraint node.role==worker --update-monitor 100ms --stop-grace-period 5s";
    run(
        manager,
        &format!("service create -d --name app {flags} --label skep.https=app.test:80,nowhere.test:80 whoami"),
    )?;
    for node in lab.nodes() {
        let response = wait::until("a trusted answer", || {
            get(
                lab,
                node,
                "app.test",
                "/",
                &[&trust[..], &["-f", "-H", "X-Forwarded-For: 192.0.2.1", "-w", "%{local_ip} %{http_version}"]]
                    .concat(),
            )
        })?;
        let challenge = get(lab, node, "app.test", "/.well-known/acme-challenge/token", &trust)?;
        ensure!(challenge.starts_with("token."), "a challenge that was redirected to HTTPS: {challenge}");
        let client =
            response.lines().last().and_then(|own| own.strip_suffix(" 2")).with_context(|| response.clone())?;
        ensure!(
            response.contains(&format!("x-forwarded-for: {client}\n")) && !response.contains("192.0.2.1"),
            "{response}"
        );
    }
    settled(manager, "app", 2)?;
    wait::until("both tasks to answer", || {
        let responses = get(lab, manager, "app.test", "/[1-4]", &trust)?;
        ensure!(
            responses.lines().filter(|line| line.starts_with("Hostname")).collect::<BTreeSet<_>>().len() == 2,
            "{responses}"
        );
        Ok(())
    })?;
    let plain = |host: &str| {
        lab.outside_ok(&[
            "curl",
            "-s",
            "-H",
            &format!("Host: {host}"),
            "-w",
            "%{http_code} %{redirect_url}",
            &format!("http://{}/a?b", manager.address()),
        ])
    };
    ensure!(plain("APP.test")? == "308 https://app.test/a?b" && plain("other.test")?.ends_with("404"));
    becomes("certificate of nowhere.test", || run(&skep, "service why app"))?;
    refused(manager, "service create -d -p 80:80 busybox", "HTTPS routes of service 'app'")?;

    create(&skep, "docs", "-p app.test/index.html:80/https docs")?;
    becomes("manual", || get(lab, lab.node(3), "app.test", "/index.html", &trust))?;
    let proxy = manager.role_pids("proxy")?;
    let status = fs::read_to_string(format!("/proc/{}/status", proxy.first().context("no proxy")?))?;
    ensure!(status.contains("Uid:\t65534") && status.contains("CapEff:\t0000000000000000"), "{status}");
    let niceness = |role| shell(manager, &format!("ps -o nice= -p $(pgrep -of '[s]kep {role}')"));
    ensure!(niceness("proxy")? == niceness("daemon")?, "the proxy has the priority of the API's threads");
    ensure!(
        shell(manager, "grep -rl 'PRIVATE KEY' /var/lib/skep /run/skep/proxy | grep -v /certificates/ || true")?
            .is_empty()
    );

    under_load(lab, manager, || {
        run(manager, "service update -d --env-add WHOAMI_NAME=new app")?;
        becomes("completed", || run(manager, "service inspect --format {{.UpdateStatus.State}} app"))?;
        manager.kill_daemon()?;
        manager.start_daemon()
    })?;
    ensure!(manager.role_pids("proxy")? == proxy, "the proxy was not taken up");
    wait::until("a manager", || run(manager, "service rm app docs"))?;
    wait::until("the proxies to end", || {
        lab.nodes().iter().try_for_each(|node| holds(node.role_pids("proxy")?.is_empty()))
    })
}

pub(super) fn through_faults(lab: &Lab) -> Result<()> {
    let entry = lab.node(4);
    let (_pebble, root) = pebble(lab, entry, 24)?;
    form(lab, 3)?;
    lab.node(1).build_whoami()?;
    create(&own(lab.node(1)), "app", "--mode global --constraint node.role==manager -p app.test:80/https whoami")?;
    settled(lab.node(1), "app", 3)?;
    let serial = || {
        let script = format!(
            "openssl s_client -connect {}:443 -servername app.test </dev/null | openssl x509 -noout -serial",
            entry.address()
        );
        get(lab, entry, "app.test", "/", &["-f", "--cacert", &root]).and_then(|_| shell(entry, &script))
    };
    let first = wait::until("a certificate", serial)?;
    let leading = leader(lab, lab.node(1))?;
    under_load(lab, entry, || {
        fill_disk(entry, 0)?;
        leading.kill_daemon()?;
        wait::until("a renewed certificate", || holds(serial()? != first))?;
        leading.start_daemon()?;
        // A different binary, as an upgrade installs.
        let newer = leading.scratch().join("skep");
        let before = leading.role_pids("proxy")?;
        fs::copy(client::environment("SKEP_TEST_SKEP"), &newer)?;
        leading.set_program(&newer);
        leading.stop_daemon()?;
        leading.start_daemon()?;
        wait::until("a new proxy", || holds(matches!(leading.role_pids("proxy")?[..], [now] if now != before[0])))
    })?;
    let other = lab.node(leading.number() % 3 + 1);
    leading.power_off()?;
    // Requests without a body are retried on another backend.
    ensure!(
        get(lab, entry, "app.test", "/health?[1-6]", &["-k", "-o", "/dev/null", "-w", "%{http_code} "])?
            == ["200"; 6].join(" ")
    );
    becomes("2", || Ok(running(other, "app")?.len().to_string()))?;
    shell(entry, "pkill -9 -f '[s]kep proxy'")?;
    wait::until("another proxy", || get(lab, entry, "app.test", "/", &["-fk"])).map(drop)
}

/// Echoes over a WebSocket's upgrade on 80, where other requests get no answer, and speaks gRPC's HTTP/2 on 81.
const SERVER: &str = r"
const plain = require('http').createServer(request => request.resume());
plain.on('upgrade', (_, socket) => {
  socket.write('HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n');
  socket.pipe(socket);
}).listen(80);
require('http2').createServer().on('stream', stream => {
  stream.respond({':status': 200, 'content-type': 'application/grpc'}, {waitForTrailers: true});
  stream.on('wantTrailers', () => stream.sendTrailers({'grpc-status': '7'})).pipe(stream);
}).listen(81);";

/// Each message is sent only once the one before has come back.
const CLIENT: &str = r"
const [address, ca] = [process.argv[1], require('fs').readFileSync(process.argv[2])];
const tls = {host: address, servername: 'app.test', ca};
setTimeout(() => process.exit(1), 30000);
const headers = {Host: 'app.test', Upgrade: 'websocket', Connection: 'Upgrade'};
require('https').request({...tls, headers}).end().on('upgrade', (_, socket) => {
  socket.once('data', data => { console.log(`socket ${data}`); call(); }).write('ping');
});
function call() {
  const head = {':method': 'POST', ':authority': 'app.test', ':path': '/echo.Echo/Say', 'content-type': 'application/grpc'};
  const stream = require('http2').connect(`https://${address}`, tls).request(head);
  stream.on('data', data => { console.log(`call ${data}`); `${data}` == 'one' ? stream.write('two') : stream.end(); });
  stream.on('trailers', trailers => { console.log(`status ${trailers['grpc-status']}`); process.exit(0); }).write('one');
}";

pub(super) fn protocols(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let certificate = own_certificate(manager, "app.test")?;
    let nodejs = HostNodejs::find()?;
    let file = json!({"services": {"app": {
        "image": "busybox", "command": [nodejs.program, "-e", SERVER.replace('$', "$$")], "stop_grace_period": "100ms",
        "volumes": nodejs.volumes(),
        "ports": ["app.test:80/https", "app.test/echo.Echo:81/https"],
        "x-skep": {"https-secret": "app.test", "https_max_body": "1k", "https-timeout": "1s"},
        "deploy": {"placement": {"constraints": ["node.hostname==h2"]}},
    }}});
    skep.ok_with_input(&["stack", "deploy", "-c", "-", "shop"], &file.to_string())?;
    settled(manager, "shop_app", 1)?;
    refused(manager, "secret rm app.test", "in use by the following service: shop_app")?;
    for node in lab.nodes() {
        let status = |options: &[&str]| {
            get(
                lab,
                node,
                "app.test",
                "/",
                &[&["--cacert", &certificate, "-o", "/dev/null", "-w", "%{http_code}"], options].concat(),
            )
        };
        becomes("504", || status(&[]))?;
        let large = "x".repeat(2000);
        ensure!(status(&["--data", &large])? == "413");
        // The response arrives while the client is still sending.
        ensure!(status(&["--data-binary", "@/bin/busybox"])? == "413");
        ensure!(status(&["--data", &large, "--http1.1", "-H", "Transfer-Encoding: chunked"])? == "413");
        let said = lab.outside_ok(&["node", "-e", CLIENT, &node.address(), &certificate])?;
        ensure!(said == "socket ping\ncall one\ncall two\nstatus 7", "{said}");
        // A client without the proxies' certificate is not treated as a proxy.
        ensure!(get(lab, node, "nodes.skep.invalid", "/", &["--insecure", "-H", "Host: app.test"]).is_err());
    }
    Ok(())
}
