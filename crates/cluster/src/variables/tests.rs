use super::*;
use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::Timestamp;
use skep_model::cluster::SecretBytes;
use skep_model::service::ServiceSpec;

/// Changes the variable `A`, and returns its current version and all that are kept. A release pins version 2.
fn change(world: &mut TestCluster, stack: &str, change: VariableChange) -> (u64, Vec<u64>) {
    let changes = [("A".to_owned(), change)].into();
    let released = [("A".to_owned(), 2)].into();
    let (stack, writes) = change_variables(&world.store, stack, &changes, &released, Timestamp(1)).unwrap();
    world.apply_writes(writes).unwrap();
    let variable = &stack.variables["A"];
    (variable.current, variable.versions.iter().map(|version| version.number).collect())
}

fn set(value: &str) -> VariableChange {
    VariableChange::Set(SecretBytes(value.into()))
}

fn pinning_spec(stack: &str) -> ServiceSpec {
    let mut spec = replicated_spec("web", 1);
    spec.labels.insert(STACK_LABEL.into(), stack.into());
    spec.task.container.labels.insert(format!("{PIN_PREFIX}A"), "1".into());
    spec
}

#[test]
fn a_version_stays_while_a_service_or_release_pins_it() {
    let mut world = TestCluster::with_current_version_nodes(1);
    assert!(world.try_create_service(pinning_spec("shop")).is_err());
    change(&mut world, "shop", set("one"));
    world.create_service(pinning_spec("shop"));
    for value in ["two", "three", "four", "four"] {
        change(&mut world, "shop", set(value));
    }
    assert_eq!(change(&mut world, "shop", set("five")), (5, vec![1, 2, 4, 5]));
    assert_eq!(change(&mut world, "shop", VariableChange::Revert { from: 5, to: 4 }), (4, vec![1, 2, 4]));
    assert_eq!(change(&mut world, "shop", VariableChange::Revert { from: 5, to: 1 }).0, 4);
    assert_eq!(change(&mut world, "shop", VariableChange::Remove), (0, vec![1, 2]));
}

#[test]
fn a_task_gets_the_pinned_value_of_its_owner_whatever_its_label_says() {
    let mut world = TestCluster::with_current_version_nodes(1);
    change(&mut world, "blog", set("foreign"));
    change(&mut world, "shop", set("own"));
    let id = world.create_service(pinning_spec("blog"));
    let mut service = Service::clone(world.store.service(id.as_str()).unwrap());
    service.meta.owner = "shop".into();
    world.apply_writes(vec![Write::put(Object::Service(service.into()))]).unwrap();
    change(&mut world, "shop", set("staged"));
    world.run_until_idle();
    assert_eq!(values_for_task(&world.store, &world.running_tasks(&id)[0])[0].spec.data, b"own");
}
