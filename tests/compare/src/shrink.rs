//! Shortens a sequence to the steps that a difference needs.

use crate::step::Case;
use anyhow::Result;

/// Removes ever smaller runs of steps, for as long as `differs` holds without them.
pub(crate) fn shrink(case: &Case, mut differs: impl FnMut(&Case) -> Result<bool>) -> Result<Case> {
    let mut shortest = case.clone();
    let mut length = case.steps.len() / 2;
    while length > 0 {
        let mut end = shortest.steps.len();
        while end > 0 {
            let start = end.saturating_sub(length);
            let mut candidate = shortest.clone();
            candidate.steps.drain(start..end);
            if differs(&candidate)? {
                shortest = candidate;
            }
            end = start;
        }
        length /= 2;
    }
    Ok(shortest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_that_the_difference_needs_remain() {
        let mut case = Case::default();
        case.push("test", &(0..25).map(|number| format!("GET /{number}")).collect::<Vec<_>>()).unwrap();
        let texts = |case: &Case| case.steps.iter().map(|step| step.text.clone()).collect::<Vec<_>>();
        let needed = ["GET /3".to_owned(), "GET /17".to_owned()];
        let short = shrink(&case, |case| Ok(needed.iter().all(|text| texts(case).contains(text)))).unwrap();
        assert_eq!(texts(&short), needed);
    }
}
