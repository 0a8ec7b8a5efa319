//! From a laptop and three fresh servers to an app behind HTTPS, whose every request reads PostgreSQL.

use crate::everyday::https::{AcmeServer, get, start_acme_server};
use crate::node_add::with_laptop;
use crate::say;
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Lab, Machine};
use std::sync::atomic::{AtomicBool, Ordering};

const COMPOSE: &str = r#"
services:
  web:
    build: .
    init: true
    command: sh -c 'sh /app/start && exec busybox httpd -f -p 8000 -h /app'
    ports: ["${HOST}:8000/https"]
    healthcheck: {test: busybox wget -qO- 127.0.0.1:8000/start, interval: 1s}
    deploy: {replicas: 3}
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    build: .
    command: sh -c 'echo migrating; psql -v ON_ERROR_STOP=1 -f /app/schema.sql'
    depends_on: {db: {condition: service_healthy}}
  db:
    build: {dockerfile: db.Dockerfile}
    volumes: ["data:/data"]
    healthcheck: {test: psql -h 127.0.0.1 -c '', interval: 1s, start_period: 2m}
volumes:
  data:
"#;
const APP: &str = "FROM postgresql-base
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGHOST=db PGUSER=postgres
COPY start schema.sql /app/
COPY --chmod=755 page /app/cgi-bin/
";
pub(super) const DATABASE: &str = r#"FROM postgresql-base
RUN echo postgres:x:999:999::/data:/bin/sh >>/etc/passwd && \
    mkdir -p /data /var/run/postgresql && chown postgres /data /var/run/postgresql
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/data/database
USER postgres
CMD test -d $PGDATA || { initdb --locale=C --auth=trust --no-sync && echo host all all all trust >>$PGDATA/pg_hba.conf; }; \
    exec postgres -c jit=off -c shared_buffers=8MB -c listen_addresses=*
"#;
const SCHEMA: &str = "create table if not exists items as select 'apple' as name;\n";
const ADD_PRICE: &str = "alter table items add column if not exists price int default 3;\n";

pub(super) fn two_commands(lab: &Lab) -> Result<()> {
    with_laptop(lab, |laptop, servers| {
        let AcmeServer { process: _running, directory, certificate, root } =
            start_acme_server(lab, lab.node(2), 86_400)?;
        for server in servers {
            server.write("/etc/skep/acme.pem", &std::fs::read_to_string(&certificate)?)?;
            let options = format!("SKEP_OPTS=\"--acme-directory={directory} --acme-ca=/etc/skep/acme.pem\"\n");
            server.write("/etc/default/skep", &options)?;
        }
        let mirror = lab.by_name("mirror")?;
        let base = "localhost:5000/library/postgresql-base";
        mirror.ok(&["import", &environment("SKEP_TEST_POSTGRESQL_TAR").to_string_lossy(), base])?;
        mirror.ok(&["push", base])?;
        releases_under_load(lab, &LaptopProject(laptop), &root)
    })
}

/// The directory `shop` on the laptop.
struct LaptopProject<'a>(&'a Machine);

impl LaptopProject<'_> {
    fn write(&self, name: &str, text: &str) -> Result<()> {
        self.0.write(&format!("shop/{name}"), text)
    }

    fn succeeds(&self, line: &str, expected: &[&str]) -> Result<String> {
        self.run(line, true, expected)
    }

    fn fails(&self, line: &str, expected: &[&str]) -> Result<String> {
        self.run(line, false, expected)
    }

    fn run(&self, line: &str, should_succeed: bool, expected: &[&str]) -> Result<String> {
        let output = self.0.command(&["sh", "-c", &format!("cd shop && timeout 300 skep {line}")]).output()?;
        super::check_output(line, &output, should_succeed, expected)
    }
}

/// `root` is the path of the certificate that the site's must lead to.
fn releases_under_load(lab: &Lab, project: &LaptopProject<'_>, root: &str) -> Result<()> {
    for (name, text) in
        [("compose.yaml", COMPOSE), ("Dockerfile", APP), ("db.Dockerfile", DATABASE), (".env", "HOST=app.test")]
    {
        project.write(name, text)?;
    }
    let write_app = |columns: &str, schema: &str, start: &str| {
        let query = format!("rows=$(psql -qAt -c 'select {columns} from items') || echo 'Status: 500 Failed'");
        project.write("page", &format!("#!/bin/sh\n{query}\nprintf 'Content-Type: text/plain\\n\\n%s' $rows\n"))?;
        project.write("schema.sql", schema)?;
        project.write("start", start)
    };
    let page = |number: usize| get(lab, lab.node(number), "app.test", "/cgi-bin/page", &["--fail", "--cacert", root]);
    let serves = |expected: &str| {
        (1..=3).try_for_each(|number| {
            let text = page(number)?;
            ensure!(text == expected, "{text:?} instead of {expected:?}");
            Ok(())
        })
    };
    let ends_with = |number: u32| format!("https://app.test  release {number}, 3 of 3 healthy, certificate valid\n");
    write_app("name", SCHEMA, "true")?;
    project.succeeds("node add root@one root@two root@three", &["Nodes ready: 3 of 3"])?;
    project.succeeds("deploy", &[&ends_with(1)])?;
    serves("apple")?;
    let database = project.succeeds("service ps -q shop_db", &[])?;

    let releases = || {
        let schema = format!("{SCHEMA}{ADD_PRICE}");
        // The new page works only after the migration.
        write_app("name, price", &schema, "true")?;
        project.succeeds("deploy", &[&ends_with(2)])?;
        serves("apple|3")?;
        write_app("nothing", &schema, "echo no configuration; exit 1")?;
        project.fails(
            "deploy",
            &["exit code 1", "no configuration", "release 3 of stack shop failed. The stack runs release 2"],
        )?;
        serves("apple|3")?;
        write_app("nothing", "not SQL;", "true")?;
        project.fails("deploy", &["shop_migrate", "release 4 of stack shop failed. The stack runs release 2"])?;
        serves("apple|3")?;
        // Another manager has the releases too.
        project.succeeds("-H ssh://root@two stack rollback shop", &["neither runs nor undoes", &ends_with(5)])?;
        serves("apple")?;
        // Another manager has no build cache, and must restart neither the app nor the database.
        write_app("name", SCHEMA, "true")?;
        project
            .succeeds("-H ssh://root@three deploy --diff", &["Service db keeps its image", "Service web keeps its"])?;
        // The old tasks keep their port while the new ones fail on a wrong one.
        project.write("compose.yaml", &COMPOSE.replace(":8000/https", ":3000/https"))?;
        project.fails("deploy --progress-timeout 10s", &["nothing listens on 3000", "The stack runs release 5"])?;
        // The route stays with the old service while a renamed one fails.
        write_app("name", &schema, "exit 1")?;
        project.write("compose.yaml", &COMPOSE.replace("  web:", "  site:"))?;
        project.fails("deploy", &["is not deployed", "needs the route app.test", "Deploy with --prune"])?;
        project.fails("deploy --prune --progress-timeout 10s", &["shop_site", "The stack runs release 5"])?;
        project.write(".env", "")?;
        project.fails("deploy", &["variable HOST is not set"])?;
        serves("apple")
    };
    let is_done = AtomicBool::new(false);
    let send_requests = || {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            let text = page(count % 3 + 1)?;
            ensure!(text.starts_with("apple"), "request {count}: {text:?}");
            count += 1;
        }
        Ok(count)
    };
    std::thread::scope(|scope| {
        let requests = scope.spawn(send_requests);
        let outcome: Result<()> = releases();
        is_done.store(true, Ordering::Relaxed);
        say(&format!("0 of {} requests failed", requests.join().unwrap()?));
        outcome
    })?;
    // The database keeps its image, even when the build cache is gone.
    project.write(".env", "HOST=app.test")?;
    project.succeeds("builder prune --all --force", &[])?;
    let changes = project.succeeds("deploy --prune --diff", &["Update service shop_migrate"])?;
    ensure!(!changes.contains("Update service shop_db"), "{changes}");
    let log = project.succeeds("stack logs shop migrate", &[])?;
    ensure!(log.matches("migrating").count() == 5, "{log}");
    ensure!(project.succeeds("service ps -q shop_db", &[])? == database, "the database was restarted");
    let script = project.succeeds("stack run shop web -- psql -At -c 'table items'", &[])?;
    ensure!(script == "apple|3\n", "{script}");
    write_app("name", SCHEMA, "true")?;
    project.succeeds("deploy --prune", &["Removing service shop_web", &ends_with(8)])?;
    serves("apple")
}
