//! Computes the stages that a build target depends on. Pure.

use super::error::{BuildError, BuildResult};
use super::parse::{BuildStep, Instruction, Stage, parse_onbuild_trigger};

/// Returns the indexes of the `--target` stage (`target`) and of the stages that it depends on, in Dockerfile order.
/// `images` holds the base name from each stage's `FROM`, with variables expanded.
pub(crate) fn required_stages(stages: &[Stage], images: &[String], target: &str) -> BuildResult<Vec<usize>> {
    let target = if target.is_empty() {
        stages.len() - 1
    } else {
        find_stage_by_name_or_index(stages, stages.len(), target)
            .ok_or_else(|| BuildError::Instruction(format!("failed to reach build target {target} in Dockerfile")))?
    };
    let mut wanted = vec![false; stages.len()];
    wanted[target] = true;
    // Stages refer only to earlier ones, so one pass from the end sees all.
    for index in (0..=target).rev() {
        if !wanted[index] {
            continue;
        }
        let mut triggers = Vec::new();
        if let Some(base) = find_stage_by_name(stages, index, &images[index]) {
            wanted[base] = true;
            triggers = onbuild_triggers(&stages[base])?;
        }
        for step in triggers.iter().chain(&stages[index].steps) {
            let froms: Vec<&str> = match &step.instruction {
                Instruction::Transfer(transfer) => transfer.from.as_deref().into_iter().collect(),
                Instruction::Run(run) => run.mounts.iter().filter_map(|mount| mount.from.as_deref()).collect(),
                _ => continue,
            };
            for source in froms.into_iter().filter_map(|from| find_stage_by_name_or_index(stages, index, from)) {
                wanted[source] = true;
            }
        }
    }
    Ok((0..stages.len()).filter(|index| wanted[*index]).collect())
}

/// Returns the steps that a stage makes the stages on top of it run.
fn onbuild_triggers(stage: &Stage) -> BuildResult<Vec<BuildStep>> {
    let texts = stage.steps.iter().filter_map(|step| match &step.instruction {
        Instruction::Onbuild(text) => Some(text),
        _ => None,
    });
    texts.map(|text| Ok(parse_onbuild_trigger(text)?)).collect()
}

/// Finds a stage by name among the first `end` stages, as `FROM` does.
pub(crate) fn find_stage_by_name(stages: &[Stage], end: usize, name: &str) -> Option<usize> {
    let name = name.to_lowercase();
    stages[..end].iter().position(|stage| stage.name.as_deref() == Some(name.as_str()))
}

/// Finds a stage by name or index among the first `end` stages, as `COPY --from` and `--target` do.
pub(crate) fn find_stage_by_name_or_index(stages: &[Stage], end: usize, name: &str) -> Option<usize> {
    find_stage_by_name(stages, end, name).or_else(|| name.parse().ok().filter(|index| *index < end))
}

#[cfg(test)]
mod tests {
    use super::super::parse::parse_dockerfile;
    use super::*;

    fn check(text: &str, target: &str, expect: &[usize]) {
        let dockerfile = parse_dockerfile(text, "Dockerfile").unwrap();
        let images: Vec<_> = dockerfile.stages.iter().map(|stage| stage.image.clone()).collect();
        assert_eq!(required_stages(&dockerfile.stages, &images, target).unwrap(), expect);
    }

    #[test]
    fn only_what_the_target_refers_to_is_built() {
        let text = "FROM a AS x\nFROM b AS y\nFROM X AS z\nCOPY --from=1 /a /b\nFROM c\nCOPY --from=z /a /b";
        check(text, "", &[0, 1, 2, 3]);
        check(text, "Y", &[1]);
        check(text, "2", &[0, 1, 2]);
        check("FROM a AS x\nFROM b\nCOPY --from=busybox /a /b", "", &[1]);
        check("FROM a AS x\nFROM b\nRUN --mount=from=x,target=/a true", "", &[0, 1]);
        check("FROM a AS x\nFROM b AS y\nONBUILD COPY --from=x /a /b\nFROM y", "", &[0, 1, 2]);
        check("FROM a AS x\nFROM b AS y\nONBUILD COPY --from=x /a /b", "", &[1]);
    }

    #[test]
    fn an_unknown_target_is_named() {
        let dockerfile = parse_dockerfile("FROM a", "Dockerfile").unwrap();
        let error = required_stages(&dockerfile.stages, &["a".to_owned()], "nope").unwrap_err();
        assert_eq!(error.to_string(), "failed to reach build target nope in Dockerfile");
    }
}
