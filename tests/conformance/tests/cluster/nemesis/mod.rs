//! Injects one fault per round into three managers and two workers, while clients send requests through every node and
//! write and read through every manager. [`History::check`] judges what the clients saw.
//!
//! `SKEP_TEST_SEED` determines the faults and their victims. `SKEP_TEST_ROUNDS=14` includes every kind of fault.

mod api_clients;
mod faults;

use crate::network_truth::verified;
use crate::storm::Dice;
use crate::swarm::{all_ready, leader, on_all, settled};
use crate::writer::same_state;
use crate::{Scenario, rounds, say};
use anyhow::{Context, Result, ensure};
use api_clients::{ApiClients, config_names};
use faults::{DISRUPTIVE, Fault, HARMLESS, Injection};
use skep_conformance::{Lab, Node, Options, wait};
use skep_lab::history::History;
use skep_lab::traffic::Traffic;
use skep_lab::web_service::{CLIENT, WEB, create_on_overlay, create_overlay_and_clients};
use std::collections::BTreeSet;
use std::mem::discriminant;
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "nemesis", options: || Options::for_test(5), run: |lab| nemesis(lab), every_client: false }];

const ALL: [usize; 5] = [1, 2, 3, 4, 5];
const MANAGERS: [usize; 3] = [1, 2, 3];
/// The first rounds of this seed lose the leader, partition in one and in both directions, kill a daemon, change a role
/// and update the service.
const SEED: u64 = 1526;
const ROUNDS: usize = 6;
/// A replicated service, whose tasks the leader must move. [`WEB`] is global, so that every fault hits a backend and
/// every isolated node keeps one.
const REPLICATED: &str = "replicated";
const REPLICAS: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const VIOLATIONS_SHOWN_PER_KIND: usize = 8;

fn nemesis(lab: &Lab) -> Result<()> {
    let seed = std::env::var("SKEP_TEST_SEED").map_or(Ok(SEED), |seed| seed.parse())?;
    // The victims have their own generator, so that a shorter run is the beginning of a longer one.
    let mut dice = Dice(!seed);
    deploy(lab)?;
    let mut written = BTreeSet::new();
    let mut failures = Vec::new();
    for (round, fault) in (1..).zip(schedule(&mut Dice(seed), rounds(ROUNDS))) {
        let leader = leader(lab, lab.node(1))?.number();
        let mut others: Vec<usize> = ALL.into_iter().filter(|number| *number != leader).collect();
        let peer = draw(&mut dice, &mut others);
        let hits_leader = dice.below(2) == 0 && fault != Fault::PartitionPair;
        let victim = if hits_leader { leader } else { draw(&mut dice, &mut others) };
        let title = format!("SKEP_TEST_SEED={seed}, round {round}: {fault:?} of h{victim} while h{leader} leads");
        let mut history = record_round(lab, round, fault, victim, peer).with_context(|| title.clone())?;
        history.earlier_names.clone_from(&written);
        written.extend(history.writes.iter().map(|write| write.name.clone()));
        say(&format!("{title}: {}", history.summary()));
        let violations = history.check();
        if !violations.is_empty() {
            failures.push(format!("{title}: {}\n  {:?}", history.summary(), history.allowed_outages));
            let kinds = violations.chunk_by(|one, next| discriminant(one) == discriminant(next));
            let shown = kinds.flat_map(|kind| kind.iter().take(VIOLATIONS_SHOWN_PER_KIND));
            failures.extend(shown.map(|violation| format!("  {violation:?}")));
        }
        if history.convergence_error.is_some() {
            break;
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn deploy(lab: &Lab) -> Result<()> {
    on_all(lab, |node| node.build_whoami().map(drop))?;
    lab.form_swarm(MANAGERS.len(), &[])?;
    all_ready(lab, MANAGERS.len())?;
    let manager = lab.node(1);
    let restart = "--restart-delay 500ms";
    create_overlay_and_clients(manager, restart)?;
    WEB.create(manager, &format!("{restart} --mode global --update-parallelism 2 --update-monitor 200ms"))?;
    create_on_overlay(manager, REPLICATED, &format!("{restart} --replicas {REPLICAS}"))?;
    wait_for_convergence(lab)
}

/// Alternates between disruptive and harmless faults, and repeats none before all of its class have occurred.
fn schedule(dice: &mut Dice, rounds: usize) -> Vec<Fault> {
    let mut classes = [(DISRUPTIVE, Vec::new()), (HARMLESS, Vec::new())];
    let next = |round: usize| {
        let (class, unused) = &mut classes[round % 2];
        if unused.is_empty() {
            unused.extend_from_slice(class);
        }
        draw(dice, unused)
    };
    (0..rounds).map(next).collect()
}

fn draw<T>(dice: &mut Dice, choices: &mut Vec<T>) -> T {
    choices.remove(dice.below(choices.len()))
}

fn record_round(lab: &Lab, round: usize, fault: Fault, victim: usize, peer: usize) -> Result<History> {
    let frontends = WEB.wait_until_served_by(lab, &ALL, &ALL)?;
    let epoch = Instant::now();
    let traffic = Traffic::start(&frontends, epoch, REQUEST_TIMEOUT);
    let api_clients = ApiClients::start(lab, round, epoch);
    api_clients.wait_for_progress()?;
    let allowed_outages = Injection { lab, victim: lab.node(victim), peer, epoch }.inject_and_repair(fault)?;
    let convergence = wait_for_convergence(lab).and_then(|()| api_clients.wait_for_progress());
    let mut history = api_clients.finish();
    history.requests = traffic.finish()?;
    history.allowed_outages = allowed_outages;
    history.convergence_error = convergence.err().map(|error| format!("{error:#}"));
    if history.convergence_error.is_none() {
        for manager in MANAGERS {
            let names = wait::until("a current list of configs", || config_names(lab.node(manager)))?;
            history.final_names.insert(manager, names);
        }
    }
    Ok(history)
}

/// Waits until the managers agree, exactly the desired tasks run, and every node uses every backend.
fn wait_for_convergence(lab: &Lab) -> Result<()> {
    same_state(lab, &MANAGERS)?;
    all_ready(lab, MANAGERS.len())?;
    let services = [(WEB.name, ALL.len()), (CLIENT, ALL.len()), (REPLICATED, REPLICAS)];
    for (service, tasks) in services {
        settled(lab.node(1), service, tasks)?;
    }
    wait::until("one container per task", || {
        let count = |node: &Node| Ok(node.get("/containers/json")?.as_array().map_or(0, Vec::len));
        let containers = lab.nodes().iter().map(count).sum::<Result<usize>>()?;
        ensure!(containers == services.iter().map(|(_, tasks)| tasks).sum::<usize>(), "{containers} containers run");
        Ok(())
    })?;
    WEB.wait_until_served_by(lab, &ALL, &ALL)?;
    verified(lab)
}
