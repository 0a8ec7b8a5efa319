//! Tests of features that need add-ons in Docker Swarm: image distribution, HTTPS, volumes, schedules, host access and
//! maintenance.

mod backup_destinations;
mod backup_repositories;
mod backups;
mod certificates;
pub(crate) mod common;
pub(crate) mod https;
mod images;
mod jobs;
mod limited_registry;
mod proxy;
mod routes;
mod upkeep;
mod volumes;

use crate::Scenario;
use crate::swarm::settled;
use anyhow::{Result, ensure};
use common::{becomes, build, create, own, run};
use skep_conformance::{Lab, Options};

const fn scenario(name: &'static str, options: fn() -> Options, run: fn(&mut Lab) -> Result<()>) -> Scenario {
    Scenario { name, options, run, every_client: false }
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("everyday_certificates_within_limits", || Options::for_test(3), |lab| certificates::orders::limits(lab)),
    scenario("everyday_certificates_slow", || Options::for_test(1), |lab| certificates::orders::slow_authority(lab)),
    scenario("everyday_images_of_a_limited_registry", || Options::for_test(2), |lab| limited_registry::limits(lab)),
    scenario("everyday_certificates_paced", || Options::for_test(1), |lab| certificates::orders::pacing(lab)),
    scenario("everyday_certificates_account", || Options::for_test(1), |lab| certificates::orders::account(lab)),
    scenario(
        "everyday_certificates_from_0_3",
        || Options::for_test(1),
        |lab| certificates::orders::from_version_0_3(lab),
    ),
    scenario("everyday_certificates_removed", || Options::for_test(1), |lab| certificates::orders::removal(lab)),
    scenario("everyday_certificates_of_users", || Options::for_test(1), |lab| certificates::own::validation(lab)),
    scenario("everyday_certificates_by_dns", || Options::for_test(1), |lab| certificates::challenges::dns(lab)),
    scenario("everyday_certificates_by_alpn", || Options::for_test(2), |lab| certificates::challenges::tls_alpn(lab)),
    scenario("everyday_records_follow_the_nodes", || Options::for_test(3), certificates::records::follow_the_nodes),
    scenario("everyday_https_by_acme", || Options::for_test(3), |lab| https::by_acme(lab)),
    scenario("everyday_https_through_faults", || Options::for_test(4).images(256), |lab| https::through_faults(lab)),
    scenario("everyday_https_protocols", || Options::for_test(2), |lab| https::protocols(lab)),
    scenario("everyday_proxy_http_and_grpc", || Options::for_test(2), |lab| proxy::http_and_grpc(lab)),
    scenario("everyday_proxy_routine_steps", || Options::for_test(2), |lab| proxy::routine_steps(lab)),
    scenario("everyday_proxy_affinity_and_crashes", || Options::for_test(2), |lab| proxy::affinity_and_crashes(lab)),
    scenario("everyday_proxy_long_connections", || Options::for_test(2), |lab| proxy::long_connections(lab)),
    scenario("everyday_routes_access", || Options::for_test(2), |lab| routes::access::run_scenario(lab)),
    scenario("everyday_routes_rewriting", || Options::for_test(2), |lab| routes::rewriting::run_scenario(lab)),
    scenario("everyday_routes_shared_fairly", || Options::for_test(2), |lab| routes::sharing::run_scenario(lab)),
    scenario("everyday_routes_diagnosis", || Options::for_test(2), |lab| routes::diagnosis::run_scenario(lab)),
    scenario("everyday_routes_behind_haproxy", || Options::for_test(2), |lab| routes::fronts::behind_haproxy(lab)),
    scenario("everyday_routes_ingress_nodes", || Options::for_test(3), |lab| routes::fronts::ingress_nodes(lab)),
    scenario("everyday_routes_in_a_browser", || Options::for_test(2), |lab| routes::fronts::in_a_browser(lab)),
    scenario("everyday_routes_from_traefik", || Options::for_test(2), |lab| routes::traefik::run_scenario(lab)),
    Scenario {
        every_client: true,
        ..scenario("everyday_built_images", || Options::for_test(3), |lab| images::built(lab))
    },
    scenario("everyday_registry_images", || Options::for_test(3), |lab| images::of_a_registry(lab)),
    scenario("everyday_images_through_faults", || Options::for_test(5).images(512), |lab| images::through_faults(lab)),
    scenario(
        "everyday_images_of_a_restarting_leader",
        || Options::for_test(3),
        |lab| images::of_a_restarting_leader(lab),
    ),
    scenario("everyday_volumes", || Options::for_test(3), |lab| volumes::stay_and_move(lab)),
    scenario(
        "everyday_volumes_through_faults",
        || Options::for_test(5).images(512),
        |lab| volumes::through_faults(lab),
    ),
    scenario("everyday_backups_beside_containers", || Options::for_test(1), |lab| backups::beside_containers(lab)),
    scenario("everyday_backups_from_snapshots", || Options::for_test(1), |lab| backups::from_snapshots(lab)),
    scenario("everyday_backups_restored", || Options::for_test(1), |lab| backups::restores(lab)),
    scenario("everyday_backups_in_a_directory", || Options::for_test(3), |lab| backups::in_a_directory(lab)),
    scenario("everyday_backups_in_a_bucket", || Options::for_test(2), |lab| backups::in_a_bucket(lab)),
    scenario(
        "everyday_repository_in_a_directory",
        || Options::for_test(2),
        |lab| backup_repositories::in_a_directory(lab),
    ),
    scenario(
        "everyday_repository_on_an_earlier_node",
        || Options::for_test(2),
        |lab| backup_repositories::latest_on_an_earlier_node(lab),
    ),
    scenario(
        "everyday_repository_forgotten_or_lost",
        || Options::for_test(2),
        |lab| backup_repositories::forgotten_and_lost_backups(lab),
    ),
    scenario(
        "everyday_repository_added_volume_and_global_service",
        || Options::for_test(1),
        |lab| backup_repositories::from_before_a_volume_and_of_a_global_service(lab),
    ),
    scenario(
        "everyday_repository_of_another_replica",
        || Options::for_test(3),
        |lab| backup_repositories::of_another_replica(lab),
    ),
    scenario(
        "everyday_repository_on_a_removed_node",
        || Options::for_test(2),
        |lab| backup_repositories::on_a_removed_node(lab),
    ),
    scenario(
        "everyday_repository_events_during_a_download",
        || Options::for_test(2),
        |lab| backup_repositories::events_during_a_download(lab),
    ),
    scenario(
        "everyday_repository_rebuilds_a_swarm",
        || Options::for_test(4),
        |lab| backup_repositories::rebuild_from_a_bucket(lab),
    ),
    scenario("everyday_destination_is_recognised", || Options::for_test(1), |lab| backup_destinations::identity(lab)),
    scenario("everyday_destination_is_full", || Options::for_test(1), |lab| backup_destinations::lack_of_room(lab)),
    scenario("everyday_destination_beside_0_4", || Options::for_test(2), |lab| backup_destinations::beside_0_4(lab)),
    scenario("everyday_backups_beside_0_3", || Options::for_test(3), |lab| backups::beside_version_0_3(lab)),
    scenario("everyday_jobs", || Options::for_test(3).images(256), |lab| jobs::by_the_clock(lab)),
    scenario("everyday_host_access", || Options::for_test(2), |lab| jobs::host_access(lab)),
    scenario("everyday_renewed_logins", || Options::for_test(2), |lab| upkeep::renewed_logins(lab)),
    scenario("everyday_upkeep_through_faults", || Options::for_test(5).images(256), |lab| upkeep::through_faults(lab)),
    scenario("everyday_upkeep_older_builds", || Options::for_test(3), |lab| upkeep::older_builds(lab)),
    scenario("everyday_upkeep_data_warnings", || Options::for_test(2), |lab| upkeep::data_warnings(lab)),
    scenario("everyday_upkeep_compose", || Options::for_test(2), |lab| upkeep::compose_beside_a_stack(lab)),
    scenario("everyday_upkeep_only_copies", || Options::for_test(2), |lab| images::only_copies(lab)),
    scenario("everyday_update_with_rollback_none", || Options::for_test(1), |lab| upkeep::rollback_none(lab)),
    scenario("everyday_example", || Options::for_test(2), |lab| upkeep::example(lab)),
];

/// Uses each of these features once, in a five-node swarm upgraded from the first release.
pub(crate) fn after_an_upgrade(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    build(manager, "site", "upgraded")?;
    https::own_certificate(manager, "site.test")?;
    let flags = "--replicas 5 -p site.test:80/https --https-secret site.test --shm-size 8m --follow-tag 1s --update-parallelism 0";
    create(&skep, "site", &format!("{flags} site"))?;
    settled(manager, "site", 5)?;
    build(manager, "site", "followed")?;
    becomes("followed", || https::get(lab, lab.node(5), "site.test", "/", &["--insecure"]))?;
    create(
        &skep,
        "once",
        "--schedule @yearly --constraint node.hostname==h4 --mount src=kept,dst=/kept busybox touch /kept/file",
    )?;
    run(&skep, "service run once")?;
    becomes("kept h4", || skep.ok(&["volume", "ls", "--swarm", "--format", "{{.Name}} {{.Node}}"]))?;
    run(&skep, "volume move kept h5")?;
    ensure!(run(lab.node(5), "run --rm -v kept:/kept busybox ls /kept")? == "file");
    run(&skep, "service rm site once").map(drop)
}
