use super::*;
use crate::testing::TestCluster;
use skep_model::ErrorKind;

fn submit(world: &mut TestCluster, stack: &str, planned: Option<u64>) -> Result<u64> {
    let new = NewRelease {
        stack: stack.into(),
        images: ["a:1".to_owned(), "b:1".to_owned()].into(),
        content: ConfidentialJson("{}".into()),
        rollout: planned.map(|number| (number, NewOperation::default())),
    };
    let (number, writes) = create_release(&world.store, new, world.now, &mut world.ids)?;
    world.apply_writes(writes).unwrap();
    Ok(number)
}

fn release(world: &mut TestCluster, status: ReleaseStatus) {
    let number = submit(world, "shop", None).unwrap();
    world.apply_writes(finish_release(&world.store, "shop", number, status, "crash").unwrap()).unwrap();
    world.advance_clock(1);
}

fn rollout(world: &TestCluster) -> Arc<Operation> {
    world.store.operation("rollout/shop").unwrap().clone()
}

#[test]
fn the_last_ten_releases_and_the_last_ten_successful_ones_are_kept() {
    let mut world = TestCluster::with_current_version_nodes(1);
    for number in 1..=13 {
        release(&mut world, if number == 2 { ReleaseStatus::Succeeded } else { ReleaseStatus::RolledBack });
    }
    submit(&mut world, "shop.1", None).unwrap();
    let kept: Vec<u64> = releases_of(&world.store, "shop").iter().map(|release| release.number).collect();
    assert_eq!(kept, [2, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13]);
}

#[test]
fn a_release_is_refused_during_another_and_if_it_was_planned_before_that() {
    let mut world = TestCluster::with_current_version_nodes(1);
    submit(&mut world, "shop", Some(1)).unwrap();
    for planned in [None, Some(1), Some(2)] {
        assert_eq!(submit(&mut world, "shop", planned).unwrap_err().kind, ErrorKind::Conflict);
    }
    world.apply_writes(cancel_rollout(&world.store, "shop", "root", true).unwrap().1).unwrap();
    assert_eq!(releases_of(&world.store, "shop")[0].status, ReleaseStatus::Failed);
    assert!(submit(&mut world, "shop", Some(1)).unwrap_err().message.contains("has changed since"));
    assert_eq!(submit(&mut world, "shop", Some(2)).unwrap(), 2);
}

#[test]
fn releases_stay_secrets_until_a_new_feature_is_used_and_then_move_unchanged() {
    let mut world = TestCluster::with_current_version_nodes(1);
    release(&mut world, ReleaseStatus::Succeeded);
    release(&mut world, ReleaseStatus::RolledBack);
    submit(&mut world, "shop", Some(3)).unwrap();
    assert!(older_managers::migrate(&world.store).is_empty() && world.store.releases().next().is_none());
    let read = |world: &TestCluster| -> Vec<Release> {
        let all = releases_of(&world.store, "shop").into_iter();
        all.map(|release| Release { meta: Default::default(), ..Release::clone(&release) }).collect()
    };
    let before = read(&world);
    submit(&mut world, &"long".repeat(12), Some(1)).unwrap();
    world.apply_writes(older_managers::migrate(&world.store)).unwrap();
    assert_eq!((read(&world), world.store.secrets().count()), (before, 0));
}

#[test]
fn the_rollout_of_a_removed_stack_cannot_write_to_its_successor() {
    let mut world = TestCluster::with_current_version_nodes(1);
    submit(&mut world, "shop", Some(1)).unwrap();
    let removed = rollout(&world);
    world.apply_writes(remove_release(&world.store, &releases_of(&world.store, "shop")[0])).unwrap();
    world.advance_clock(1);
    submit(&mut world, "shop", Some(1)).unwrap();
    assert!(operations::record_progress(&world.store, &removed, None, &[]).is_err());
    assert!(end_operation(&world.store, &removed, "").is_err());
}

#[test]
fn a_rollout_is_not_continued_days_later() {
    let mut world = TestCluster::with_current_version_nodes(1);
    submit(&mut world, "shop", Some(1)).unwrap();
    world.advance_clock(3600);
    assert_eq!(error_of_outdated(&world.store, &rollout(&world), world.now), None);
    world.advance_clock(24 * 3600);
    assert!(error_of_outdated(&world.store, &rollout(&world), world.now).is_some());
}

#[test]
fn the_alert_of_a_failed_release_has_its_cause_until_the_mistake_is_taken_back() {
    let mut world = TestCluster::with_current_version_nodes(1);
    release(&mut world, ReleaseStatus::RolledBack);
    let causes = |world: &TestCluster| -> Vec<String> {
        crate::alerts::observe(&world.store, world.now).alerts.into_values().map(|alert| alert.cause).collect()
    };
    assert_eq!(causes(&world), ["release 1 was rolled back: crash"]);
    world.apply_writes(resolve_failure(&world.store, "shop", 1)).unwrap();
    assert!(causes(&world).is_empty());
}
