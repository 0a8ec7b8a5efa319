//! The entry point for the fuzzer of a service's settings. A limited identity chooses them, so no value may make the
//! leader panic.

use crate::labels::service::known_labels;
use crate::testing::TestCluster;
use crate::volume_test_helpers::spec_with_volumes;
use crate::{alerts, plan, routes};
use skep_model::service::ServiceMode;

/// Planning more replicas only takes longer.
const REPLICAS_MAX: u64 = 20;
/// Valid settings to start from, because most labels have no effect without another one.
const BASES: [&[(&str, &str)]; 6] = [
    &[],
    &[("skep.https", "a.test:80,a.test/admin:81")],
    &[("skep.https", "a.test:80"), ("skep.autoscale-min", "0"), ("skep.autoscale-max", "3")],
    &[("skep.standby", "1"), ("skep.failover", "auto")],
    &[("skep.backup", "@daily"), ("skep.backup-to", "/backups")],
    &[("skep.follow-tag", "1m")],
];

/// Creates a service and, if the swarm accepts it, plans, runs and explains it. The number of each of the `settings`
/// selects one of the labels that skep knows.
pub fn fuzz_service_settings(base: u8, settings: &[(u8, &str)]) {
    let base = BASES[usize::from(base) % BASES.len()];
    let is_autoscaled = base.iter().any(|(key, _)| key.starts_with("skep.autoscale"));
    let mut spec = spec_with_volumes("app", 1, if is_autoscaled { &[] } else { &["data"] });
    spec.labels.extend(base.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    let labels: Vec<String> = known_labels().collect();
    for (number, value) in settings {
        spec.labels.insert(labels[usize::from(*number) % labels.len()].clone(), (*value).to_owned());
    }
    let mut world = TestCluster::with_current_version_nodes(2);
    let Ok(id) = world.try_create_service(spec) else { return };
    let service = |world: &TestCluster| world.store.service(id.as_str()).cloned().expect("it has been created");
    if matches!(service(&world).spec.mode, ServiceMode::Replicated { replicas } if replicas > REPLICAS_MAX) {
        return;
    }
    world.plan_until_idle();
    world.advance_clock(3600);
    world.plan_until_idle();
    plan::diagnose_service(&world.store, &service(&world), world.now);
    routes::table::route_problems(&world.store, &service(&world));
    alerts::observe(&world.store, world.now);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_setting_panics_at_an_extreme_value() {
        let count = u8::try_from(known_labels().count()).unwrap();
        for base in 0..u8::try_from(BASES.len()).unwrap() {
            for number in 0..count {
                for value in ["0", "18446744073709551615", "2562047h"] {
                    fuzz_service_settings(base, &[(number, value)]);
                }
            }
        }
    }
}
