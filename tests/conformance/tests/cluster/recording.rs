//! The README's terminal recording: its commands run here, and `SKEP_TEST_WRITE_PICTURES=1` stores their output.

use crate::Scenario;
use crate::everyday::common::shell;
use crate::everyday::https::start_acme_server;
use crate::manual::serve_postgres;
use crate::node_add::with_laptop;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Machine, Options};
use std::fs;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "the_recording_is_real",
    options: || Options::for_test(5).hosts(&["one", "two", "three", "laptop", "mirror"]),
    run: |lab| with_laptop(lab, |laptop, servers| record(lab, laptop, servers)),
    every_client: false,
}];

const PICTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/pictures/terminal-recording.svg");
const COMPOSE_FILE: &str = "name: shop
services:
  web:
    image: traefik/whoami
    ports: [shop.example.com:80/https]
    deploy: {replicas: 3}
  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD: example}
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready -h 127.0.0.1 -U postgres, interval: 5s, start_period: 2m}
volumes:
  data:
";
const REQUESTS: &str =
    "curl -so /dev/null -w '%{http_code}\\n' --rate 10/s 'https://shop.example.com/?[1-100]' | uniq -c";
const LINE_HEIGHT: usize = 20;
const CHARACTER_WIDTH: f64 = 8.5;
const SECONDS_PER_LINE: f64 = 0.8;
/// How many lines' time the complete picture stays before it begins again.
const FINAL_PAUSE_LINES: usize = 12;

fn record(lab: &Lab, laptop: &Machine, servers: &[Machine]) -> Result<()> {
    serve_postgres(lab)?;
    let authority = start_acme_server(lab, lab.node(1), 90 * 86_400)?;
    let names = format!("echo {} shop.example.com pr-42.preview.example.com >>/etc/hosts", lab.node(1).address());
    shell(lab.by_name("mirror")?, &names)?;
    laptop.shell(&names)?;
    for server in servers {
        server.write("/etc/skep/acme.pem", &fs::read_to_string(&authority.certificate)?)?;
        let options = format!("SKEP_OPTS=--acme-directory={} --acme-ca=/etc/skep/acme.pem\n", authority.directory);
        server.write("/etc/default/skep", &options)?;
    }
    laptop.write("root.pem", &fs::read_to_string(&authority.root)?)?;
    laptop.write(".curlrc", "cacert = /root/root.pem\n")?;
    laptop.write("compose.yaml", COMPOSE_FILE)?;

    let mut screen = Screen { laptop, lines: Vec::new() };
    screen.run("skep node add root@one root@two root@three", "Nodes ready: 3 of 3")?;
    screen.run("skep deploy", "certificate valid")?;
    screen.comment("Fork production with its data");
    screen.run(
        "skep exec shop_db.1 psql -U postgres -c 'create table orders as select generate_series(1, 5000)'",
        "5000",
    )?;
    screen.run("skep swarm update --fork-domain preview.example.com", "updated")?;
    screen.run("skep deploy -p pr-42 --from shop", "sealed")?;
    screen.run("skep exec pr-42_db.1 psql -U postgres -Atc 'select count(*) from orders'", "5000")?;
    screen.comment("Server three is unplugged now");
    lab.cut(&[3])?;
    screen.run(REQUESTS, "100 200")?;
    if std::env::var_os("SKEP_TEST_WRITE_PICTURES").is_some() {
        fs::write(PICTURE, screen.to_svg())?;
    }
    Ok(())
}

struct Screen<'a> {
    laptop: &'a Machine,
    /// Each with its CSS class.
    lines: Vec<(&'static str, String)>,
}

impl Screen<'_> {
    /// Shows the command, and the last line of its output that has `expected`.
    fn run(&mut self, command: &str, expected: &str) -> Result<()> {
        let printed = self.laptop.shell(command)?;
        let line = printed.lines().rfind(|line| line.contains(expected));
        ensure!(line.is_some(), "{command}: {printed}");
        self.lines.push(("command", format!("$ {command}")));
        self.lines.extend((printed.lines().count() > 1).then(|| ("comment", "…".to_owned())));
        self.lines.extend(line.map(|line| ("output", line.to_owned())));
        Ok(())
    }

    fn comment(&mut self, text: &str) {
        self.lines.extend([("comment", String::new()), ("comment", format!("# {text}"))]);
    }

    /// A viewer without animations shows all lines.
    fn to_svg(&self) -> String {
        let columns = self.lines.iter().map(|(_, text)| text.chars().count()).max().unwrap_or(0);
        let width = (columns + 4) as f64 * CHARACTER_WIDTH;
        let height = (self.lines.len() + 2) * LINE_HEIGHT;
        let steps = (self.lines.len() + FINAL_PAUSE_LINES) as f64;
        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' xml:space='preserve'>\n\
             <style>text {{ font: 14px monospace }} .command {{ fill: #f5f5f4 }} .output {{ fill: #86efac }} \
             .comment {{ fill: #a8a29e }}</style>\n<rect width='100%' height='100%' rx='8' fill='#1c1917'/>\n"
        );
        for (at, (class, text)) in self.lines.iter().enumerate() {
            svg += &format!(
                "<text x='16' y='{}' class='{class}'>{}<animate attributeName='opacity' calcMode='discrete' values='0;1' \
                 keyTimes='0;{:.3}' dur='{:.1}s' repeatCount='indefinite'/></text>\n",
                (at + 1) * LINE_HEIGHT + 14,
                text.replace('&', "&amp;").replace('<', "&lt;"),
                at as f64 / steps,
                steps * SECONDS_PER_LINE,
            );
        }
        svg + "</svg>\n"
    }
}
