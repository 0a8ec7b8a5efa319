use super::*;
use crate::labels::references::{find_referenced_secret, find_referenced_service};
use crate::store_command::Object;

fn with_auth(name: &str) -> ServiceSpec {
    let mut spec = in_stack("shop", "web");
    label(&mut spec, "https", "shop.test:80");
    label(&mut spec, "https-forward-auth", &format!("http://{name}/"));
    spec
}

impl SharedSwarm {
    fn auth_service(&self, name: &str) -> Option<&str> {
        find_referenced_service(&self.world.store, &self.service("shop_web"), name).map(|it| it.spec.name.as_str())
    }

    fn store_as_older_manager(&mut self) {
        let service = Service { references: [].into(), ..self.service("shop_web") };
        self.world.apply_writes(vec![Write::put(Object::Service(service.into()))]).unwrap();
    }
}

#[test]
fn a_missing_service_can_only_become_one_of_the_authors() {
    for is_old in [false, true] {
        let mut swarm = SharedSwarm::new();
        swarm.deploy(with_auth("vault"), true).unwrap();
        if is_old {
            swarm.store_as_older_manager();
        }
        swarm.deploy(replicated_spec("vault", 1), false).unwrap();
        swarm.deploy(with_auth("vault"), false).unwrap();
        assert_eq!(swarm.auth_service("vault"), None);
        swarm.deploy(in_stack("shop", "vault"), true).unwrap();
        assert_eq!(swarm.auth_service("vault"), Some("shop_vault"));
    }
}

#[test]
fn an_administrators_service_can_be_recreated_and_only_an_administrator_shadows_it() {
    let mut swarm = SharedSwarm::new();
    swarm.deploy(with_auth("sso"), false).unwrap();
    swarm.deploy(replicated_spec("sso", 1), false).unwrap();
    swarm.deploy(in_stack("shop", "sso"), true).unwrap();
    swarm.remove("sso");
    assert_eq!(swarm.auth_service("sso"), None);
    swarm.deploy(replicated_spec("sso", 1), false).unwrap();
    swarm.deploy(with_auth("sso"), true).unwrap();
    assert_eq!(swarm.auth_service("sso"), Some("sso"));
    swarm.remove("shop_sso");
    swarm.deploy(in_stack("shop", "sso"), false).unwrap();
    assert_eq!(swarm.auth_service("sso"), Some("shop_sso"));
}

#[test]
fn a_backup_keeps_its_password() {
    for is_old in [false, true] {
        let mut swarm = SharedSwarm::new();
        swarm.create_secret("key", false).unwrap();
        let mut spec = in_stack("shop", "web");
        declare_volume(&mut spec, "shop_data");
        for (key, value) in [("backup", "@daily"), ("backup-to", "/b"), ("backup-password-secret", "key")] {
            label(&mut spec, key, value);
        }
        swarm.deploy(spec.clone(), false).unwrap();
        if is_old {
            swarm.store_as_older_manager();
        }
        swarm.create_secret("shop_key", true).unwrap();
        swarm.deploy(spec, true).unwrap();
        swarm.roll_back("shop_web", true).unwrap();
        let store = &swarm.world.store;
        assert_eq!(find_referenced_secret(store, &swarm.service("shop_web"), "key").unwrap().spec.name, "key");
        assert!(edit::remove_secret(store, &store.secret_by_name("shop_key").unwrap().id).is_ok());
    }
}

#[test]
fn an_identity_restores_only_the_host_that_it_has_dropped_itself() {
    let mut swarm = SharedSwarm::new();
    let mut routed = in_stack("shop", "web");
    label(&mut routed, "https", "pay.test:80");
    swarm.deploy(routed.clone(), false).unwrap();
    swarm.deploy(in_stack("shop", "web"), true).unwrap();
    swarm.roll_back("shop_web", true).unwrap();
    swarm.deploy(in_stack("shop", "web"), false).unwrap();
    assert!(swarm.roll_back("shop_web", true).is_err() && swarm.deploy(routed, true).is_err());
}

#[test]
fn a_wildcard_does_not_cover_a_host_of_another_stack() {
    let mut swarm = SharedSwarm::new();
    swarm.ci.hosts = ["*.corp.test".into()].into();
    let mut spec = replicated_spec("grafana", 1);
    label(&mut spec, "https", "grafana.corp.test:80");
    swarm.deploy(spec, false).unwrap();
    let mut spec = in_stack("shop", "web");
    label(&mut spec, "https", "grafana.corp.test/login:80");
    assert!(swarm.deploy(spec, true).unwrap_err().message.contains("service grafana serves"));
    assert_eq!(shared_host_warnings(&swarm.world.store, &swarm.ci).len(), 1);
}
