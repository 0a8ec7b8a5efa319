use super::*;

#[test]
fn stacks_without_identities_share_a_volume_only_on_purpose() {
    let mut swarm = SharedSwarm { world: TestCluster::with_current_version_nodes(1), ci: Grant::default() };
    let [mut first, mut second] = ["shop", "shop_2"].map(|stack| in_stack(stack, "db"));
    declare_volume(&mut first, "shop_2_data");
    swarm.deploy(first.clone(), false).unwrap();
    declare_volume(&mut second, "shop_2_data");
    assert!(swarm.deploy(second.clone(), false).unwrap_err().message.contains("belongs to stack shop:"));
    let mut named = in_stack("blog", "db");
    declare_volume(&mut named, "shop_2_data");
    let mut external = second.clone();
    mount(&mut external, MountKind::Volume, "shop_2_data");
    for spec in [named, external, second, first] {
        swarm.deploy(spec, false).unwrap();
    }
}

#[test]
fn the_name_of_a_stack_takes_no_image() {
    let mut swarm = SharedSwarm::new();
    let mut spec = in_stack("mongo", "express");
    spec.task.container.image = "mongo-express:1".into();
    swarm.deploy(spec, false).unwrap();
    swarm.grant("dba", "mongo");
    swarm.grant("other", "shop-db");
    assert!(require_usable_image(&swarm.world.store, &swarm.ci, "mongo-express:1").is_ok());
    let writes = claim_image_name(&swarm.world.store, &swarm.ci, "shop-db-migrate", false, "").unwrap();
    swarm.commit(writes, false).unwrap();
    let refusal = claim_built_image(&swarm.world.store, "shop-db", "shop-db-migrate").unwrap_err();
    assert!(refusal.message.contains("belongs to stack shop:"));
}

#[test]
fn a_mount_only_lends_a_volume_and_what_is_taken_back_stays_so() {
    let mut swarm = SharedSwarm::new();
    let mut spec = in_stack("shop", "web");
    mount(&mut spec, MountKind::Volume, "exports");
    let mut read_only = spec.clone();
    read_only.task.container.mounts[0].readonly = true;
    swarm.deploy(read_only.clone(), false).unwrap();
    swarm.deploy(read_only.clone(), true).unwrap();
    assert!(swarm.deploy(spec.clone(), true).is_err());
    swarm.deploy(in_stack("shop", "web"), false).unwrap();
    assert!(swarm.deploy(read_only, true).is_err());
    swarm.deploy(spec.clone(), false).unwrap();
    for (kind, name, stack) in [
        ("volume", "exports", Some("shop")),
        ("service", "shop_web", None),
        ("service", "shop_web", Some("shop")),
        ("volume", "exports", None),
    ] {
        swarm.commit(set_owner(&swarm.world.store, kind, name, stack).unwrap().1, false).unwrap();
        swarm.deploy(spec.clone(), false).unwrap();
        assert_eq!(swarm.deploy(spec.clone(), true).is_ok(), stack.is_some(), "{kind} {stack:?}");
    }
}

#[test]
fn a_pattern_gets_stacks_and_a_shared_network() {
    let mut swarm = SharedSwarm::new();
    swarm.ci = swarm.grant("previews", "pr-*");
    swarm.create_secret("pr-7_db_key", true).unwrap();
    assert_eq!(swarm.world.store.secret_by_name("pr-7_db_key").unwrap().meta.owner, "pr-7");
    assert!(swarm.deploy(in_stack("prod", "web"), true).is_err());
    let TestCluster { store, now, ids, .. } = &mut swarm.world;
    let (id, writes) =
        edit::create_network(store, NetworkSpec { name: "bus".into(), ..Default::default() }, *now, ids).unwrap();
    swarm.commit(writes, false).unwrap();
    let mut spec = in_stack("pr-7", "web");
    spec.task.networks.push(NetworkAttachmentConfig { target: "bus".into(), ..Default::default() });
    assert!(swarm.deploy(spec.clone(), true).is_err());
    swarm.commit(set_network_sharing(&swarm.world.store, "bus", "pr-*", true).unwrap().1, false).unwrap();
    assert!(swarm.commit(edit::remove_network(&swarm.world.store, &id).unwrap(), true).is_err());
    swarm.deploy(spec.clone(), true).unwrap();
    let mut queue = crate::testing::replicated_spec("queue", 1);
    queue.task.networks.clone_from(&spec.task.networks);
    swarm.deploy(queue, false).unwrap();
    spec.task.networks[0].aliases.push("Queue".into());
    assert!(swarm.deploy(spec, true).unwrap_err().message.contains("is the name of service queue"));
}

#[test]
fn only_owned_services_leave_the_default_bridge() {
    let mut swarm = SharedSwarm::new();
    swarm.deploy(in_stack("shop", "web"), true).unwrap();
    swarm.world.plan_until_idle();
    let is_isolated = |name| swarm.world.service_tasks(&swarm.service(name).id)[0].is_isolated;
    assert!(is_isolated("shop_web") && !is_isolated("blog_db"));
}
