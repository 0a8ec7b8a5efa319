//! PostgreSQL and SQLite under a writer, while an operator does random things to them and machines fail.
//!
//! Each task notes every row that its database has acknowledged in a file of its node, outside the volumes. After each
//! step all those rows must be in the running database, except those that the operator gave up by restoring a backup.
//!
//! `SKEP_TEST_SEED=7 SKEP_TEST_ROUNDS=20` runs 20 seeds from 7 on. The seed also selects the number of managers and
//! workers, and whether the databases have standbys.

mod actions;
mod cases;
mod ledger;
mod mistakes;
mod moves;
pub(crate) mod shop;
mod upgraded;

use crate::{Scenario, rounds, say};
use actions::{Action, Fault};
use anyhow::{Context, Result, anyhow, ensure};
use shop::Shop;
use skep_conformance::{Lab, Options};
use std::time::Instant;

const STEPS: usize = 6;
/// The numbers of machines and of managers, which consecutive seeds use in turn.
const LAYOUTS: [(usize, usize); 5] = [(3, 3), (3, 1), (2, 1), (3, 3), (1, 1)];
/// Steps of the run that every change gets.
const SHORT_RUN: [Action; 4] = [Action::UpdateStartFirst, Action::Rename, Action::Backup, Action::Constrain];

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "databases_lose_no_row",
        options: || Options::for_test(3),
        run: |lab| short(lab),
        every_client: false,
    },
    Scenario {
        name: "databases_under_random_operations",
        // Each seed has a lab of its own.
        options: || Options::for_test(1),
        run: |lab| seeded(lab),
        every_client: false,
    },
    Scenario {
        name: "upgraded_from_0_3_with_volumes",
        options: || Options::for_test(3),
        run: |lab| upgraded::from_version_0_3(lab),
        every_client: false,
    },
    Scenario {
        name: "volumes_are_never_silently_empty",
        options: || Options::for_test(3),
        run: |lab| cases::never_empty(lab),
        every_client: false,
    },
    Scenario {
        name: "volumes_move_beside_a_slow_move",
        options: || Options::for_test(2),
        run: |lab| moves::beside_a_slow_one(lab),
        every_client: false,
    },
    Scenario {
        name: "volumes_move_beside_removals",
        options: || Options::for_test(2),
        run: |lab| moves::beside_removals(lab),
        every_client: false,
    },
    Scenario {
        name: "volumes_survive_ordinary_mistakes",
        options: || Options::for_test(2),
        run: |lab| mistakes::ordinary_mistakes(lab),
        every_client: false,
    },
];

/// A small generator (SplitMix64), so that a seed means the same steps with every version of a library.
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut bits = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        usize::try_from((bits ^ (bits >> 31)) >> 33).unwrap() % limit
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

fn short(lab: &Lab) -> Result<()> {
    shop::prepare(lab)?;
    let mut shop = Shop::open(lab, 1)?;
    run(&mut shop, 1, &mut Dice(1), &SHORT_RUN.map(|action| (action, Fault::None)))?;
    shop.close()
}

fn seeded(first_lab: &Lab) -> Result<()> {
    let first: u64 = std::env::var("SKEP_TEST_SEED").map_or(Ok(1), |seed| seed.parse())?;
    for seed in (first..).take(rounds(1)) {
        let (machines, managers) = LAYOUTS[usize::try_from(seed)? % LAYOUTS.len()];
        let lab = Lab::up(&Options::for_test(machines).client(first_lab.node(1).client()))?;
        run_seed(&lab, managers, seed).map_err(|error| anyhow!("{error:#}\n\nthe daemons' logs:\n{}", lab.logs()))?;
    }
    Ok(())
}

fn run_seed(lab: &Lab, managers: usize, seed: u64) -> Result<()> {
    let mut dice = Dice(seed);
    let machines = lab.nodes().len();
    let has_standbys = machines > 1 && dice.below(3) > 0;
    say(&format!("seed {seed}: {machines} machines, {managers} managers, standbys: {has_standbys}"));
    shop::prepare_with_managers(lab, managers)?;
    let mut shop = Shop::open_with(lab, seed, managers, has_standbys)?;
    let mut actions = Action::ON_ONE_MACHINE.to_vec();
    actions.extend(Action::ON_SEVERAL_MACHINES.iter().filter(|_| machines > 1));
    actions.extend(Action::WITH_STANDBYS.iter().filter(|_| has_standbys));
    let steps: Vec<_> = (0..STEPS).map(|_| (dice.pick(&actions), dice.pick(Fault::ALL))).collect();
    run(&mut shop, seed, &mut dice, &steps)
}

fn run(shop: &mut Shop<'_>, seed: u64, dice: &mut Dice, steps: &[(Action, Fault)]) -> Result<()> {
    let began = Instant::now();
    for (number, (action, fault)) in steps.iter().enumerate() {
        let step = || format!("seed {seed}, step {number} of {steps:?}");
        let tasks = shop.task_ids()?;
        actions::perform(shop, dice, *action, *fault).with_context(step)?;
        shop.check_rows().with_context(step)?;
        ensure!(action.may_restart_tasks() || shop.task_ids()? == tasks, "{}: a healthy task was replaced", step());
    }
    let ledger = &shop.ledger;
    say(&format!(
        "seed {seed}: {} rows acknowledged, {} given up by restores, {} backups verified, {} s: {steps:?}",
        ledger.acknowledged_count(),
        ledger.given_up_count(),
        shop.backups_verified,
        began.elapsed().as_secs()
    ));
    Ok(())
}
