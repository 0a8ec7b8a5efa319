mod names;
mod random_commands;
mod references;

use super::*;
use crate::edit;
use crate::labels::lookup::STACK_LABEL;
use crate::store_command::Write;
use crate::testing::{TestCluster, replicated_spec};
use skep_model::Result;
use skep_model::access::{AccessRole, AuditEntry, Grant};
use skep_model::container::{Mount, MountKind, Ulimit};
use skep_model::network::NetworkSpec;
use skep_model::secret::SecretSpec;
use skep_model::service::{
    NetworkAttachmentConfig, PortConfig, SecretOrConfigTarget, SecretReference, Service, ServiceSpec,
};

fn in_stack(stack: &str, key: &str) -> ServiceSpec {
    let mut spec = replicated_spec(&format!("{stack}_{key}"), 1);
    spec.labels.insert(STACK_LABEL.into(), stack.into());
    spec
}

fn mount(spec: &mut ServiceSpec, kind: MountKind, source: &str) {
    let mount = Mount { kind, source: source.into(), target: "/data".into(), ..Mount::default() };
    spec.task.container.mounts = vec![mount];
}

/// Mounts a volume as a compose file of the service's stack does.
fn declare_volume(spec: &mut ServiceSpec, name: &str) {
    mount(spec, MountKind::Volume, name);
    spec.task.container.mounts[0].volume_labels.insert(STACK_LABEL.into(), spec.labels[STACK_LABEL].clone());
}

fn label(spec: &mut ServiceSpec, key: &str, value: &str) {
    spec.labels.insert(format!("skep.{key}"), value.into());
}

/// A swarm in which an administrator has deployed the stack `blog`, and `ci` may deploy `shop`.
struct SharedSwarm {
    world: TestCluster,
    ci: Grant,
}

impl SharedSwarm {
    fn new() -> Self {
        let mut swarm = Self { world: TestCluster::with_current_version_nodes(1), ci: Grant::default() };
        let mut blog = in_stack("blog", "db");
        blog.task.container.image = "blog_web:1".into();
        mount(&mut blog, MountKind::Volume, "blog_data");
        swarm.deploy(blog, false).unwrap();
        for name in ["blog_key", "shop_admins"] {
            swarm.create_secret(name, false).unwrap();
        }
        swarm.ci = swarm.grant("ci", "shop");
        swarm
    }

    fn grant(&mut self, name: &str, stack: &str) -> Grant {
        let grant = Grant {
            id: name.into(),
            role: AccessRole::Deploy,
            stacks: [stack.into()].into(),
            hosts: ["shop.test".into()].into(),
            ports: vec![(8000, 8001)],
            ..Grant::default()
        };
        let (grant, writes) = create_grant(&self.world.store, grant, &mut self.world.ids).unwrap();
        self.commit(writes, false).unwrap();
        grant
    }

    fn commit(&mut self, mut writes: Vec<Write>, is_by_ci: bool) -> Result<()> {
        match is_by_ci {
            true => authorize_writes(&self.world.store, &self.ci, &mut writes)?,
            false => record_owners(&self.world.store, &mut writes),
        }
        self.world.apply_writes(writes).unwrap();
        Ok(())
    }

    fn service(&self, name: &str) -> Service {
        Service::clone(self.world.store.service_by_name(name).unwrap())
    }

    fn deploy(&mut self, spec: ServiceSpec, is_by_ci: bool) -> Result<()> {
        let TestCluster { store, now, ids, .. } = &mut self.world;
        let writes = match store.service_by_name(&spec.name) {
            Some(old) => edit::update_service(store, &old.id, old.meta.version, spec, false, *now)?,
            None => edit::create_service(store, spec, *now, ids)?.1,
        };
        self.commit(writes, is_by_ci)
    }

    fn create_secret(&mut self, name: &str, is_by_ci: bool) -> Result<()> {
        let spec = SecretSpec { name: name.into(), data: b"x".into(), ..SecretSpec::default() };
        let (_, writes) = edit::create_secret(&self.world.store, spec, &mut self.world.ids)?;
        self.commit(writes, is_by_ci)
    }

    fn remove(&mut self, name: &str) {
        let writes = edit::remove_service(&self.world.store, &self.service(name).id, self.world.now).unwrap();
        self.commit(writes, false).unwrap();
    }

    fn roll_back(&mut self, name: &str, is_by_ci: bool) -> Result<()> {
        let Service { id, meta, spec, .. } = self.service(name);
        self.commit(edit::update_service(&self.world.store, &id, meta.version, spec, true, self.world.now)?, is_by_ci)
    }

    fn with_secret(&self, name: &str) -> ServiceSpec {
        let mut spec = in_stack("shop", "web");
        let secret_id = self.world.store.secret_by_name(name).unwrap().id.clone();
        let file = SecretOrConfigTarget { name: "key".into(), ..SecretOrConfigTarget::default() };
        let reference = SecretReference { secret_id, secret_name: name.into(), file, ..SecretReference::default() };
        spec.task.container.secrets.push(reference);
        spec
    }
}

#[test]
fn no_setting_reaches_the_host_or_another_stack() {
    type Change = fn(&mut ServiceSpec);
    let cases: [(Change, &str); 27] = [
        (|spec| mount(spec, MountKind::Bind, "/"), "bind mounts"),
        (|spec| mount(spec, MountKind::Image, "busybox"), "image mounts"),
        (|spec| mount(spec, MountKind::Volume, "blog_data"), "must begin with shop_"),
        (|spec| mount(spec, MountKind::Volume, "shop_{{.Node.ID}}"), "is a template"),
        (
            |spec| {
                mount(spec, MountKind::Volume, "shop_data");
                spec.task.container.mounts[0].volume_options.insert("device".into(), "/".into());
            },
            "volume drivers and options",
        ),
        (|spec| spec.task.container.capability_add.push("CAP_SYS_ADMIN".into()), "capabilities"),
        (|spec| spec.task.container.capability_add.push("ALL".into()), "capabilities"),
        (|spec| spec.task.container.sysctls = [("net.ipv4.ip_forward".into(), "1".into())].into(), "sysctls"),
        (|spec| spec.task.container.security_opt.push("seccomp=unconfined".into()), "security options"),
        (|spec| spec.task.container.oom_score_adj = -500, "oom_score_adj"),
        (|spec| spec.task.container.ulimits.push(Ulimit { name: "rtprio".into(), ..Ulimit::default() }), "ulimits"),
        (|spec| spec.task.log_driver = Some(("syslog".into(), [].into())), "log drivers"),
        (|spec| spec.task.log_driver = Some((String::new(), [("env".into(), "A".into())].into())), "log drivers"),
        (|spec| spec.task.container.image = "blog_web:1".into(), "another stack's"),
        (|spec| spec.task.container.image = "3f2a".into(), "may be an ID"),
        (
            |spec| spec.task.networks.push(NetworkAttachmentConfig { target: "host".into(), ..Default::default() }),
            "owns no network host",
        ),
        (|spec| spec.endpoint.ports.push(PortConfig { published_port: 22, ..PortConfig::default() }), "port 22 is not"),
        (|spec| spec.endpoint.ports.push(PortConfig::default()), "on a port that is granted"),
        (|spec| label(spec, "https", "shop.test:80,blog.test:80"), "blog.test is not granted"),
        (|spec| label(spec, "privileged", "true"), "label skep.privileged"),
        (|spec| label(spec, "security-opt", "apparmor=unconfined"), "security options"),
        (|spec| label(spec, "backup-to", "/etc/cron.d"), "label skep.backup-to"),
        (|spec| label(spec, "https-dns", "shop_dns"), "label skep.https-dns"),
        (|spec| label(spec, "https-basic-auth@/a", "/blog_key"), "not the stack's"),
        (|spec| label(spec, "https-forward-auth", "http://blog_db:5432/"), "not the stack's"),
        (|spec| spec.name = "blog_web".into(), "must begin with shop_"),
        (|spec| drop(spec.labels.insert(STACK_LABEL.into(), "blog".into())), "only these stacks: shop"),
    ];
    let swarm = SharedSwarm::new();
    for (change, reason) in cases {
        let mut spec = in_stack("shop", "web");
        change(&mut spec);
        let refusal = require_allowed_service(&swarm.world.store, &swarm.ci, &spec, None).expect_err(reason);
        assert!(refusal.message.contains(reason), "{reason}: {refusal}");
    }
}

#[test]
fn what_an_identity_creates_belongs_to_its_stack() {
    let mut swarm = SharedSwarm::new();
    swarm.create_secret("shop_key", true).unwrap();
    let mut spec = swarm.with_secret("shop_key");
    mount(&mut spec, MountKind::Volume, "shop_data");
    label(&mut spec, "https", "shop.test:80");
    swarm.deploy(spec.clone(), true).unwrap();
    swarm.deploy(spec, true).unwrap();
    assert_eq!(
        (swarm.service("shop_web").meta.owner.as_str(), volume_owner(&swarm.world.store, "shop_data")),
        ("shop", "shop")
    );
    let secret = swarm.world.store.secret_by_name("shop_key").unwrap().clone();
    let renewed = SecretSpec { data: b"y".into(), ..secret.spec.clone() };
    let writes = edit::update_secret(&swarm.world.store, &secret.id, secret.meta.version, renewed).unwrap();
    swarm.commit(writes, true).unwrap();
    assert_eq!(swarm.world.store.secrets().filter(|secret| secret.meta.owner == "shop").count(), 2);
}

#[test]
fn a_name_gives_no_access() {
    let mut swarm = SharedSwarm::new();
    let refusal = swarm.deploy(swarm.with_secret("shop_admins"), true).unwrap_err();
    assert!(refusal.message.contains("owns no secret shop_admins"), "{refusal}");
    let mut loose = replicated_spec("loose", 1);
    mount(&mut loose, MountKind::Volume, "shop_old");
    swarm.deploy(loose, false).unwrap();
    let mut spec = in_stack("shop", "web");
    mount(&mut spec, MountKind::Volume, "shop_old");
    assert!(swarm.deploy(spec, true).unwrap_err().message.contains("volume shop_old is not the stack's"));
    swarm.grant("other", "shop_eu");
    for name in ["shop_eu_key", "skep.https-account", "skep.release.blog.1", "key"] {
        assert!(swarm.create_secret(name, true).is_err(), "{name}");
    }
}

#[test]
fn objects_of_others_cannot_be_changed_or_removed() {
    let mut swarm = SharedSwarm::new();
    let blog = swarm.service("blog_db");
    let store = &swarm.world.store;
    let secret = store.secret_by_name("blog_key").unwrap();
    let network = NetworkSpec { name: "shop_net".into(), driver: "host".into(), ..NetworkSpec::default() };
    for writes in [
        edit::remove_service(store, &blog.id, swarm.world.now).unwrap(),
        edit::update_service(store, &blog.id, blog.meta.version, blog.spec.clone(), false, swarm.world.now).unwrap(),
        edit::remove_secret(store, &secret.id).unwrap(),
        edit::create_network(store, network, swarm.world.now, &mut swarm.world.ids).unwrap().1,
        remove_grant(store, "ci").unwrap(),
    ] {
        assert!(swarm.commit(writes.clone(), true).is_err(), "{writes:?}");
    }
}

#[test]
fn a_grant_hands_over_a_stack_and_a_later_label_changes_no_owner() {
    let mut swarm = SharedSwarm::new();
    swarm.grant("writer", "blog");
    assert_eq!(volume_owner(&swarm.world.store, "blog_data"), "blog");
    let mut relabelled = swarm.service("blog_db").spec;
    relabelled.labels.insert(STACK_LABEL.into(), "shop".into());
    swarm.deploy(relabelled, false).unwrap();
    assert_eq!(swarm.service("blog_db").meta.owner, "blog");
}

#[test]
fn an_administrators_backup_may_stay_and_host_access_locks_the_service() {
    let mut swarm = SharedSwarm::new();
    let mut spec = in_stack("shop", "web");
    spec.task.container.image = "shop_web:1".into();
    mount(&mut spec, MountKind::Volume, "shop_data");
    label(&mut spec, "backup", "@daily");
    label(&mut spec, "backup-to", "/backups");
    swarm.deploy(spec.clone(), false).unwrap();
    swarm.deploy(spec.clone(), true).unwrap();
    assert!(claim_image_name(&swarm.world.store, &swarm.ci, "shop_web:2", true, "").is_ok());
    let mut bare = spec.clone();
    bare.labels.retain(|key, _| !key.starts_with("skep.backup"));
    assert!(swarm.deploy(bare, true).unwrap_err().message.contains("may remove its backup settings"));

    let mut longer = spec.clone();
    label(&mut spec, "backup-keep", "1");
    label(&mut longer, "backup-keep", "30");
    swarm.deploy(spec.clone(), false).unwrap();
    swarm.deploy(longer, false).unwrap();
    assert!(swarm.deploy(spec.clone(), true).unwrap_err().message.contains("change the label skep.backup-keep"));

    let mut bound = spec.clone();
    bound.task.container.mounts.push(Mount { source: "/run".into(), target: "/run".into(), ..Mount::default() });
    swarm.deploy(bound, false).unwrap();
    assert!(swarm.deploy(spec.clone(), true).unwrap_err().message.contains("neither update service shop_web"));
    assert!(claim_image_name(&swarm.world.store, &swarm.ci, "shop_web:2", true, "").is_err());
    assert_eq!(services_out_of_reach(&swarm.world.store, &swarm.ci).len(), 1);

    swarm.deploy(spec.clone(), false).unwrap();
    let present = swarm.service("shop_web");
    let rollback =
        edit::update_service(&swarm.world.store, &present.id, present.meta.version, spec, true, swarm.world.now);
    assert!(swarm.commit(rollback.unwrap(), true).unwrap_err().message.contains("bind mounts"));
}

#[test]
fn the_second_name_of_a_build_is_the_stacks_and_a_pulled_image_stays_shared() {
    let mut swarm = SharedSwarm::new();
    swarm.grant("writer", "blog");
    for (key, image, written) in [("web", "blog_web:3f2a", "company/app"), ("cache", "redis:7", "redis:7")] {
        let mut spec = in_stack("blog", key);
        spec.task.container.image = image.into();
        spec.labels.insert("com.docker.stack.image".into(), written.into());
        swarm.deploy(spec, false).unwrap();
    }
    assert!(require_usable_image(&swarm.world.store, &swarm.ci, "company/app").is_ok(), "using is not building");
    swarm.commit(claim_built_image(&swarm.world.store, "blog", "company/app").unwrap(), false).unwrap();
    assert!(require_usable_image(&swarm.world.store, &swarm.ci, "company/app").is_err());
    assert!(require_usable_image(&swarm.world.store, &swarm.ci, "redis:7").is_ok());
}

#[test]
fn only_new_names_of_its_stack_can_be_given_to_images() {
    let swarm = SharedSwarm::new();
    let claim =
        |image, exists| claim_image_name(&swarm.world.store, &swarm.ci, image, exists, "").map(|writes| writes.len());
    assert_eq!((claim("shop-web", false), claim("shop_web:1", false)), (Ok(1), Ok(1)));
    for image in ["postgres:17", "shop", "blog_web", "shop_x/web"] {
        assert!(claim(image, false).is_err(), "{image}");
    }
    assert!(claim("shop-web", true).is_err());
}

#[test]
fn a_stored_registry_login_goes_to_no_other_registry() {
    let mut swarm = SharedSwarm::new();
    let mut spec = in_stack("shop", "web");
    spec.task.container.image = "ours.test/web:1".into();
    spec.task.container.pull_auth.password = "secret".into();
    swarm.deploy(spec.clone(), false).unwrap();
    for (image, password) in [("ours.test/web:2", "secret"), ("theirs.test/web:2", "")] {
        spec.task.container.image = image.into();
        swarm.deploy(spec.clone(), true).unwrap();
        assert_eq!(swarm.service("shop_web").spec.task.container.pull_auth.password, password);
    }
}

#[test]
fn one_caller_cannot_push_another_out_of_the_audit_log() {
    let mut world = SharedSwarm::new().world;
    let most = audit_log::ENTRIES_PER_CALLER + audit_log::BATCH;
    for who in std::iter::once("quiet").chain(std::iter::repeat_n("busy", most + 1)) {
        world.advance_clock(1);
        let entry = AuditEntry { who: who.into(), at: world.now, ..AuditEntry::default() };
        let writes = record_audit_entry(&world.store, entry, &mut world.ids);
        world.apply_writes(writes).unwrap();
    }
    assert_eq!(world.store.audit_entries().next().unwrap().who, "quiet");
    assert_eq!(world.store.audit_entries().count(), audit_log::ENTRIES_PER_CALLER + 2);
}

#[test]
fn a_host_name_of_two_teams_causes_a_warning() {
    let mut swarm = SharedSwarm::new();
    let colleague = swarm.grant("second", "shop");
    assert!(shared_host_warnings(&swarm.world.store, &colleague).is_empty());
    let other = Grant { stacks: ["blog".into()].into(), hosts: ["*.test".into()].into(), ..Grant::default() };
    assert!(shared_host_warnings(&swarm.world.store, &other)[0].starts_with("shop.test is also granted to ci"));
}
