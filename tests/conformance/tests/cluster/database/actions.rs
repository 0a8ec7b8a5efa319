//! The things that the operator does, and the faults that strike meanwhile.

use super::Dice;
use super::ledger::{Database, noted_on};
use super::shop::{BACKUPS, Shop};
use crate::access::User;
use crate::everyday::common::{becomes, holds, own, run, shell};
use crate::swarm::{all_ready, nodes, running, settled};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Cli, Lab, Node, wait};
use std::time::Duration;
use tempfile::TempDir;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    UpdateStopFirst,
    UpdateStartFirst,
    Rename,
    StopAndStart,
    ScaleUpAndDown,
    Redeploy,
    Constrain,
    Drain,
    Move,
    MoveStopped,
    Backup,
    Restore,
    Prune,
    PruneStopped,
    LoseNode,
    FailOver,
    RestoreSwarm,
    RestoreSwarmFromBeforeMove,
    RollBack,
    BackupAsIdentity,
    RemoveAsIdentity,
    StopDaemon,
    LeaveAndJoin,
    DrainStandby,
    FailOverToStandby,
}

impl Action {
    pub(super) const ON_ONE_MACHINE: &[Self] = &[
        Self::UpdateStopFirst,
        Self::UpdateStartFirst,
        Self::Rename,
        Self::StopAndStart,
        Self::Redeploy,
        Self::Backup,
        Self::Restore,
        Self::Prune,
        Self::PruneStopped,
        Self::LoseNode,
        Self::RestoreSwarm,
        Self::StopDaemon,
        Self::RollBack,
        Self::BackupAsIdentity,
        Self::RemoveAsIdentity,
    ];
    pub(super) const ON_SEVERAL_MACHINES: &[Self] = &[
        Self::ScaleUpAndDown,
        Self::Constrain,
        Self::Drain,
        Self::Move,
        Self::MoveStopped,
        Self::FailOver,
        Self::LeaveAndJoin,
        Self::RestoreSwarmFromBeforeMove,
    ];
    pub(super) const WITH_STANDBYS: &[Self] = &[Self::DrainStandby, Self::FailOverToStandby, Self::FailOverToStandby];

    pub(super) fn may_restart_tasks(self) -> bool {
        !matches!(self, Self::Backup | Self::BackupAsIdentity | Self::Prune | Self::StopDaemon)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    KillDaemon,
    /// The link stays down until the other nodes have declared the node down.
    CutLink,
}

impl Fault {
    pub(super) const ALL: &[Self] = &[Self::None, Self::None, Self::KillDaemon, Self::KillDaemon, Self::CutLink];
}

/// One test step. For asynchronous actions, the fault strikes while the swarm is still carrying them out.
struct Step<'s, 'a> {
    shop: &'s mut Shop<'a>,
    lab: &'a Lab,
    dice: &'s mut Dice,
    database: Database,
    /// The node that the database ran on when the step began.
    home: &'a Node,
    /// skep's client or Docker's, on some manager.
    client: Cli,
    skep: Cli,
    fault: Fault,
}

pub(super) fn perform(shop: &mut Shop<'_>, dice: &mut Dice, action: Action, fault: Fault) -> Result<()> {
    let lab = shop.lab;
    let database = dice.pick(&[Database::Postgres, Database::Postgres, Database::Sqlite]);
    let manager = lab.node(dice.below(shop.managers) + 1);
    let client = if dice.below(2) == 0 { own(manager) } else { Cli::clone(manager) };
    let home = shop.node_of(database)?;
    let mut step = Step { shop, lab, dice, database, home, client, skep: own(manager), fault };
    step.run(action).with_context(|| format!("{database:?} on {}", home.name()))?;
    step.strike()
}

impl<'a> Step<'_, 'a> {
    fn run(&mut self, action: Action) -> Result<()> {
        match action {
            Action::UpdateStopFirst => self.update("stop-first"),
            Action::UpdateStartFirst => self.update("start-first"),
            Action::Rename => {
                self.shop.suffix += 1;
                self.shop.deploy(&self.client)
            }
            Action::StopAndStart => self.scale(0).and_then(|()| self.scale(1)),
            Action::ScaleUpAndDown => self.scale_up_and_down(),
            Action::Redeploy => {
                self.shop.remove(&self.client)?;
                self.shop.deploy(&self.client)
            }
            Action::Constrain => {
                let target = self.free_node()?;
                self.shop.constraints.insert(self.database, target.name().to_owned());
                self.shop.deploy(&self.client)
            }
            Action::Drain => self.drain(),
            Action::Move => self.begin_move(),
            Action::MoveStopped => {
                self.release_constraints()?;
                self.stop()?;
                self.begin_move()?;
                self.scale(1)
            }
            Action::Backup => self.back_up(),
            Action::Restore => {
                self.ensure_backup()?;
                self.stop()?;
                self.restore(self.home)?;
                self.scale(1)
            }
            Action::Prune => self.prune(),
            Action::PruneStopped => self.prune_stopped(),
            Action::LoseNode => self.lose_node(false),
            Action::FailOver => self.lose_node(true),
            Action::RestoreSwarm => self.restore_swarm(&self.back_up_swarm()?),
            Action::RestoreSwarmFromBeforeMove => self.restore_swarm_from_before_move(),
            Action::RollBack => self.roll_back(),
            Action::BackupAsIdentity => self.back_up_as_identity(),
            Action::RemoveAsIdentity => {
                let team = self.new_identity()?;
                wait::until("the stack to be removed", || team.ok(&format!("stack rm {}", self.shop.stack)))?;
                self.shop.deploy(&self.client)
            }
            Action::StopDaemon => {
                self.home.stop_daemon()?;
                self.await_down(self.home)?;
                self.home.start_daemon()?;
                self.all_ready()
            }
            Action::LeaveAndJoin => self.leave_and_join(),
            Action::DrainStandby => self.drain_standby(),
            Action::FailOverToStandby => self.fail_over_to_standby(),
        }
    }

    /// Injects the step's fault, at most once, and recovers from it.
    fn strike(&mut self) -> Result<()> {
        let victim = if self.dice.below(2) == 0 {
            self.home
        } else {
            self.lab.node(self.dice.below(self.lab.nodes().len()) + 1)
        };
        match std::mem::replace(&mut self.fault, Fault::None) {
            Fault::None => return Ok(()),
            Fault::KillDaemon => {
                victim.kill_daemon()?;
                victim.start_daemon()?;
            }
            Fault::CutLink => {
                self.lab.cut(&[victim.number()])?;
                self.await_down(victim)?;
                self.lab.mend(&[victim.number()])?;
            }
        }
        self.all_ready()
    }

    fn all_ready(&self) -> Result<()> {
        all_ready(self.lab, self.shop.managers)
    }

    /// Returns a manager other than `lost`, unless that is the only one.
    fn other_manager(&self, lost: &Node) -> Option<&'a Node> {
        self.lab.nodes()[..self.shop.managers].iter().find(|manager| manager.number() != lost.number())
    }

    /// Returns at once for the only manager, which no node can mark as down.
    fn await_down(&self, lost: &Node) -> Result<()> {
        let Some(other) = self.other_manager(lost) else { return Ok(()) };
        wait::within(Duration::from_secs(120), "the node to be down", || {
            let rows = nodes(other)?;
            ensure!(rows.iter().any(|row| row.starts_with(&format!("{} Down", lost.name()))), "{rows:?}");
            Ok(())
        })
    }

    /// Repeats a command until it is accepted: the swarm may be electing a leader after the last fault.
    fn command(client: &Cli, line: &str) -> Result<String> {
        wait::until(line, || run(client, line))
    }

    fn update(&mut self, order: &'static str) -> Result<()> {
        self.shop.order = order;
        self.shop.release += 1;
        self.shop.deploy(&self.client)
    }

    fn roll_back(&mut self) -> Result<()> {
        self.update(self.shop.order)?;
        self.strike()?;
        self.shop.release -= 1;
        for database in Database::BOTH {
            Self::command(&self.client, &format!("service rollback --detach {}", self.shop.service(database)))?;
        }
        Ok(())
    }

    fn scale(&self, replicas: u32) -> Result<()> {
        let service = self.shop.service(self.database);
        Self::command(&self.client, &format!("service scale --detach {service}={replicas}")).map(drop)
    }

    /// Stops the service, and waits until its container is gone.
    fn stop(&self) -> Result<()> {
        self.scale(0)?;
        let service = self.shop.service(self.database);
        wait::until("its containers to be gone", || {
            let left = run(self.home, &format!("ps --all --quiet --filter name=^{service}."))?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    }

    /// The second replica gets a database of its own, which the operator removes afterwards.
    fn scale_up_and_down(&mut self) -> Result<()> {
        self.release_constraints()?;
        self.remove_stale_copies()?;
        self.scale(2)?;
        let tasks = settled(self.lab.node(1), &self.shop.service(self.database), 2)?;
        let second =
            tasks.iter().find(|task| task.node != self.home.name()).context("both replicas are on one node")?;
        self.scale(1)?;
        ensure!(self.shop.node_of(self.database)?.name() == self.home.name(), "the first replica was removed");
        // One command for all could succeed in part while the task stops, and then never as a whole.
        for volume in self.shop.volumes(self.database) {
            Self::command(&self.skep, &format!("volume abandon --from {} {volume}", second.node))?;
        }
        Ok(())
    }

    fn release_constraints(&mut self) -> Result<()> {
        self.shop.constraints.clear();
        self.shop.deploy(&self.client)
    }

    /// Removes the stale copies of both databases, which keep their volumes off those nodes.
    fn remove_stale_copies(&self) -> Result<()> {
        wait::until("no stale copy to be left", || {
            for database in Database::BOTH {
                for copy in self.shop.copies(self.lab.node(1), database)?.iter().filter(|copy| copy["Copy"] == "stale")
                {
                    let node = self.lab.by_name(copy["Node"].as_str().unwrap())?;
                    run(node, "container prune --force")?;
                    run(node, &format!("volume rm --force {}", copy["Name"].as_str().unwrap()))?;
                }
            }
            Ok(())
        })
    }

    fn other_node(&mut self) -> &'a Node {
        let machines = self.lab.nodes().len();
        self.lab.node((self.home.number() + self.dice.below(machines - 1)) % machines + 1)
    }

    /// Returns another node that can take the database's volumes.
    fn free_node(&mut self) -> Result<&'a Node> {
        self.remove_stale_copies()?;
        Ok(self.other_node())
    }

    fn drain(&mut self) -> Result<()> {
        self.release_constraints()?;
        self.remove_stale_copies()?;
        let name = self.home.name();
        Self::command(&self.client, &format!("node update --availability drain {name}"))?;
        self.strike()?;
        for database in Database::BOTH {
            wait::within(Duration::from_secs(180), "the drain to end", || {
                ensure!(self.shop.node_of(database)?.name() != name, "{}", run(&self.skep, "volume ls --swarm")?);
                Ok(())
            })?;
        }
        Self::command(&self.client, &format!("node update --availability active {name}")).map(drop)
    }

    /// The move names one volume, and must take the others along. A fault may make it fail.
    fn begin_move(&mut self) -> Result<()> {
        if self.shop.constraints.contains_key(&self.database) {
            self.release_constraints()?;
        }
        let target = self.free_node()?.name();
        let volume = self.shop.volumes(self.database).remove(0);
        Self::command(&self.skep, &format!("volume move --detach {volume} {target}")).map(drop)
    }

    /// A fault may make the backup fail. If it reports success all the same, it must be good.
    fn back_up(&mut self) -> Result<()> {
        let owed = self.shop.ledger.owed(self.lab, self.database)?;
        let line = format!("service backup {}", self.shop.service(self.database));
        let skep = self.skep.clone();
        let outcome = std::thread::scope(|scope| {
            let backup = scope.spawn(|| run(&skep, &line));
            self.strike().map(|()| backup.join().unwrap())
        })?;
        if outcome.is_err() {
            Self::command(&self.skep, &line)?;
        }
        let node = self.shop.node_of(self.database)?;
        self.shop.verify_backup(self.database, node, &owed)
    }

    /// The plan keeps one backup, which those of an identity must not push out.
    fn back_up_as_identity(&mut self) -> Result<()> {
        self.back_up()?;
        let list = || shell(self.home, &format!("ls {BACKUPS}"));
        let before = list()?;
        let team = self.new_identity()?;
        let line = format!("service backup {}", self.shop.service(self.database));
        wait::until(&line, || team.ok(&line))?;
        let after = list()?;
        let mut of_plan = before.lines().filter(|file| !file.contains("=identity@"));
        ensure!(after != before && of_plan.all(|file| after.contains(file)), "{before}\nbecame\n{after}");
        Ok(())
    }

    fn new_identity(&mut self) -> Result<User<'a>> {
        let name = format!("team{}", self.dice.below(1_000_000));
        User::with_key(self.lab, &name, &format!("--role deploy --stack {}", self.shop.stack))
    }

    fn ensure_backup(&mut self) -> Result<()> {
        if self.shop.backups.contains_key(&self.database) { Ok(()) } else { self.back_up() }
    }

    /// Restores the last backup on `node`, which gives up the rows that it does not have. No task may be writing.
    fn restore(&mut self, node: &Node) -> Result<()> {
        let owed = self.shop.ledger.owed(self.lab, self.database)?;
        self.restore_files(self.lab.node(1), node)?;
        let lost = owed.difference(&self.shop.backups[&self.database].rows).cloned().collect();
        self.shop.ledger.give_up(lost);
        Ok(())
    }

    fn restore_files(&self, manager: &Node, node: &Node) -> Result<()> {
        for (volume, file) in self.shop.volumes(self.database).iter().zip(&self.shop.backups[&self.database].files) {
            Self::command(&own(manager), &format!("volume restore --force --node {} {volume} {file}", node.name()))?;
        }
        Ok(())
    }

    fn prune(&self) -> Result<()> {
        Self::command(&self.skep, "system prune --force --volumes --all-nodes")?;
        self.lab.nodes().iter().try_for_each(|node| run(node, "volume prune --force --filter all=true").map(drop))
    }

    /// A prune removes the volumes of the stopped service, which must then wait instead of starting empty.
    fn prune_stopped(&mut self) -> Result<()> {
        self.ensure_backup()?;
        self.stop()?;
        run(self.home, "container prune --force")?;
        run(self.home, "volume prune --force --filter all=true")?;
        self.scale(1)?;
        let service = self.shop.service(self.database);
        becomes("skep volume abandon", || run(&self.skep, &format!("service why {service}")))?;
        self.strike()?;
        ensure!(running(self.lab.node(1), &service)?.is_empty(), "it has started without its data");
        self.restore(self.home)
    }

    /// The node of the database loses power. With `fails_over`, the operator restores a backup elsewhere before it
    /// returns with its old copy.
    fn lose_node(&mut self, fails_over: bool) -> Result<()> {
        let Some(manager) = self.other_manager(self.home) else {
            self.home.power_off()?;
            self.home.power_on()?;
            self.home.start_daemon()?;
            return self.all_ready();
        };
        if fails_over {
            self.ensure_backup()?;
            self.release_constraints()?;
            self.remove_stale_copies()?;
        }
        let other = self.other_node();
        let service = self.shop.service(self.database);
        let owed_before = self.shop.ledger.owed(self.lab, self.database)?;
        self.home.power_off()?;
        self.await_down(self.home)?;
        becomes("which is down", || run(&own(manager), &format!("service why {service}")))?;
        if fails_over {
            self.restore_files(manager, other)?;
            settled(manager, &service, 1)?;
        }
        self.home.power_on()?;
        if fails_over {
            // The rows that the lost node has acknowledged can be read only now, and those of the new task must stay.
            let mut lost = noted_on(self.home, self.database)?;
            lost.extend(owed_before);
            self.shop.ledger.give_up(lost.difference(&self.shop.backups[&self.database].rows).cloned().collect());
        }
        self.home.start_daemon()?;
        self.all_ready()
    }

    /// The last machine leaves the swarm, and joins it as a new node.
    fn leave_and_join(&mut self) -> Result<()> {
        let manager = self.lab.node(1);
        let node = self.lab.nodes().last().context("no machine")?;
        if node.number() <= self.shop.managers {
            Self::command(manager, &format!("node demote {}", node.name()))?;
        }
        Self::command(node, "swarm leave")?;
        Self::command(manager, &format!("node rm {}", node.name()))?;
        self.join(node, manager)?;
        self.all_ready()
    }

    fn join(&self, node: &Node, manager: &Node) -> Result<()> {
        let role = if node.number() <= self.shop.managers { "manager" } else { "worker" };
        let token = Self::command(manager, &format!("swarm join-token --quiet {role}"))?;
        run(node, &format!("swarm join --token {token} {}:2377", manager.address())).map(drop)
    }

    fn drain_standby(&mut self) -> Result<()> {
        self.release_constraints()?;
        self.remove_stale_copies()?;
        let name = self.shop.updated_standby(self.database)?.name();
        Self::command(&self.client, &format!("node update --availability drain {name}"))?;
        self.strike()?;
        self.shop.updated_standby(self.database)?;
        Self::command(&self.client, &format!("node update --availability active {name}")).map(drop)
    }

    /// The node of the database loses power, and the operator gives up the rows that its standby may lack.
    fn fail_over_to_standby(&mut self) -> Result<()> {
        let Some(manager) = self.other_manager(self.home) else { return self.lose_node(false) };
        self.release_constraints()?;
        self.remove_stale_copies()?;
        let safe = self.shop.ledger.owed(self.lab, self.database)?;
        self.shop.updated_standby(self.database)?;
        self.home.power_off()?;
        self.await_down(self.home)?;
        let service = self.shop.service(self.database);
        Self::command(&own(manager), &format!("volume failover --force {service}"))?;
        settled(manager, &service, 1)?;
        self.home.power_on()?;
        self.shop.ledger.give_up(noted_on(self.home, self.database)?.difference(&safe).cloned().collect());
        self.home.start_daemon()?;
        self.all_ready()
    }

    /// The restored store names the node that the volumes have left. No task may start there, on empty volumes.
    fn restore_swarm_from_before_move(&mut self) -> Result<()> {
        self.release_constraints()?;
        self.shop.check_rows()?;
        let backup = self.back_up_swarm()?;
        self.begin_move()?;
        self.shop.check_rows()?;
        let target = self.shop.node_of(self.database)?.name();
        self.restore_swarm(&backup)?;
        let service = self.shop.service(self.database);
        wait::within(Duration::from_secs(120), "the task to run on the moved volumes", || {
            let why = run(&self.skep, &format!("service why {service}"))?;
            for volume in self.shop.volumes(self.database) {
                let advice = format!("volume use {volume} {target}");
                if why.contains(&advice) {
                    run(&self.skep, &advice)?;
                }
            }
            holds(running(self.lab.node(1), &service)?.iter().any(|task| task.node == target)).context(why)
        })
    }

    /// Returns the directory with the backup and its key.
    fn back_up_swarm(&self) -> Result<TempDir> {
        let backup = TempDir::new_in(self.lab.node(1).scratch())?;
        std::fs::write(backup.path().join("key"), "a passphrase that is long enough")?;
        let directory = backup.path().display();
        Self::command(&self.skep, &format!("swarm backup --passphrase-file {directory}/key {directory}/swarm"))?;
        Ok(backup)
    }

    /// Loses all managers and restores the swarm from a backup on one of them. The other managers rejoin.
    fn restore_swarm(&mut self, backup: &TempDir) -> Result<()> {
        let first = self.lab.node(self.dice.below(self.shop.managers) + 1);
        let directory = backup.path().display();
        let managers = &self.lab.nodes()[..self.shop.managers];
        managers.iter().try_for_each(|node| run(node, "swarm leave --force").map(drop))?;
        let address = first.address();
        run(
            &own(first),
            &format!("swarm restore --passphrase-file {directory}/key --advertise-addr {address} {directory}/swarm"),
        )?;
        for node in managers.iter().filter(|node| node.number() != first.number()) {
            self.join(node, first)?;
        }
        Self::command(&own(first), "swarm backup --resume")?;
        self.all_ready()
    }
}
