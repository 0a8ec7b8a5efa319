use super::*;

fn seen(name: &str, number: u64, hash: &str) -> ProjectContainer {
    ProjectContainer {
        id: format!("id-{name}"),
        name: name.into(),
        service: "web".into(),
        number,
        hash: hash.into(),
        image_id: "sha256:1".into(),
        state: "running".into(),
        ..ProjectContainer::default()
    }
}

fn desired(scale: u64, recreate: RecreatePolicy) -> DesiredService {
    DesiredService {
        project: "shop".into(),
        service: "web".into(),
        separator: '-',
        container_name: None,
        hashes: ["new".into(), "former".into()],
        image_id: "sha256:1".into(),
        scale,
        recreate,
        networks: BTreeMap::new(),
        volumes: Vec::new(),
        renewed_volumes: BTreeSet::new(),
        shares: BTreeSet::new(),
        follows: BTreeSet::new(),
    }
}

fn line(step: &PlannedContainerStep) -> String {
    match step {
        PlannedContainerStep::Create { name, .. } => format!("+{name}"),
        PlannedContainerStep::Replace { name, old_name, .. } => format!("{old_name}>{name}"),
        PlannedContainerStep::Rename { from, to, .. } => format!("{from}={to}"),
        PlannedContainerStep::Restart { name, .. } => format!("~{name}"),
        PlannedContainerStep::Remove { name, .. } => format!("-{name}"),
    }
}

/// Checks the planned steps, formatted as one line.
fn check(desired: &DesiredService, present: &[ProjectContainer], expect: &str) {
    check_all(std::slice::from_ref(desired), present, expect);
}

fn check_all(desired_services: &[DesiredService], present: &[ProjectContainer], expect: &str) {
    let found: Vec<String> =
        plan_project(desired_services, present).iter().flat_map(|work| &work.steps).map(line).collect();
    assert_eq!(found.join(" "), expect);
}

#[test]
fn what_is_missing_is_made_and_what_is_there_stays() {
    check(&desired(2, RecreatePolicy::Changed), &[], "+shop-web-1 +shop-web-2");
    check(&desired(1, RecreatePolicy::Changed), &[seen("shop-web-1", 1, "new")], "");
    check(&desired(1, RecreatePolicy::Changed), &[seen("shop-web-1", 1, "former")], "");
    check(&desired(3, RecreatePolicy::Changed), &[seen("shop-web-2", 2, "new")], "+shop-web-3 +shop-web-4");
}

#[test]
fn what_changed_is_replaced_by_default() {
    let old = [seen("shop_web_1", 1, "old")];
    check(&desired(1, RecreatePolicy::Changed), &old, "shop_web_1>shop-web-1");
    check(&desired(1, RecreatePolicy::Never), &old, "");
    check(&desired(1, RecreatePolicy::Always), &[seen("shop-web-1", 1, "new")], "shop-web-1>shop-web-1");
    let other_image = DesiredService { image_id: "sha256:2".into(), ..desired(1, RecreatePolicy::Changed) };
    check(&other_image, &[seen("shop-web-1", 1, "new")], "shop-web-1>shop-web-1");
    let unknown = DesiredService { image_id: String::new(), ..desired(1, RecreatePolicy::Changed) };
    check(&unknown, &[seen("shop-web-1", 1, "new")], "");
}

#[test]
fn of_too_many_the_outdated_and_the_high_go() {
    let three = [seen("shop-web-1", 1, "old"), seen("shop-web-2", 2, "new"), seen("shop-web-3", 3, "new")];
    check(&desired(1, RecreatePolicy::Changed), &three, "-shop-web-3 -shop-web-1");
    check(&desired(0, RecreatePolicy::Changed), &three, "-shop-web-2 -shop-web-3 -shop-web-1");
}

#[test]
fn replacements_that_were_cut_short_are_finished() {
    let new = seen("0123456789ab_shop-web-1", 1, "new");
    check(&desired(1, RecreatePolicy::Changed), std::slice::from_ref(&new), "0123456789ab_shop-web-1=shop-web-1");
    let both = [seen("shop-web-1", 1, "old"), new];
    check(&desired(1, RecreatePolicy::Changed), &both, "-0123456789ab_shop-web-1 shop-web-1>shop-web-1");
    assert!(!is_temporary_name("some_name") && !is_temporary_name("0123456789abc_x"));
}

#[test]
fn a_name_of_its_own_and_one_off_runs() {
    let named = DesiredService { container_name: Some("front".into()), ..desired(1, RecreatePolicy::Changed) };
    let run = ProjectContainer { one_off: true, ..seen("shop-web-run-1", 1, "old") };
    check(&named, std::slice::from_ref(&run), "+front");
    assert!(find_orphan_containers(&["web".into()], std::slice::from_ref(&run)).is_empty());
    assert_eq!(find_orphan_containers(&["db".into()], &[seen("shop-web-1", 1, "x"), run]).len(), 1);
}

#[test]
fn scales_are_read() {
    assert_eq!(parse_scale_flags(&["web=3".into()]).unwrap(), BTreeMap::from([("web".to_owned(), 3)]));
    assert!(parse_scale_flags(&["web".into()]).is_err() && parse_scale_flags(&["web=-1".into()]).is_err());
}

/// Returns five services: a gateway, one that shares its network namespace, one that shares the second's, one linked to
/// the gateway, and an independent one.
fn gateway(hash: &str) -> Vec<DesiredService> {
    let one = |service: &str, shares: &[&str], follows: &[&str]| {
        let set = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect();
        let hashes = [if service == "gw" { hash.into() } else { "new".into() }, "former".into()];
        DesiredService {
            service: service.into(),
            hashes,
            shares: set(shares),
            follows: set(follows),
            ..desired(1, RecreatePolicy::Changed)
        }
    };
    vec![
        one("gw", &[], &[]),
        one("net", &["gw"], &[]),
        one("more", &["net"], &[]),
        one("link", &[], &["gw"]),
        one("alone", &[], &[]),
    ]
}

fn behind_gateway() -> Vec<ProjectContainer> {
    let one = |service: &str, shares: &[&str]| ProjectContainer {
        service: service.into(),
        shares: shares.iter().map(|id| (*id).to_owned()).collect(),
        ..seen(&format!("shop-{service}-1"), 1, "new")
    };
    vec![
        one("gw", &[]),
        one("net", &["id-shop-gw-1"]),
        one("more", &["id-shop-net-1"]),
        one("link", &[]),
        one("alone", &[]),
    ]
}

#[test]
fn what_stands_on_a_replaced_container_is_replaced_or_restarted() {
    check_all(&gateway("new"), &behind_gateway(), "");
    let expect = "shop-gw-1>shop-gw-1 shop-net-1>shop-net-1 shop-more-1>shop-more-1 ~shop-link-1";
    check_all(&gateway("other"), &behind_gateway(), expect);
    let work = plan_project(&gateway("other"), &behind_gateway());
    let PlannedContainerStep::Replace { why, .. } = &work[2].steps[0] else { panic!("{work:?}") };
    assert_eq!(why.to_string(), "it shares namespaces or volumes of net, which is replaced");
}

#[test]
fn what_stood_on_a_removed_container_follows_the_new_one() {
    let mut seen = behind_gateway();
    seen.remove(0);
    seen[0].shares = BTreeSet::new();
    seen[0].shares_missing_container = true;
    let expect = "+shop-gw-1 shop-net-1>shop-net-1 shop-more-1>shop-more-1 ~shop-link-1";
    check_all(&gateway("new"), &seen, expect);
    // Only some services are selected, and the gateway is not among them.
    check_all(&gateway("new")[1..2], &seen, "shop-net-1>shop-net-1");
}

#[test]
fn more_containers_of_a_service_restart_no_dependents() {
    let mut desired_services = gateway("new");
    desired_services[0].scale = 2;
    check_all(&desired_services, &behind_gateway(), "+shop-gw-2");
}

fn check_network(connected: &[(&str, &str)], wanted: NetworkPlan, expect: &str) {
    let networks = connected.iter().map(|(name, id)| ((*name).to_owned(), (*id).to_owned())).collect();
    let one = ProjectContainer { networks, ..seen("shop-web-1", 1, "new") };
    let desired = DesiredService {
        networks: BTreeMap::from([("front".to_owned(), wanted)]),
        ..desired(1, RecreatePolicy::Changed)
    };
    check(&desired, &[one], expect);
}

#[test]
fn containers_are_connected_to_the_networks_of_now() {
    let replaced = "shop-web-1>shop-web-1";
    check_network(&[("front", "1")], NetworkPlan::Present("1".into()), "");
    // A container that never ran may not know the id yet.
    check_network(&[("front", "")], NetworkPlan::Present("1".into()), "");
    check_network(&[("front", "1")], NetworkPlan::Present("2".into()), replaced);
    check_network(&[("old", "1")], NetworkPlan::Present("2".into()), replaced);
    check_network(&[("front", "1")], NetworkPlan::Missing, replaced);
    check_network(&[("front", "1")], NetworkPlan::Renewed, "~shop-web-1");
    check_network(&[("old", "1")], NetworkPlan::Renamed("old".into()), "~shop-web-1");
    check_network(&[("other", "1")], NetworkPlan::Renamed("old".into()), replaced);
}

#[test]
fn what_shares_namespaces_of_a_restarted_container_restarts() {
    let mut desired_services = gateway("new");
    desired_services[0].networks = BTreeMap::from([("front".to_owned(), NetworkPlan::Renewed)]);
    let mut seen = behind_gateway();
    seen[0].networks = BTreeMap::from([("front".to_owned(), "1".to_owned())]);
    check_all(&desired_services, &seen, "~shop-gw-1 ~shop-net-1 ~shop-more-1");
}

#[test]
fn containers_mount_the_volumes_of_now() {
    let at = |name: &str| vec![(name.to_owned(), "/data".to_owned())];
    let one = ProjectContainer { volumes: at("one"), ..seen("shop-web-1", 1, "new") };
    let check_volume = |desired: &DesiredService, expect: &str| check(desired, std::slice::from_ref(&one), expect);
    check_volume(&DesiredService { volumes: at("one"), ..desired(1, RecreatePolicy::Changed) }, "");
    check_volume(
        &DesiredService { volumes: at("two"), ..desired(1, RecreatePolicy::Changed) },
        "shop-web-1>shop-web-1",
    );
    let renewed_volumes = BTreeSet::from(["one".to_owned()]);
    let renewed = DesiredService { volumes: at("one"), renewed_volumes, ..desired(1, RecreatePolicy::Changed) };
    check_volume(&renewed, "shop-web-1>shop-web-1");
    // The container must be replaced even with `RecreatePolicy::Never`, or the volume could not be removed.
    check_volume(&DesiredService { recreate: RecreatePolicy::Never, ..renewed }, "shop-web-1>shop-web-1");
}
