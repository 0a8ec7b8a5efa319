//! Seeded random sequences of the steps in `data/random.yaml`.

use crate::data;
use crate::step::{Case, SwarmUse};
use anyhow::{Context, Result};
use rand::SeedableRng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use serde::Deserialize;
use std::collections::BTreeMap;

const STEPS_PER_SEQUENCE: usize = 25;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Grammar {
    /// The choices for each `<word>`. A word has one value throughout a line.
    words: BTreeMap<String, Vec<String>>,
    /// The seeds take turns among these.
    themes: Vec<Theme>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Theme {
    #[serde(default)]
    swarm: SwarmUse,
    first: Vec<String>,
    steps: Vec<String>,
    last: Vec<String>,
}

pub(super) fn generate(seeds: u64) -> Result<Vec<Case>> {
    let grammar: Grammar = data::read_yaml(&data::path("random.yaml"))?;
    (1..=seeds).zip(grammar.themes.iter().cycle()).map(|(seed, theme)| sequence(&grammar, theme, seed)).collect()
}

fn sequence(grammar: &Grammar, theme: &Theme, seed: u64) -> Result<Case> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let middle: Vec<&String> = (0..STEPS_PER_SEQUENCE).filter_map(|_| theme.steps.choose(&mut random)).collect();
    let name = format!("seed {seed}");
    let mut case = Case { name: name.clone(), swarm: theme.swarm, is_random: true, ..Case::default() };
    for template in theme.first.iter().chain(middle).chain(&theme.last) {
        let mut line = template.clone();
        // A choice may itself contain words.
        while let Some((word, choices)) = grammar.words.iter().find(|(word, _)| line.contains(&format!("<{word}>"))) {
            let choice = choices.choose(&mut random).with_context(|| format!("the word {word} has no choices"))?;
            line = line.replace(&format!("<{word}>"), choice);
        }
        case.push(&format!("{name}: {line}"), &[line])?;
    }
    Ok(case)
}
