//! Services that follow their load, and that start on a request.

use crate::everyday::common::{becomes, build_with, create, form, holds, own, refused, run};
use crate::swarm::{leader, running, settled};
use crate::{Scenario, rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Cli, Lab, Node, Options, wait};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const FIRST_REQUESTS: usize = 1000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
const ROUTE: &str = "-p site.test:80/https --https-plain only --autoscale-delay 5s";

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "autoscaling_starts_one_task_for_the_first_requests",
        options: || Options::for_test(2),
        run: |lab| from_zero(lab),
        every_client: false,
    },
    Scenario {
        name: "autoscaling_holds_requests_for_a_slow_start",
        options: || Options::for_test(1),
        run: |lab| slow_start(lab),
        every_client: false,
    },
    Scenario {
        name: "autoscaling_wakes_early_and_lets_requests_finish",
        options: || Options::for_test(1),
        run: |lab| early_and_patient(lab),
        every_client: false,
    },
    Scenario {
        name: "autoscaling_follows_the_load",
        options: || Options::for_test(3),
        run: |lab| follows_load(lab),
        every_client: false,
    },
];

/// Builds a web server whose `/cgi-bin/slow` takes half a second, and uses little CPU.
fn build_site(node: &Node) -> Result<()> {
    let script = r"printf '#!/bin/sh\nsleep 0.5; echo; echo hello\n' >/www/cgi-bin/slow; chmod +x /www/cgi-bin/slow";
    let files = format!("RUN mkdir -p /www/cgi-bin; echo hello >/www/index.html; {script}");
    build_with(node, "site", &format!("{files}\nCMD [\"httpd\", \"-f\", \"-h\", \"/www\"]"))
}

fn send(address: &str, path: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect((address, 80))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n\r\n").as_bytes())?;
    Ok(stream)
}

fn receive(mut stream: TcpStream) -> Result<()> {
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200") && response.contains("hello"), "{response}");
    Ok(())
}

/// Sends `count` requests before it reads a response, and returns the time until the last response.
fn request_at_once(lab: &Lab, node: &Node, count: usize) -> Result<Duration> {
    let address = node.address();
    let client = lab.thread_outside(move || {
        let began = Instant::now();
        let streams = (0..count).map(|_| send(&address, "/")).collect::<Result<Vec<_>>>()?;
        streams.into_iter().try_for_each(receive).map(|()| began.elapsed())
    })?;
    client.join().unwrap()
}

fn replicas(manager: &Cli, service: &str) -> Result<u64> {
    Ok(run(manager, &format!("service inspect -f {{{{.Spec.Mode.Replicated.Replicas}}}} {service}"))?.trim().parse()?)
}

fn await_idle(manager: &Node) -> Result<()> {
    wait::until("the idle service's stop", || {
        holds(replicas(manager, "site")? == 0 && run(manager, "service ps -q site")?.is_empty())
    })
}

fn from_zero(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    build_site(manager)?;
    refused(&skep, "service create -d --autoscale-min 0 site", "give it a route")?;
    create(&skep, "site", &format!("{ROUTE} --autoscale-min 0 --constraint node.role==manager site"))?;
    refused(&skep, "service scale site=3", "it is autoscaled")?;
    await_idle(manager)?;
    becomes("it had no request for 5 s", || run(&skep, "service why site"))?;

    let took = request_at_once(lab, lab.node(2), FIRST_REQUESTS)?;
    say(&format!("{FIRST_REQUESTS} first requests through another node: {took:.2?}"));
    await_idle(manager)?;
    ensure!(manager.log().matches("service site is scaled from 0 to 1").count() == 1, "{}", manager.log());
    let mut times = Vec::new();
    for _ in 0..rounds(1) {
        times.push(request_at_once(lab, manager, 1)?);
        await_idle(manager)?;
    }
    times.sort();
    say(&format!("from zero to the first response: {times:.0?}"));

    // These requests are not held, so nothing but the task's small listen backlog paces them.
    run(&skep, "service update -d --autoscale-delay 10m site")?;
    request_at_once(lab, lab.node(2), 1)?;
    for node in lab.nodes() {
        request_at_once(lab, node, FIRST_REQUESTS).with_context(|| format!("a burst at node {}", node.number()))?;
    }

    run(&skep, "service stop site")?;
    wait::until("a refusal", || {
        holds(request_at_once(lab, manager, 1).is_err_and(|it| it.to_string().contains(" 503 ")))
    })?;
    run(&skep, "service start site")?;
    request_at_once(lab, manager, 1).map(drop)
}

/// The application has no health check, and listens only after the 10 s for which other tasks are waited for.
fn slow_start(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    build_site(manager)?;
    build_with(manager, "slow", "COPY --from=site /www /www\nCMD sleep 15; exec httpd -f -h /www")?;
    create(&own(manager), "site", &format!("{ROUTE} --autoscale-min 0 slow"))?;
    await_idle(manager)?;
    request_at_once(lab, manager, 20).map(drop)
}

fn early_and_patient(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    build_site(manager)?;
    let slower = "RUN sed -i 's/sleep 0.5/touch \\/busy; sleep 20/' /www/cgi-bin/slow";
    build_with(manager, "slow", &format!("COPY --from=site /www /www\n{slower}\nCMD exec httpd -f -h /www"))?;
    create(&skep, "site", &format!("{ROUTE} --autoscale-min 0 --health-cmd true --health-interval 1h slow"))?;
    await_idle(manager)?;
    request_at_once(lab, manager, 1)?;
    run(&skep, "service rm site")?;

    create(&skep, "web", "-p site.test:80/https --https-plain only --replicas 2 slow")?;
    let mut requests = Vec::new();
    wait::until("a request at the second replica", || {
        request_at_once(lab, manager, 1)?;
        for _ in 0..2 {
            let address = manager.address();
            requests.push(lab.thread_outside(move || receive(send(&address, "/cgi-bin/slow")?))?);
        }
        run(&skep, "exec web.2 test -e /busy")
    })?;
    run(&skep, "service scale -d web=1")?;
    run(&skep, "service scale -d web=2")?;
    wait::until("a new replica beside the surplus one", || {
        holds(run(&skep, "ps -q -f name=web.2")?.lines().count() == 2)
    })?;
    requests.into_iter().try_for_each(|request| request.join().unwrap())?;
    wait::until("the surplus replica's stop", || holds(run(&skep, "ps -q")?.lines().count() == 2))
}

/// Clients that each send one request after the other, until they are dropped.
struct Clients {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Clients {
    fn add(&mut self, lab: &Lab, node: &Node, count: usize) -> Result<()> {
        for _ in 0..count {
            let stop = self.stop.clone();
            let address = node.address();
            self.threads.push(lab.thread_outside(move || {
                while !stop.load(Ordering::Relaxed) {
                    receive(send(&address, "/cgi-bin/slow")?)?;
                }
                Ok(())
            })?);
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).try_for_each(|thread| thread.join().unwrap())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn follows_load(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let first = leader(lab, lab.node(1))?;
    let manager = lab.nodes().iter().find(|node| node.number() != first.number()).context("no follower")?;
    let skep = own(manager);
    build_site(lab.node(1))?;
    let file = manager.scratch().join("compose.yaml");
    let settings = "https-plain: only, autoscale-max: 12, autoscale-requests: 2, autoscale-delay: 8s";
    let service = format!("image: site, ports: [site.test:80/https], stop_grace_period: 2s, x-skep: {{{settings}}}");
    std::fs::write(&file, format!("services:\n  web: {{{service}}}\n"))?;
    let deploy = || run(&skep, &format!("stack deploy --resolve-image=never -c {} shop", file.display()));
    deploy()?;

    let mut clients = Clients { stop: Arc::default(), threads: Vec::new() };
    clients.add(lab, manager, 2)?;
    let began = Instant::now();
    clients.add(lab, manager, 18)?;
    wait::until("ten tasks", || holds(running(manager, "shop_web")?.len() >= 10))?;
    say(&format!("from 2 to 20 concurrent requests, until 10 tasks run: {:.1?}", began.elapsed()));
    ensure!(deploy()?.contains("is up to date") && replicas(&skep, "shop_web")? >= 10);
    first.kill_daemon()?;
    first.start_daemon()?;
    becomes("concurrent requests, and the target is 2", || run(&skep, "service why shop_web"))?;
    clients.finish()?;
    settled(manager, "shop_web", 1)?;

    let limits = "--limit-cpu 0.05 --autoscale-max 6 --autoscale-cpu 70% --autoscale-delay 5s";
    create(&skep, "busy", &format!("{limits} --update-parallelism 0 busybox md5sum /dev/zero"))?;
    settled(manager, "busy", 6)?;
    skep.ok(&["service", "update", "-d", "--args", "sleep 1000", "busy"])?;
    ensure!(replicas(&skep, "busy")? == 6, "the update has reset the count");
    settled(manager, "busy", 1).map(drop)
}
