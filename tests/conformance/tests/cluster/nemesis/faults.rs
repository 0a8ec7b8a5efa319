//! The faults of the nemesis, and the outages that each may cause.

use super::{ALL, MANAGERS};
use crate::everyday::common::{becomes, holds, run};
use anyhow::Result;
use skep_conformance::{Lab, Node, wait};
use skep_lab::frontend::Access;
use skep_lab::history::AllowedOutage;
use std::time::{Duration, Instant};

/// Time for the nodes to notice a silent peer on a busy machine. The leader needs at least 10 s to mark a node down.
const PROBE_WINDOW: Duration = Duration::from_secs(7);
/// Time for the managers to elect a leader and mark a node down on a busy machine.
const HEARTBEAT_WINDOW: Duration = Duration::from_secs(30);
/// How long a fault lasts beyond the window in which requests may fail.
const OBSERVATION: Duration = Duration::from_secs(4);

/// Something that happens to one node, the victim, and is then undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    KillDaemon,
    KillNetd,
    FreezeDaemonAndNetd,
    /// A manager is demoted and promoted, or a worker is promoted and demoted.
    ChangeRole,
    Drain,
    /// A rolling update, which affects all nodes.
    Update {
        order: &'static str,
    },
    PullCable,
    PowerCut,
    /// The tasks hang too, but the kernel answers probes, so only the leader can remove the backend.
    FreezeMachine,
    /// The victim and the other nodes lose each other in both directions. Outside clients still reach all nodes.
    Partition,
    PartitionOutgoing,
    PartitionIncoming,
    /// Two nodes lose each other, and both still reach the leader.
    PartitionPair,
}

/// Faults that must not fail any request.
pub(super) const HARMLESS: &[Fault] = &[
    Fault::KillDaemon,
    Fault::KillNetd,
    Fault::FreezeDaemonAndNetd,
    Fault::ChangeRole,
    Fault::Drain,
    Fault::Update { order: "stop-first" },
    Fault::Update { order: "start-first" },
];
/// Faults that fail requests until they are noticed.
pub(super) const DISRUPTIVE: &[Fault] = &[
    Fault::PullCable,
    Fault::PowerCut,
    Fault::FreezeMachine,
    Fault::Partition,
    Fault::PartitionOutgoing,
    Fault::PartitionIncoming,
    Fault::PartitionPair,
];

/// The target of one fault.
pub(super) struct Injection<'a> {
    pub(super) lab: &'a Lab,
    pub(super) victim: &'a Node,
    /// The second node of [`Fault::PartitionPair`].
    pub(super) peer: usize,
    /// The epoch of the round's history.
    pub(super) epoch: Instant,
}

impl Injection<'_> {
    /// Injects the fault, lets it last, and repairs it. Returns the periods in which requests were allowed to fail.
    pub(super) fn inject_and_repair(&self, fault: Fault) -> Result<Vec<AllowedOutage>> {
        let begun = self.epoch.elapsed();
        self.inject(fault)?;
        let mut outages = Vec::new();
        if DISRUPTIVE.contains(&fault) {
            let window = if fault == Fault::FreezeMachine { HEARTBEAT_WINDOW } else { PROBE_WINDOW };
            outages.push(AllowedOutage { node: None, access: None, period: begun..self.epoch.elapsed() + window });
            std::thread::sleep(window + OBSERVATION);
        } else if fault == Fault::FreezeDaemonAndNetd {
            std::thread::sleep(OBSERVATION);
        }
        outages.extend(self.outages_of_victim(fault, begun, self.epoch.elapsed()));
        self.repair(fault)?;
        Ok(outages)
    }

    fn inject(&self, fault: Fault) -> Result<()> {
        let victim = [self.victim.number()];
        let others: Vec<usize> = ALL.into_iter().filter(|number| !victim.contains(number)).collect();
        match fault {
            Fault::KillDaemon => self.victim.kill_daemon(),
            Fault::KillNetd => self.victim.kill_netd(),
            Fault::FreezeDaemonAndNetd => self.victim.suspend_daemon_and_netd(),
            Fault::ChangeRole => self.set_role(!MANAGERS.contains(&self.victim.number())),
            Fault::Drain => {
                self.update_victim("--availability drain")?;
                wait::until("the drained node to be empty", || holds(run(self.victim, "ps --quiet")?.is_empty()))
            }
            Fault::Update { order } => self.update_service(order),
            Fault::PullCable => self.lab.cut(&victim),
            Fault::PowerCut => self.victim.power_off(),
            Fault::FreezeMachine => self.victim.freeze(),
            Fault::Partition => self.lab.part(&victim, &others),
            Fault::PartitionOutgoing => self.lab.cut_ways(&victim, &others),
            Fault::PartitionIncoming => self.lab.cut_ways(&others, &victim),
            Fault::PartitionPair => self.lab.part(&victim, &[self.peer]),
        }
    }

    /// Returns the outages of the victim's own frontends. They last until the round ends with the convergence check.
    fn outages_of_victim(&self, fault: Fault, begun: Duration, repaired: Duration) -> Vec<AllowedOutage> {
        let node = Some(self.victim.number());
        let from = |start, access| AllowedOutage { node, access, period: start..Duration::MAX };
        // A node that was marked down stops its old tasks when it returns, including the client.
        let rejoining = from(repaired, None);
        match fault {
            Fault::PowerCut | Fault::FreezeMachine => vec![from(begun, None)],
            Fault::PullCable => vec![from(begun, Some(Access::Mesh)), rejoining],
            Fault::Partition | Fault::PartitionOutgoing | Fault::PartitionIncoming => vec![rejoining],
            // The client task is drained too.
            Fault::Drain => vec![from(begun, Some(Access::Vip))],
            _ => Vec::new(),
        }
    }

    fn repair(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::KillDaemon => self.victim.start_daemon(),
            Fault::KillNetd | Fault::Update { .. } => Ok(()),
            Fault::FreezeDaemonAndNetd => self.victim.resume_daemon_and_netd(),
            Fault::ChangeRole => self.set_role(MANAGERS.contains(&self.victim.number())),
            Fault::Drain => self.update_victim("--availability active"),
            Fault::PullCable => self.lab.mend(&[self.victim.number()]),
            Fault::PowerCut => self.victim.power_on().and_then(|()| self.victim.start_daemon()),
            Fault::FreezeMachine => self.victim.thaw(),
            Fault::Partition | Fault::PartitionOutgoing | Fault::PartitionIncoming | Fault::PartitionPair => {
                self.lab.heal()
            }
        }
    }

    fn set_role(&self, is_manager: bool) -> Result<()> {
        self.update_victim(if is_manager { "--role manager" } else { "--role worker" })?;
        wait::until("the node to take its new role", || {
            let node = self.other_manager().get(&format!("/nodes/{}", self.victim.name()))?;
            let status = &node["ManagerStatus"];
            holds(if is_manager { status["Reachability"] == "reachable" } else { status.is_null() })?;
            holds(self.victim.get("/info")?["Swarm"]["ControlAvailable"] == is_manager)
        })
    }

    fn update_service(&self, order: &str) -> Result<()> {
        self.command(&format!("service update --detach --no-resolve-image --force --update-order {order} web"))?;
        let state = || run(self.other_manager(), "service inspect --format {{.UpdateStatus.State}} web");
        becomes("completed", state).map(drop)
    }

    fn update_victim(&self, flags: &str) -> Result<()> {
        self.command(&format!("node update {flags} {}", self.victim.name()))
    }

    /// Retries a command, because the leader may change and a role change waits for the previous one.
    fn command(&self, line: &str) -> Result<()> {
        wait::until(line, || run(self.other_manager(), line)).map(drop)
    }

    fn other_manager(&self) -> &Node {
        self.lab.node(if self.victim.number() == 1 { 2 } else { 1 })
    }
}
