use super::names::own_name;
use super::source::{Source, SourceService};
use super::*;
use crate::specs::path_names::name_after_path;
use serde_json::{Value, json};
use skep_api_types::fork::Fork;
use skep_api_types::release::ReleasedDependency;

fn fork() -> Fork {
    Fork { name: "shop-pr-42".into(), source: "shop".into(), domain: "preview.test".into(), ..Fork::default() }
}

fn service(key: &str, labels: Value, container: Value, needs: &[(&str, &str)]) -> SourceService {
    let spec = json!({"Name": format!("shop_{key}"), "Labels": labels, "TaskTemplate": {"ContainerSpec": container}});
    let dependency = |(service, condition): &(&str, &str)| ReleasedDependency {
        service: (*service).into(),
        condition: format!("service_{condition}"),
        ..ReleasedDependency::default()
    };
    let depends_on = needs.iter().map(dependency).collect();
    SourceService { key: key.into(), spec: serde_json::from_value(spec).unwrap(), depends_on }
}

fn plan(services: Vec<SourceService>) -> Result<Vec<Step>> {
    let options = Options { starts: true, ..Options::default() };
    make_plan(&fork(), &Source { services, ..Source::default() }, &options).map(|plan| plan.steps)
}

fn sealed(labels: Value, container: Value) -> Result<ServiceSpec> {
    let Step::Deploy(spec) = &plan(vec![service("web", labels, container, &[])])?[2] else { panic!() };
    Ok(ServiceSpec::clone(spec))
}

#[test]
fn a_name_is_the_same_whether_the_file_is_read_for_the_source_or_the_fork() {
    for (of_source, of_fork) in [("shop_data", "shop-pr-42_data"), ("shop-data", "shop-pr-42-data"), ("data", "data")] {
        let name = own_name(&fork(), of_source);
        assert_eq!([own_name(&fork(), of_fork), own_name(&fork(), &name)], [name.clone(), name]);
    }
    assert_ne!(own_name(&fork(), "data"), own_name(&fork(), "shop_data"));
    let path = "./a/path/that/is/cut/by/the/length/of/the/name/of/its/stack";
    let source = name_after_path("shop", path) + "-files";
    let mount = json!({"Type": "volume", "Source": source, "VolumeOptions": {"Labels": {"skep-path": path}}});
    let spec = sealed(json!({}), json!({"Mounts": [mount]})).unwrap();
    assert_eq!(spec.task_template.mounts()[0].source, name_after_path("shop-pr-42", path) + "-files");
}

#[test]
fn a_way_out_is_refused_until_it_has_a_replacement() {
    let bind = |source, read_only| json!({"Mounts": [{"Type": "bind", "Source": source, "Target": "/x", "ReadOnly": read_only}]});
    let nfs = json!({"Type": "volume", "Source": "v", "Target": "/x", "VolumeOptions": {"DriverConfig": {"Options": {"type": "nfs"}}}});
    for (container, replacement) in [
        (bind("/srv", false), "/x=empty"),
        (bind("/srv", true), "/x=read-only"),
        (bind("/var/run/docker.sock", true), "/x=none"),
        (json!({"Mounts": [nfs]}), "/x=empty"),
        (json!({"CapabilityAdd": ["CAP_SYS_ADMIN"]}), "privileges=none"),
    ] {
        assert!(sealed(json!({}), container.clone()).unwrap_err().report.contains(replacement), "{container}");
        sealed(json!({"skep.fork-replace": replacement}), container).unwrap();
    }
    assert!(sealed(json!({"skep.fork-replace": "/x=read-only"}), bind("/run", true)).is_err());
    sealed(json!({}), bind("/etc/localtime", true)).unwrap();
}

#[test]
fn a_fork_inherits_no_host_name_backup_or_label_of_another_proxy() {
    let labels = json!({
        "skep.https": "api.shop.test/v1:81,shop.test:80,s.test:80", "skep.https-redirect@s.test": "https://shop.test",
        "skep.https-timeout@api.shop.test": "5s", "skep.https-basic-auth@/open": "off", "skep.backup": "@daily",
        "skep.standby": "1", "traefik.enable": "true", "team": "a",
    });
    let expected = json!({
        "skep.https": "shop-pr-42--api-shop-test.preview.test/v1:81,shop-pr-42.preview.test:80",
        "skep.https-timeout@shop-pr-42--api-shop-test.preview.test": "5s", "skep.request-watch": "off",
        "skep.https-basic-auth": "shop-pr-42_fork-password", "skep.fork-order": "1", "team": "a",
        "com.docker.stack.namespace": "shop-pr-42",
    });
    assert_eq!(json!(sealed(labels, json!({})).unwrap().labels), expected);
}

#[test]
fn only_the_dependencies_of_the_scrubbing_start_before_it_and_without_routes() {
    let steps = plan(vec![
        service("db", json!({"skep.https": "db.test:80"}), json!({}), &[]),
        service("mailer", json!({}), json!({}), &[]),
        service("report", json!({"skep.schedule": "@daily"}), json!({}), &[]),
        service("migrate", json!({}), json!({}), &[("db", "healthy")]),
        service("web", json!({"skep.fork-scrub": "scrub"}), json!({}), &[("migrate", "completed_successfully")]),
    ]);
    let describe = |step: &Step| match step {
        Step::Deploy(spec) if spec.labels.contains_key("skep.https") => Some(format!("{} routed", spec.name)),
        Step::Deploy(spec) => Some(spec.name.clone()),
        Step::AwaitDependency(DependencyWait { needed: name, .. }) | Step::AwaitJob(name) => {
            Some(format!("await {name}"))
        }
        _ => None,
    };
    assert_eq!(
        Vec::from_iter(steps.unwrap().iter().filter_map(describe)).join(", ").replace("shop-pr-42_", ""),
        "db, await db, web-fork-scrub, await web-fork-scrub, db routed, mailer, await db, web"
    );
}

#[test]
fn the_volume_of_a_scheduled_job_is_copied_although_the_job_is_left_out() {
    let mounts = json!({"Mounts": [{"Type": "volume", "Source": "shop_state"}], "CapabilityAdd": ["SYS_ADMIN"]});
    let job = service("cron", json!({"skep.schedule": "@daily"}), mounts, &[]);
    let Step::Copy(copies) = &plan(vec![job, service("web", json!({}), json!({}), &[])]).unwrap()[0] else { panic!() };
    assert_eq!(copies.volumes[0].volume, "shop-pr-42_state");
}

#[test]
fn a_drill_starts_a_stopped_service_and_restores_a_skipped_one() {
    let mut db = service("db", json!({"skep.stopped-replicas": "1"}), json!({}), &[]);
    db.spec.mode = skep_api_types::service::Mode::replicated(Some(0));
    let mounts = json!({"Mounts": [{"Type": "volume", "Source": "shop_spool"}]});
    let services = vec![db, service("mailer", json!({"skep.fork-skip": "true"}), mounts, &[])];
    let options = Options { starts: true, is_drill: true, ..Options::default() };
    let steps = make_plan(&fork(), &Source { services, ..Source::default() }, &options).unwrap().steps;
    let [Step::Copy(copies), _, Step::Deploy(db), _, Step::RequireServers] = &steps[..] else { panic!() };
    assert_eq!(copies.volumes[0].source_volume, "shop_spool");
    assert_eq!(json!(db.mode), json!({"Replicated": {"Replicas": 1}}));
}

#[test]
fn an_identity_learns_of_a_bind_mount_before_the_copy() {
    let options = Options { is_for_identity: true, ..Options::default() };
    let plan = |labels| {
        let mount = json!({"Type": "bind", "Source": "/etc/localtime", "Target": "/etc/localtime", "ReadOnly": true});
        let services = vec![service("web", labels, json!({"Mounts": [mount]}), &[])];
        make_plan(&fork(), &Source { services, ..Source::default() }, &options)
    };
    assert!(plan(json!({})).is_err_and(|error| error.report.ends_with("fork-replace with /etc/localtime=none")));
    assert!(plan(json!({"skep.fork-replace": "/etc/localtime=none"})).is_ok());
}

#[test]
fn the_scrubbing_outlasts_the_recovery_of_a_database_without_a_health_check() {
    let directory = std::env::temp_dir().join(format!("skep-scrub-{}", std::process::id()));
    let labels = json!({"skep.fork-scrub": format!("rmdir {directory:?} || {{ mkdir {directory:?}; false; }}")});
    let steps =
        plan(vec![service("db", json!({}), json!({}), &[]), service("web", labels, json!({}), &[("db", "started")])]);
    let is_job = |step: &Step| matches!(step, Step::Deploy(spec) if spec.mode.is_job());
    let Some(Step::Deploy(mut job)) = steps.unwrap().into_iter().find(is_job) else { panic!() };
    let container = job.container_mut();
    let mut command = std::process::Command::new(&container.command[0]);
    let output = command.args(&container.command[1..]).args(&container.args).output().unwrap();
    assert!(output.status.success() && !output.stderr.is_empty(), "{output:?}");
}

#[test]
fn a_drill_restores_a_backed_up_volume_that_previews_leave_empty() {
    let labels = json!({"skep.backup": "@daily", "skep.fork-replace": "/uploads=empty, /media=none"});
    let uploads = json!({"Type": "volume", "Source": "shop_uploads", "Target": "/uploads"});
    let container = json!({"Mounts": [uploads, {"Type": "bind", "Source": "/srv", "Target": "/media"}]});
    let mut source = Source { services: vec![service("web", labels, container, &[])], ..Source::default() };
    source.keep_backed_up_volumes();
    let Step::Copy(copies) = &plan(source.services).unwrap()[0] else { panic!() };
    assert_eq!(copies.volumes[0].source_volume, "shop_uploads");
}

#[test]
fn the_scrubbing_gets_the_volume_of_the_first_replica() {
    let mounts = json!({"Mounts": [{"Type": "volume", "Source": "{{.Service.Name}}-{{.Task.Slot}}", "Target": "/d"}]});
    let steps = plan(vec![service("db", json!({"skep.fork-scrub": "true"}), mounts, &[])]).unwrap();
    let is_job = |step: &Step| matches!(step, Step::Deploy(spec) if spec.mode.is_job());
    let Some(Step::Deploy(job)) = steps.into_iter().find(is_job) else { panic!() };
    assert_eq!(job.task_template.mounts()[0].source, "shop-pr-42_ext-shop-pr-42_db-1");
}

#[test]
fn a_fork_from_backups_can_be_refused_before_anything_is_removed() {
    let mounts = json!({"Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/d"}]});
    let check = |labels| {
        let source = Source { services: vec![service("db", labels, mounts.clone(), &[])], ..Source::default() };
        make_plan(&fork(), &source, &Options { requires_repositories: true, ..Options::default() }).map(drop)
    };
    assert!(check(json!({})).unwrap_err().report.contains("has no backup"));
    check(json!({"skep.backup-password-secret": "key"})).unwrap();
}

#[test]
fn a_fork_publishes_no_port_but_remembers_those_of_tcp() {
    let mut web = service("web", json!({}), json!({}), &[]);
    let ports = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}, {"TargetPort": 53, "Protocol": "udp"}]});
    web.spec.endpoint_spec = serde_json::from_value(ports).unwrap();
    let Step::Deploy(spec) = &plan(vec![web]).unwrap()[2] else { panic!() };
    assert!(spec.endpoint_spec.as_ref().unwrap().ports.is_empty());
    assert_eq!(spec.labels["skep.fork-ports"], "80");
}

#[test]
fn a_service_that_is_restarted_or_has_an_address_is_no_migration() {
    for (condition, labels, expected) in [
        ("none", json!({}), true),
        ("on-failure", json!({}), true),
        ("any", json!({}), false),
        ("on-failure", json!({skep_settings::FORK_PORTS: "80"}), false),
        ("none", json!({skep_settings::HTTPS: "shop.fork.invalid"}), false),
    ] {
        let spec = json!({"Labels": labels, "TaskTemplate": {"RestartPolicy": {"Condition": condition}}});
        assert_eq!(may_be_migration(&serde_json::from_value(spec).unwrap()), expected, "{condition} {labels}");
    }
}
