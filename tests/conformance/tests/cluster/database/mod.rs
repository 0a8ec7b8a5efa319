//! PostgreSQL and SQLite under a writer, while an operator does random things to them and machines fail.
//!
//! Each task notes every row that its database has acknowledged in a file of its node, outside the volumes. After each
//! step all those rows must be in the running database, except those that the operator gave up by restoring a backup.
//!
//! `SKEP_TEST_SEED=7 SKEP_TEST_ROUNDS=20` runs 20 seeds from 7 on.

mod actions;
mod cases;
mod ledger;
mod mistakes;
pub(crate) mod shop;
mod upgraded;

use crate::{Scenario, rounds, say};
use actions::{Action, Fault};
use anyhow::{Context, Result};
use shop::Shop;
use skep_conformance::{Lab, Options};
use std::time::Instant;

const STEPS: usize = 6;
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
        options: || Options::for_test(3),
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
    run(lab, 1, &mut Dice(1), &SHORT_RUN.map(|action| (action, Fault::None)))
}

fn seeded(lab: &Lab) -> Result<()> {
    shop::prepare(lab)?;
    let first: u64 = std::env::var("SKEP_TEST_SEED").map_or(Ok(1), |seed| seed.parse())?;
    for seed in (first..).take(rounds(1)) {
        let mut dice = Dice(seed);
        let steps: Vec<_> = (0..STEPS).map(|_| (dice.pick(Action::ALL), dice.pick(Fault::ALL))).collect();
        run(lab, seed, &mut dice, &steps)?;
    }
    Ok(())
}

fn run(lab: &Lab, seed: u64, dice: &mut Dice, steps: &[(Action, Fault)]) -> Result<()> {
    let began = Instant::now();
    let mut shop = Shop::open(lab, seed)?;
    for (number, (action, fault)) in steps.iter().enumerate() {
        let step = || format!("seed {seed}, step {number} of {steps:?}");
        actions::perform(&mut shop, dice, *action, *fault).with_context(step)?;
        shop.check_rows().with_context(step)?;
    }
    let ledger = &shop.ledger;
    say(&format!(
        "seed {seed}: {} rows acknowledged, {} given up by restores, {} backups verified, {} s: {steps:?}",
        ledger.acknowledged_count(),
        ledger.given_up_count(),
        shop.backups_verified,
        began.elapsed().as_secs()
    ));
    shop.close()
}
