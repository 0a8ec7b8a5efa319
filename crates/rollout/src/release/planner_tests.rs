use super::Plan;
use super::planner::{Step, advance, first_state};
use crate::Error;
use crate::driver::{Outcome, Standing};
use crate::testing::decode_test_json;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const OLD: [(&str, &str); 4] = [("admin", "old"), ("cache", "old"), ("front", "old"), ("web", "old")];

/// `site` replaces `front`, `web` takes the port of `admin`, and `cache` is dropped.
fn plan() -> Plan {
    let spec = |name: &str, port: u16| json!({"Name": name, "EndpointSpec": {"Ports": [{"PublishedPort": port}]}});
    let service = |name: &str, port: u16| -> Value { json!({"Spec": spec(name, port)}) };
    let awaits = json!([{"Service": "web", "Needed": "migrate", "Condition": "Completed", "IsRequired": true}]);
    decode_test_json(json!({
        "Stack": "shop", "Number": 2, "Previous": 1, "CanRollBack": true,
        "Changes": [
            {"Spec": spec("migrate", 0), "IsOneShot": true},
            {"Spec": spec("web", 81), "Dependencies": awaits},
            service("site", 80),
        ],
        "Removals": ["admin", "cache", "front"],
        "Before": {
            "admin": service("admin", 81), "cache": service("cache", 0),
            "front": service("front", 80), "web": service("web", 0),
        },
    }))
}

struct Ending {
    /// Which version each service runs, without the migration.
    services: Vec<(String, &'static str)>,
    status: String,
    outcome: Outcome,
}

/// Runs the planner against a map of services. The steps at the positions `failing` end with `error`.
fn run(plan: &Plan, failing: &[usize], error: &Error) -> Ending {
    let mut services: BTreeMap<String, &str> = OLD.map(|(name, version)| (name.to_owned(), version)).into();
    let mut recorded = String::new();
    let mut state = first_state(plan);
    let mut position = 0;
    while let Some(step) = state.next_step().cloned() {
        let fails = failing.contains(&position);
        match step {
            _ if fails && error.is_refusal() => {}
            Step::Deploy(name) | Step::StartWithoutAddresses(name) => drop(services.insert(name, "new")),
            Step::Restore(name) | Step::Recreate(name) => drop(services.insert(name, "old")),
            Step::Remove(name) => drop(services.remove(&name)),
            Step::Record { status, .. } => recorded = status,
            _ => {}
        }
        assert!(services["web"] == "old" || !services.contains_key("admin"), "two services have port 81");
        advance(plan, &mut state, if fails { Err(error.clone()) } else { Ok(()) });
        // The next step may be another leader's.
        state = decode_test_json(json!(state));
        position += 1;
    }
    assert_ne!(services.remove("migrate"), Some("old"));
    let Standing::Ended(outcome) = state.standing() else { panic!("{state:?}") };
    Ending { services: services.into_iter().collect(), status: recorded, outcome }
}

const DEPLOY_STEPS: usize = 12;

#[test]
fn a_rollout_without_failures_ends_with_only_the_new_services() {
    let ending = run(&plan(), &[], &Error::new(""));
    assert_eq!(ending.services, [("site".to_owned(), "new"), ("web".to_owned(), "new")]);
    assert_eq!((ending.status.as_str(), ending.outcome), ("succeeded", Ok(())));
}

#[test]
fn a_failure_of_any_step_restores_all_but_the_migration() {
    for error in [Error::new("lost response"), Error::of_response(400, "refused")] {
        for position in 0..DEPLOY_STEPS {
            let ending = run(&plan(), &[position], &error);
            assert_eq!(ending.services, OLD.map(|(name, version)| (name.to_owned(), version)), "step {position}");
            assert_eq!(ending.status, "rolled back");
            assert!(ending.outcome.unwrap_err().contains("The stack runs release 1"));
        }
    }
}

#[test]
fn a_rollback_restores_a_database_before_those_that_need_it() {
    let change = |name: &str, needed: &[&str]| {
        let waits: Vec<Value> = needed.iter().map(|needed| json!({"Service": name, "Needed": needed})).collect();
        json!({"Spec": {"Name": name}, "Dependencies": waits, "IsOneShot": name == "migrate"})
    };
    let names = ["db", "web", "worker", "other"];
    let plan: Plan = decode_test_json(json!({
        "Stack": "shop", "Number": 2, "Previous": 1, "CanRollBack": true,
        "Changes": [
            change("db", &[]), change("migrate", &["db"]), change("web", &["migrate", "cache"]),
            change("worker", &["db", "web"]), change("other", &[]),
        ],
        "Before": BTreeMap::from(names.map(|name| (name, json!({"Spec": {"Name": name}})))),
    }));
    let mut state = first_state(&plan);
    let mut steps = Vec::new();
    while let Some(step) = state.next_step().cloned() {
        advance(&plan, &mut state, if step == Step::AwaitRelease { Err(Error::new("crash")) } else { Ok(()) });
        match step {
            Step::Restore(name) => steps.push(name),
            Step::AwaitRestored(name) => steps.push(format!("await {name}")),
            _ => {}
        }
    }
    assert_eq!(steps, ["other", "db", "await db", "web", "await web", "worker"]);
}

#[test]
fn a_failed_way_back_is_not_reported_as_a_rollback() {
    let ending = run(&plan(), &[DEPLOY_STEPS - 1, DEPLOY_STEPS + 1], &Error::of_response(403, "refused"));
    assert_eq!(ending.status, "failed");
    assert!(ending.outcome.unwrap_err().contains("may run parts of both"));
}

#[test]
fn a_recorded_release_is_not_undone_if_a_removal_fails() {
    let ending = run(&plan(), &[DEPLOY_STEPS + 1], &Error::of_response(403, "refused"));
    assert_eq!((ending.status.as_str(), ending.services.len()), ("succeeded", 3));
    assert!(ending.outcome.is_err());
}

#[test]
fn a_failed_first_release_keeps_its_services() {
    // It has no step for downloads.
    let ending = run(&Plan { can_roll_back: false, ..plan() }, &[DEPLOY_STEPS - 2], &Error::new("crash"));
    assert!(ending.services.contains(&("site".to_owned(), "new")) && ending.status == "failed");
}
