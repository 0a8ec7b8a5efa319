//! The stack with both databases, and the operator's means to deploy, watch and back it up.

use super::ledger::{DIRECTORY, Database, Ledger, Rows, check_contains};
use crate::everyday::common::{own, run, shell};
use crate::swarm::{all_ready, settled};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_conformance::client::environment;
use skep_conformance::{Cli, Lab, Node, wait};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

/// A move that a fault has broken off is tried again after half a minute, and a new database needs time to be made.
const SETTLE_MAX: Duration = Duration::from_secs(180);
pub(super) const BACKUPS: &str = "/var/lib/backups";

/// Forms a swarm of three managers, with both images on each.
pub(crate) fn prepare(lab: &Lab) -> Result<()> {
    prepare_with_managers(lab, 3)
}

pub(super) fn prepare_with_managers(lab: &Lab, managers: usize) -> Result<()> {
    lab.form_swarm(managers, &["--dispatcher-heartbeat", "2s"])?;
    all_ready(lab, managers)?;
    let skep = own(lab.node(1));
    let images = [
        ("postgres", "SKEP_TEST_POSTGRESQL_TAR", "postgresql-base", include_str!("postgres.Dockerfile")),
        ("sqlite", "SKEP_TEST_PYTHON_TAR", "python-base", include_str!("sqlite.Dockerfile")),
    ];
    for (name, tar, base, dockerfile) in images {
        skep.ok(&["import", &environment(tar).to_string_lossy(), base])?;
        let context = lab.node(1).scratch().join(name);
        fs::create_dir_all(&context)?;
        fs::write(context.join("Dockerfile"), dockerfile)?;
        skep.ok(&["build", "-t", name, &context.to_string_lossy()])?;
        // A built image is copied only to nodes that run it, so it could otherwise be lost with the first node.
        run(&skep, &format!("service create --quiet --name copy-{name} --mode global-job {name} true"))?;
        run(&skep, &format!("service rm copy-{name}"))?;
    }
    run(&skep, "network create --driver overlay back").map(drop)
}

/// A backup that has been verified.
pub(super) struct Backup {
    /// One for each of the database's volumes.
    pub(super) files: Vec<String>,
    pub(super) rows: Rows,
}

pub(super) struct Shop<'a> {
    pub(super) lab: &'a Lab,
    /// The first machines are the managers.
    pub(super) managers: usize,
    has_standbys: bool,
    pub(super) stack: String,
    pub(super) ledger: Ledger,
    /// Incremented to trigger an update.
    pub(super) release: u32,
    pub(super) order: &'static str,
    /// Is appended to the names of the services.
    pub(super) suffix: u32,
    /// The only node that a database may run on.
    pub(super) constraints: BTreeMap<Database, String>,
    pub(super) backups: BTreeMap<Database, Backup>,
    pub(super) backups_verified: usize,
}

impl<'a> Shop<'a> {
    pub(super) fn open(lab: &'a Lab, seed: u64) -> Result<Self> {
        Self::open_with(lab, seed, 3, false)
    }

    pub(super) fn open_with(lab: &'a Lab, seed: u64, managers: usize, has_standbys: bool) -> Result<Self> {
        for node in lab.nodes() {
            shell(node, &format!("rm -rf {DIRECTORY} {BACKUPS}; mkdir -m 777 {DIRECTORY} {BACKUPS}"))?;
        }
        let mut shop = Self {
            lab,
            managers,
            has_standbys,
            stack: format!("shop{seed}"),
            ledger: Ledger::default(),
            release: 0,
            order: "stop-first",
            suffix: 0,
            constraints: BTreeMap::new(),
            backups: BTreeMap::new(),
            backups_verified: 0,
        };
        shop.deploy(&own(lab.node(1)))?;
        shop.check_rows()?;
        Ok(shop)
    }

    pub(super) fn close(self) -> Result<()> {
        self.remove(&own(self.lab.node(1)))?;
        for node in self.lab.nodes() {
            wait::until("the volumes to be removed", || {
                run(node, "volume prune --force --filter all=true")?;
                ensure!(run(node, "volume ls --quiet")?.is_empty(), "{}", run(node, "ps --all")?);
                Ok(())
            })?;
        }
        Ok(())
    }

    pub(super) fn service(&self, database: Database) -> String {
        format!("{}_{}{}", self.stack, database.image(), self.suffix)
    }

    pub(super) fn volumes(&self, database: Database) -> Vec<String> {
        database.volumes().iter().map(|name| format!("{}_{name}", self.stack)).collect()
    }

    pub(super) fn deploy(&self, client: &Cli) -> Result<()> {
        let services: BTreeMap<String, Value> =
            Database::BOTH.map(|database| (format!("{}{}", database.image(), self.suffix), self.spec(database))).into();
        let file = json!({
            "version": "3.8", "services": services, "volumes": {"data": {}, "wal": {}, "lite": {}},
            "networks": {"back": {"external": true}},
        });
        let args = ["stack", "deploy", "--prune", "--resolve-image", "never", "-c", "-", &self.stack];
        wait::until("the stack to be deployed", || client.ok_with_input(&args, &file.to_string())).map(drop)
    }

    fn spec(&self, database: Database) -> Value {
        let mut mounts: Vec<String> = database.volumes().iter().map(|name| format!("{name}:/{name}")).collect();
        mounts.push(format!("{DIRECTORY}:/acknowledged"));
        let constraints: Vec<String> =
            self.constraints.get(&database).iter().map(|node| format!("node.hostname=={node}")).collect();
        let mut labels = json!({"skep.backup": "@yearly", "skep.backup-to": BACKUPS, "skep.backup-keep": "1"});
        if self.has_standbys {
            labels["skep.standby"] = "1".into();
            labels["skep.standby-interval"] = "3s".into();
        }
        json!({
            "image": database.image(), "volumes": mounts, "networks": ["back"], "stop_grace_period": "2s",
            "environment": {"RELEASE": self.release.to_string(), "SLOT": "{{.Task.Slot}}"},
            "deploy": {
                "labels": labels,
                "update_config": {"order": self.order, "monitor": "1s", "failure_action": "continue"},
                "restart_policy": {"delay": "500ms"},
                "placement": {"constraints": constraints, "max_replicas_per_node": 1},
            },
        })
    }

    pub(super) fn remove(&self, client: &Cli) -> Result<()> {
        wait::until("the stack to be removed", || run(client, &format!("stack rm {}", self.stack))).map(drop)
    }

    /// Lists the swarm's copies of a database's volumes.
    pub(super) fn copies(&self, asked: &Node, database: Database) -> Result<Vec<Value>> {
        let names = self.volumes(database);
        let all = asked.get("/skep/volumes?all=1")?;
        let is_own = |copy: &&Value| names.iter().any(|name| copy["Name"] == **name);
        Ok(all.as_array().into_iter().flatten().filter(is_own).cloned().collect())
    }

    /// Waits until a database runs as it was last deployed and none of its volumes is moving. Returns its node.
    pub(super) fn node_of(&self, database: Database) -> Result<&'a Node> {
        let manager = self.lab.node(1);
        let service = self.service(database);
        let found = wait::within(SETTLE_MAX, &format!("{service} to run"), || {
            let task = settled(manager, &service, 1)?.remove(0);
            let environment = &manager.get(&format!("/tasks/{}", task.id))?["Spec"]["ContainerSpec"]["Env"];
            ensure!(environment.to_string().contains(&format!("\"RELEASE={}\"", self.release)), "{environment}");
            ensure!(self.constraints.get(&database).is_none_or(|node| *node == task.node), "{task:?}");
            let copies = self.copies(manager, database)?;
            let is_resting = |copy: &Value| copy["Move"].is_null() || copy["Move"]["Phase"] == "failed";
            ensure!(copies.iter().all(is_resting), "{copies:#?}");
            self.lab.by_name(&task.node)
        });
        found.with_context(|| run(&own(manager), &format!("service why {service}")).unwrap_or_default())
    }

    pub(super) fn task_ids(&self) -> Result<Vec<String>> {
        let id = |database| Ok(settled(self.lab.node(1), &self.service(database), 1)?.remove(0).id);
        Database::BOTH.into_iter().map(id).collect()
    }

    /// Waits until a database's standby has all rows that were acknowledged before this call. Returns its node.
    pub(super) fn updated_standby(&self, database: Database) -> Result<&'a Node> {
        let volume = self.volumes(database).remove(0);
        let home = self.node_of(database)?;
        let mut snapshots = BTreeSet::new();
        wait::within(SETTLE_MAX, "three snapshots in the standby", || {
            let all = self.lab.node(1).get("/skep/standbys")?;
            let is_it = |standby: &&Value| {
                standby["Volumes"].to_string().contains(&format!("\"{volume}\"")) && standby["Primary"] == home.name()
            };
            let standby = all.as_array().into_iter().flatten().find(is_it).with_context(|| format!("{all:#}"))?;
            snapshots.extend(standby["Snapshot"]["TakenAt"].as_str().map(str::to_owned));
            // The second one may have been under way already.
            ensure!(snapshots.len() >= 3, "{standby:#}");
            self.lab.by_name(standby["Node"].as_str().unwrap_or_default())
        })
    }

    /// Checks that both databases accept new rows and still hold all acknowledged ones.
    pub(super) fn check_rows(&mut self) -> Result<()> {
        for database in Database::BOTH {
            let node = self.node_of(database)?;
            let before = self.ledger.owed(self.lab, database)?.len();
            let owed = wait::within(SETTLE_MAX, "a new row", || {
                let owed = self.ledger.owed(self.lab, database)?;
                ensure!(owed.len() > before, "{}", run(node, "ps --all")?);
                Ok(owed)
            })?;
            let task = format!("{}.1", self.service(database));
            let found = wait::until("its rows", || own(self.lab.node(1)).ok(&["exec", &task, "rows"]))?;
            check_contains(&task, &found.lines().map(str::to_owned).collect(), &owed)?;
        }
        Ok(())
    }

    /// Takes the files of a backup that has reported success, and checks that a database can start from them and has
    /// the rows that it `owed` when the backup began.
    pub(super) fn verify_backup(&mut self, database: Database, node: &Node, owed: &Rows) -> Result<()> {
        let skep = own(self.lab.node(1));
        let mut files = Vec::new();
        let mut mounts = String::new();
        for (volume, target) in self.volumes(database).iter().zip(database.volumes()) {
            let pattern = format!("{BACKUPS}/{}.1.{volume}@*.tar.zst", self.service(database));
            let newest = shell(node, &format!("ls {pattern} | tail -n 1"))?;
            let file = self.lab.node(1).scratch().join(format!("{volume}.tar.zst")).display().to_string();
            fs::write(&file, node.inside(&["cat", &newest])?.stdout)?;
            wait::until("a restore", || {
                run(&skep, &format!("volume restore --node {} trial-{target} {file}", node.name()))
            })?;
            mounts.push_str(&format!(" -v trial-{target}:/{target}"));
            files.push(file);
        }
        let image = run(node, &format!("ps --filter name=^{}.1 --format {{{{.ID}}}}", self.service(database)))?;
        let image = run(node, &format!("inspect --format {{{{.Image}}}} {image}"))?;
        let found = run(node, &format!("run --rm --network none {mounts} {image} recover"))?;
        let rows: Rows = found.lines().map(str::to_owned).collect();
        check_contains("the backup", &rows, owed)?;
        database.volumes().iter().try_for_each(|target| run(node, &format!("volume rm trial-{target}")).map(drop))?;
        self.backups.insert(database, Backup { files, rows });
        self.backups_verified += 1;
        Ok(())
    }
}
