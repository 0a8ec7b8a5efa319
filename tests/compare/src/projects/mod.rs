//! Runs generated compose projects under the real Compose and under `skep deploy`, and compares what their containers
//! see.

mod generate;
mod observe;
mod sites;

use crate::difference::Difference;
use crate::intended::{IntendedDifferences, PROJECTS};
use crate::programs::Programs;
use anyhow::{Result, ensure};
use generate::{Catalog, Project};
use observe::{Facts, observe};
use regex::Regex;
use sites::{ComposeHost, Swarm};
use std::collections::BTreeSet;

/// Tries each pair of the variants whose name matches `filter`. Of the projects for that, it runs one in `every`.
pub(crate) fn run(programs: &Programs, filter: Option<&Regex>, every: usize, show: bool) -> Result<()> {
    let catalog = Catalog::read(filter)?;
    let projects: Vec<Project> = catalog.cover_pairs().into_iter().step_by(every).collect();
    ensure!(!projects.is_empty(), "no variant in data/projects/variants.yaml has such a name");
    let mut intended = IntendedDifferences::read(&PROJECTS)?;
    let compose = ComposeHost::start(programs)?;
    let swarm = Swarm::start(programs)?;
    let mut reported = BTreeSet::new();
    for (project, number) in projects.iter().zip(1..) {
        println!("project {number} of {}: {}", projects.len(), project.variants.join(" "));
        let (docker, skep) = std::thread::scope(|scope| {
            let skep = scope.spawn(|| observe(&swarm, &catalog, project));
            let docker = observe(&compose, &catalog, project);
            (docker, skep.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        if show {
            println!("{:#}\nCompose: {docker:#?}\nskep: {skep:#?}", project.file);
        }
        let mut lines = Vec::new();
        match (docker, skep) {
            (Err(error), _) => lines.push(format!("Compose fails: {error:#}")),
            (_, Err(error)) => lines.push(format!("skep fails: {error:#}")),
            (Ok(docker), Ok(skep)) => {
                for Difference { place, docker, skep, .. } in intended.remove_from(compare(project, &docker, &skep)) {
                    lines.push(format!("{place}: Compose {docker}, skep {skep}"));
                }
            }
        }
        for line in lines.into_iter().filter(|line| reported.insert(line.clone())) {
            println!("    {line}");
        }
    }
    println!("{} projects, {} kinds of difference that are not listed", projects.len(), reported.len());
    ensure!(reported.is_empty(), "correct skep, or list the difference in tests/compare/data/{}", PROJECTS.file);
    Ok(())
}

fn compare(project: &Project, docker: &Facts, skep: &Facts) -> Vec<Difference> {
    let places: BTreeSet<&String> = docker.keys().chain(skep.keys()).collect();
    let mut differences = Vec::new();
    for place in places.into_iter().filter(|place| docker.get(*place) != skep.get(*place)) {
        let value = |facts: &Facts| facts.get(place).map_or_else(|| "absent".to_owned(), |lines| lines.join(" | "));
        differences.push(Difference {
            topic: project.variants.join(" "),
            step: String::new(),
            place: place.clone(),
            docker: value(docker),
            skep: value(skep),
            messages: String::new(),
        });
    }
    differences
}
