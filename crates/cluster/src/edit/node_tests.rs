use super::*;
use crate::testing::TestCluster;
use skep_model::{Error, ErrorKind};
use std::sync::Arc;

const QUORUM: &str = "rpc error: code = FailedPrecondition desc = can't remove member from the raft: this would result \
                      in a loss of quorum";

/// A swarm whose nodes `n1`, `n2`, ... are managers, of which the named ones are reachable.
fn managers(count: usize, reachable: &[&str]) -> TestCluster {
    let mut world = TestCluster::with_nodes(count + 1);
    for number in 1..=count {
        let id = format!("n{number}");
        set_role(&mut world, &id, Role::Manager).unwrap();
        let writes =
            admit_manager_to_raft(&world.store, &NodeId::from(id.as_str()), number as u64, "10.0.0.1:2377").unwrap();
        world.apply_writes(writes).unwrap();
        let mut node = Node::clone(world.store.node(&id).unwrap());
        let status = node.manager_status.as_mut().unwrap();
        status.reachable = reachable.contains(&id.as_str());
        status.learner = false;
        world.apply_writes(vec![Write::put(Object::Node(Arc::new(node)))]).unwrap();
    }
    world.plan_until_idle();
    world
}

fn set_role(world: &mut TestCluster, id: &str, role: Role) -> Result<(), Error> {
    let node = world.store.node(id).unwrap().clone();
    let spec = NodeSpec { role, ..node.spec.clone() };
    let writes = update_node(&world.store, &node.id, node.meta.version, spec)?;
    world.apply_writes(writes).unwrap();
    Ok(())
}

fn role(world: &TestCluster, id: &str) -> Role {
    world.store.node(id).unwrap().role
}

#[test]
fn a_promotion_shows_at_once_and_a_demotion_when_the_node_is_out_of_raft() {
    let mut world = managers(3, &["n1", "n2", "n3"]);
    set_role(&mut world, "n4", Role::Manager).unwrap();
    world.plan_until_idle();
    assert_eq!(role(&world, "n4"), Role::Manager);
    set_role(&mut world, "n3", Role::Worker).unwrap();
    world.plan_until_idle();
    assert_eq!(role(&world, "n3"), Role::Manager, "it still votes");
    let out = Node { manager_status: None, ..Node::clone(world.store.node("n3").unwrap()) };
    world.apply_writes(vec![Write::put(Object::Node(Arc::new(out)))]).unwrap();
    world.plan_until_idle();
    assert_eq!(role(&world, "n3"), Role::Worker);
}

#[test]
fn a_manager_is_demoted_only_when_the_others_are_a_majority() {
    let check = |reachable: &[&str], demoted: &str, expect: Result<(), &str>| {
        let mut world = managers(3, reachable);
        let result = set_role(&mut world, demoted, Role::Worker).map_err(|error| error.message);
        assert_eq!(result, expect.map_err(str::to_owned), "{reachable:?} without {demoted}");
    };
    check(&["n1", "n2", "n3"], "n1", Ok(()));
    check(&["n1", "n2"], "n3", Ok(()));
    check(&["n1", "n2"], "n2", Err(QUORUM));
}

#[test]
fn a_node_that_never_came_to_be_a_manager_may_be_demoted_again() {
    let mut world = managers(1, &["n1"]);
    set_role(&mut world, "n2", Role::Manager).unwrap();
    assert_eq!(set_role(&mut world, "n1", Role::Worker).unwrap_err().message, QUORUM);
    set_role(&mut world, "n2", Role::Worker).unwrap();
    let error = set_role(&mut world, "n1", Role::Worker).unwrap_err();
    assert!(error.message.ends_with("attempting to demote the last manager of the swarm"), "{error}");
}

#[test]
fn who_does_not_vote_yet_does_not_count() {
    let mut world = managers(3, &["n1"]);
    for id in ["n2", "n3"] {
        let mut node = Node::clone(world.store.node(id).unwrap());
        node.manager_status.as_mut().unwrap().learner = true;
        world.apply_writes(vec![Write::put(Object::Node(Arc::new(node)))]).unwrap();
    }
    assert_eq!(set_role(&mut world, "n1", Role::Worker).unwrap_err().message, QUORUM);
    set_role(&mut world, "n2", Role::Worker).unwrap();
}

#[test]
fn a_manager_is_removed_only_when_it_is_lost_and_by_force() {
    let check = |state: NodeState, reachable: &[&str], force: bool, expect: Result<(), &str>| {
        let mut world = managers(3, reachable);
        world.set_node_state("n3", state);
        let result = remove_node(&world.store, &"n3".into(), force).map_err(|error| error.message);
        assert_eq!(result.map(|_| ()), expect.map_err(str::to_owned), "{state:?} {reachable:?} {force}");
    };
    let member = "rpc error: code = FailedPrecondition desc = node n3 is a cluster manager and is a member of the raft \
                  cluster. It must be demoted to worker before removal";
    check(NodeState::Down, &["n1", "n2"], true, Ok(()));
    check(NodeState::Down, &["n1", "n2"], false, Err(member));
    check(NodeState::Ready, &["n1", "n2"], true, Err(member));
    check(NodeState::Down, &["n1", "n2", "n3"], true, Err(member));
    check(NodeState::Down, &["n1"], true, Err(QUORUM));
}

#[test]
fn only_nodes_that_are_to_be_managers_are_admitted() {
    let world = managers(1, &["n1"]);
    let kind = |id: &str| admit_manager_to_raft(&world.store, &NodeId::from(id), 7, "10.0.0.2:2377").unwrap_err().kind;
    assert_eq!(kind("n2"), ErrorKind::InvalidArgument);
    assert_eq!(kind("nobody"), ErrorKind::NotFound);
    let known = world.store.node("n1").unwrap().manager_status.clone().unwrap();
    let again = admit_manager_to_raft(&world.store, &"n1".into(), known.raft_id, &known.address).unwrap();
    assert_eq!(again, []);
}

#[test]
fn one_manager_left_alone_demotes_the_others() {
    let mut world = managers(3, &["n2"]);
    let writes = demote_other_managers(&world.store, &"n2".into());
    world.apply_writes(writes).unwrap();
    let roles: Vec<_> =
        world.store.nodes().map(|node| (node.role, node.spec.role, node.manager_status.is_some())).collect();
    let worker = (Role::Worker, Role::Worker, false);
    let manager = (Role::Manager, Role::Manager, true);
    assert_eq!(roles, [worker, manager, worker, worker]);
}

#[test]
fn only_another_users_change_is_in_the_way_of_a_change() {
    let mut world = managers(3, &["n1", "n2", "n3"]);
    let seen = world.store.node("n4").unwrap().clone();
    let promoted = NodeSpec { role: Role::Manager, ..seen.spec.clone() };
    let mut reported = Node::clone(&seen);
    reported.description.hostname = "renamed".into();
    world.apply_writes(vec![Write::put(Object::Node(Arc::new(reported)))]).unwrap();
    let promote = |store: &Store| update_node(store, &seen.id, seen.meta.version, promoted.clone());
    // A snapshot does not record the last user change, so an old version is rejected.
    let restored = Store::from_bytes(&world.store.to_bytes()).unwrap();
    assert!(promote(&restored).unwrap_err().message.ends_with("update out of sequence"));
    let writes = promote(&world.store).unwrap();
    world.apply_writes(writes).unwrap();
    assert_eq!(world.store.node("n4").unwrap().description.hostname, "renamed", "nothing is written back");
    assert!(promote(&world.store).unwrap_err().message.ends_with("update out of sequence"));
}

#[test]
fn a_voter_that_is_already_demoted_does_not_count() {
    let mut world = managers(4, &["n1", "n2", "n3"]);
    set_role(&mut world, "n3", Role::Worker).unwrap();
    assert_eq!(set_role(&mut world, "n2", Role::Worker).unwrap_err().message, QUORUM);
}

#[test]
fn of_two_concurrent_demotions_only_one_is_applied() {
    let mut world = managers(2, &["n1", "n2"]);
    let [first, second] = ["n1", "n2"].map(|id| {
        let node = world.store.node(id).unwrap();
        let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
        update_node(&world.store, &node.id, node.meta.version, spec).unwrap()
    });
    world.apply_writes(first).unwrap();
    assert!(world.apply_writes(second).is_err());
}

#[test]
fn an_admitted_manager_is_not_reachable_yet() {
    let mut world = managers(1, &["n1"]);
    set_role(&mut world, "n2", Role::Manager).unwrap();
    let writes = admit_manager_to_raft(&world.store, &"n2".into(), 2, "10.0.0.2:2377").unwrap();
    world.apply_writes(writes).unwrap();
    assert!(!world.store.node("n2").unwrap().manager_status.as_ref().unwrap().reachable);
}

#[test]
fn a_public_address_must_be_an_ip_address() {
    let world = TestCluster::with_nodes(1);
    let node = world.store.node("n1").unwrap();
    for (value, is_valid) in [("192.0.2.1, 2001:db8::1", true), ("one.example.com", false), ("192.0.2.1/24", false)] {
        let spec = NodeSpec { labels: [("skep.public-address".into(), value.into())].into(), ..node.spec.clone() };
        assert_eq!(update_node(&world.store, &node.id, node.meta.version, spec).is_ok(), is_valid, "{value}");
    }
}
