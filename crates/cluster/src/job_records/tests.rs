//! Tests of both forms of records, and of the migration.

use super::secrets_of_0_4::next_migration;
use super::*;
use crate::testing::TestCluster;
use crate::version_compatibility::begin_to_use_feature;
use serde_json::{Value, json};
use skep_model::alerts::{AlertLedger, AlertSettings, AlertStatus};
use skep_model::backup_status::SwarmBackupOutcome;
use skep_model::certificate_orders::pacing::AccountLimits;
use skep_model::certificate_orders::schedule::OrderRecord;
use skep_model::feature_level::FeatureLevel;
use skep_model::job_records::OF_SWARM;

const HOST: &str = "*.a.test";

/// Every field that 0.4 writes, by secret.
fn written_by_0_4() -> Value {
    let order = json!({
        "directory": "d", "attempted_at": 1_800_000_000_000_000_001_i64, "is_ordering": true,
        "conditions": {"challenge": "dns", "is_reachable": true}, "error": "e", "failed_validations": 1,
        "other_failures": 2, "has_failed_order": true, "failed_validation_times": [3], "backoff_until": 4,
        "retry_after": 5, "retry_reason": "r", "hold": {"Paced": "Retry"}, "suggested_renewal": {"serial": "s", "at": 6},
        "renewed_early_at": 7, "is_requested": true, "finished_requests": 8, "request_error": "q",
        "txt_record": {"provider": "p", "zone": "z", "name": "n", "value": "v"}, "unused_since": 9
    });
    let reported = json!({"title": "t", "occurred_at": 1, "reported_at": 2, "resolved_at": 3, "is_flapping": true});
    let queued = json!({
        "number": 4, "at": 2, "is_resolved": true, "kind": "k", "subject": "s", "title": "t", "cause": "c", "command": "m"
    });
    json!({
        "skep.alerts.settings": {"webhook": "https://a.test/hunter2", "format": "ntfy", "heartbeat": "h", "name": "n"},
        "skep.alerts.ledger": {"reported": {"k/s": reported}, "queue": [queued], "dropped": 1, "last_number": 4},
        "skep.alerts.status": {
            "webhook_error": "w", "heartbeat_error": "h", "swarm_backup_error": "full",
            "test_requested": 2, "test_served": 1, "test_error": "t"
        },
        "skep.acme-limits": {
            "directory": "d", "order_limit": 300, "retry_after": 1, "retry_reason": "r",
            "all_full_at": 2, "doubtful_full_at": 3
        },
        "skep.acme-order._.a.test": order
    })
}

fn change(world: &mut TestCluster, make: impl FnOnce(&mut RecordChanges<'_>)) {
    let mut changes = RecordChanges::new(&world.store, &mut world.ids);
    make(&mut changes);
    let writes = changes.into_writes();
    world.apply_writes(writes).unwrap();
}

fn put_secret(world: &mut TestCluster, name: &str, data: &str) {
    change(world, |it| it.put_secret(SecretSpec { name: name.into(), data: data.into(), ..SecretSpec::default() }));
}

fn swarm_of_0_4() -> TestCluster {
    let mut world = TestCluster::with_current_version_nodes(1);
    for (name, content) in written_by_0_4().as_object().unwrap() {
        put_secret(&mut world, name, &content.to_string());
    }
    world
}

fn use_new_feature(world: &mut TestCluster) {
    let write = begin_to_use_feature(&world.store, "a feature", FeatureLevel::JOB_RECORDS).unwrap();
    world.apply_writes(Vec::from_iter(write)).unwrap();
}

/// Reads all records, and returns the secrets that they become in a swarm that can go back to 0.4.
fn rewritten_for_0_4(store: &Store) -> Value {
    fn copy<T: JobRecord>(from: &Store, to: &mut TestCluster, id: &str) {
        change(to, |changes| changes.put(id, read::<T>(from, id)).unwrap());
        assert!(T::read_object(&to.store, id).is_none());
    }
    let mut world = TestCluster::with_current_version_nodes(1);
    copy::<AlertSettings>(store, &mut world, OF_SWARM);
    copy::<AlertLedger>(store, &mut world, OF_SWARM);
    copy::<SwarmBackupOutcome>(store, &mut world, OF_SWARM);
    copy::<AlertStatus>(store, &mut world, OF_SWARM);
    copy::<AccountLimits>(store, &mut world, OF_SWARM);
    copy::<OrderRecord>(store, &mut world, HOST);
    let specs = world.store.secrets().map(|secret| &secret.spec);
    specs.map(|spec| (spec.name.clone(), serde_json::from_slice::<Value>(&spec.data).unwrap())).collect()
}

#[test]
fn records_keep_the_form_of_0_4_until_a_new_feature_is_used() {
    let world = swarm_of_0_4();
    assert_eq!(next_migration(&world.store), []);
    assert_eq!(rewritten_for_0_4(&world.store), written_by_0_4());
}

#[test]
fn the_migration_keeps_every_field_and_leaves_no_secret() {
    let mut world = swarm_of_0_4();
    use_new_feature(&mut world);
    world.apply_writes(next_migration(&world.store)).unwrap();
    let store = Store::from_bytes(&world.store.to_bytes()).unwrap();
    assert_eq!((store.secrets().count(), next_migration(&store)), (0, Vec::new()));
    assert_eq!(rewritten_for_0_4(&store), written_by_0_4());
    assert!(!format!("{:?}", store.objects()).contains("hunter2"));
}

#[test]
fn the_migration_undoes_no_change_that_came_first() {
    let mut world = swarm_of_0_4();
    use_new_feature(&mut world);
    let overtaken = next_migration(&world.store);
    change(&mut world, |changes| {
        changes.put(OF_SWARM, AlertStatus::default()).unwrap();
        changes.remove::<OrderRecord>(HOST);
    });
    world.apply_writes(overtaken).unwrap_err();
    world.apply_writes(next_migration(&world.store)).unwrap();
    assert_eq!(read::<AlertStatus>(&world.store, OF_SWARM), AlertStatus::default());
    assert_eq!(read::<SwarmBackupOutcome>(&world.store, OF_SWARM).swarm_backup_error, "full");
    assert!(hosts_with_orders(&world.store).is_empty());
}

#[test]
fn many_orders_take_several_commands_and_an_unreadable_secret_stays() {
    let mut world = TestCluster::with_current_version_nodes(1);
    put_secret(&mut world, "skep.acme-limits", "not JSON");
    for number in 0..150 {
        put_secret(&mut world, &format!("skep.acme-order.{number}.test"), r#"{"hold": null}"#);
    }
    use_new_feature(&mut world);
    for secrets_left in [51, 1] {
        world.apply_writes(next_migration(&world.store)).unwrap();
        assert_eq!((world.store.secrets().count(), hosts_with_orders(&world.store).len()), (secrets_left, 150));
    }
    assert_eq!(next_migration(&world.store), []);
}
