//! Two identities and root run random commands with colliding names.
//!
//! The oracle knows nothing of owners, labels or prefixes. It notes for which party each object was first made, and
//! compares that with what each command changes, and with what tasks and the proxy are given.

use super::*;
use crate::routes::table::build_proxy_table;
use crate::store::Store;
use crate::store_command::Object;
use proptest::prelude::*;
use skep_model::Error;
use skep_model::secret::ConfigSpec;
use std::collections::BTreeMap;

/// The stack of each party. The last one has no identity.
const STACKS: [&str; 3] = ["a", "a_b", "a_b_c"];
const ROOT: usize = 2;
const KEYS: [&str; 5] = ["x", "b_x", "b_c_x", "c_x", "a_b_x"];
const FULL_NAMES: [&str; 5] = ["x", "a_x", "a_b_x", "a_b_c_x", "a_a_b_x"];

#[derive(Debug, Clone, Copy)]
enum Action {
    Grant,
    PutSecret,
    PutConfig,
    CreateNetwork,
    Build,
    Deploy,
    Volume,
    Secret,
    Network,
    Image,
    ErrorPage,
    ForwardAuth,
    Relabel,
    RollBack,
    RemoveService,
    RemoveConfig,
    RemoveSecret,
}

#[derive(Debug, Clone)]
struct Step {
    party: usize,
    /// Root also deploys for the teams, but shares nothing with them on purpose.
    is_by_root: bool,
    action: Action,
    name: String,
    argument: String,
    label: Option<&'static str>,
}

fn steps() -> impl Strategy<Value = Step> {
    use Action::*;
    let actions = vec![
        Grant,
        PutSecret,
        PutConfig,
        PutConfig,
        CreateNetwork,
        Build,
        Deploy,
        Volume,
        Secret,
        Network,
        Image,
        ErrorPage,
        ErrorPage,
        ForwardAuth,
        Relabel,
        Relabel,
        RollBack,
        RemoveService,
        RemoveConfig,
        RemoveSecret,
    ];
    (0..3_usize, 0..4, prop::sample::select(actions), 0..10_usize, 0..10_usize, 0..6_usize).prop_map(
        |(party, by, action, name, argument, label)| {
            let is_routine = matches!(action, PutSecret | PutConfig | CreateNetwork | Deploy | Volume | RollBack);
            let is_by_root = party == ROOT || (by == 0 && is_routine);
            let pick = |index: usize| match index < KEYS.len() || is_by_root {
                true => format!("{}_{}", STACKS[party], KEYS[index % KEYS.len()]),
                false => FULL_NAMES[index - KEYS.len()].to_owned(),
            };
            let name = if party == ROOT && name >= 8 { "x".to_owned() } else { pick(name) };
            Step { party, is_by_root, action, name, argument: pick(argument), label: STACKS.get(label).copied() }
        },
    )
}

struct Trial {
    swarm: SharedSwarm,
    /// The party of each object's id, and of `volume/NAME` and `image/NAME`.
    parties: BTreeMap<String, usize>,
}

impl Trial {
    fn run(&mut self, step: &Step) -> Result<()> {
        let stack = STACKS[step.party];
        let before = self.swarm.world.store.clone();
        match before.grant(stack) {
            Some(grant) => self.swarm.ci = Grant::clone(grant),
            None if matches!(step.action, Action::Grant) && step.party != ROOT => {
                self.swarm.grant(stack, stack);
                return Ok(());
            }
            None if !step.is_by_root => return Ok(()),
            None => {}
        }
        let writes = self.request(&before, step)?;
        self.swarm.commit(writes, !step.is_by_root && !matches!(step.action, Action::Build))?;
        let after = self.swarm.world.store.clone();
        for object in before.objects().iter().chain(&after.objects()) {
            let key = object.key();
            if content(before.get(&key)) != content(after.get(&key)) {
                self.touch(key.id, step.party);
            }
        }
        Ok(())
    }

    fn touch(&mut self, key: String, party: usize) {
        assert_eq!(*self.parties.entry(key.clone()).or_insert(party), party, "{key} is another party's");
    }

    fn request(&mut self, store: &Store, step: &Step) -> Result<Vec<Write>> {
        let TestCluster { now, ids, .. } = &mut self.swarm.world;
        let name = step.name.clone();
        let labels = [(STACK_LABEL.to_owned(), STACKS[step.party].to_owned())].into();
        let data = format!("{} {}", step.party, step.argument).into_bytes();
        let missing = || Error::not_found("nothing to do");
        match step.action {
            Action::PutSecret => {
                let spec = SecretSpec { name, labels, data, ..Default::default() };
                match store.secret_by_name(&step.name) {
                    Some(old) => edit::update_secret(store, &old.id, old.meta.version, spec),
                    None => Ok(edit::create_secret(store, spec, ids)?.1),
                }
            }
            Action::PutConfig => {
                let spec = ConfigSpec { name, labels, data, ..Default::default() };
                match store.config_by_name(&step.name) {
                    Some(old) => edit::update_config(store, &old.id, old.meta.version, spec),
                    None => Ok(edit::create_config(store, spec, ids)?.1),
                }
            }
            Action::CreateNetwork => {
                Ok(edit::create_network(store, NetworkSpec { name, labels, ..Default::default() }, *now, ids)?.1)
            }
            Action::Deploy | Action::Volume | Action::RollBack => self.deploy(store, step),
            _ if step.is_by_root => Err(missing()),
            Action::Build => {
                let key = format!("image/{name}");
                let writes = claim_image_name(store, &self.swarm.ci, &name, self.parties.contains_key(&key), "")?;
                self.touch(key, step.party);
                Ok(writes)
            }
            Action::RemoveService => {
                edit::remove_service(store, &store.service_by_name(&name).ok_or_else(missing)?.id, *now)
            }
            Action::RemoveConfig => edit::remove_config(store, &store.config_by_name(&name).ok_or_else(missing)?.id),
            Action::RemoveSecret => edit::remove_secret(store, &store.secret_by_name(&name).ok_or_else(missing)?.id),
            _ => self.deploy(store, step),
        }
    }

    fn deploy(&mut self, store: &Store, step: &Step) -> Result<Vec<Write>> {
        // Like a client, root updates only the services of the stack that it deploys.
        let old =
            store.service_by_name(&step.name).filter(|old| !step.is_by_root || self.parties[&old.id.0] == step.party);
        let mut spec = old.map_or_else(|| replicated_spec(&step.name, 1), |old| old.spec.clone());
        spec.labels.insert(STACK_LABEL.into(), STACKS[step.party].into());
        label(&mut spec, "https", &format!("shop.test/{}:80", step.name));
        let argument = &step.argument;
        match step.action {
            Action::Volume => declare_volume(&mut spec, argument),
            Action::Secret if store.secret_by_name(argument).is_some() => {
                spec.task.container.secrets = self.swarm.with_secret(argument).task.container.secrets;
            }
            Action::Network => {
                spec.task.networks = vec![NetworkAttachmentConfig { target: argument.clone(), ..Default::default() }]
            }
            Action::Image => spec.task.container.image = format!("{argument}:1"),
            Action::ErrorPage => label(&mut spec, "https-error-page", argument),
            Action::ForwardAuth => label(&mut spec, "https-forward-auth", &format!("http://{argument}/")),
            Action::Relabel => {
                spec.labels.remove(STACK_LABEL);
                spec.labels.extend(step.label.map(|stack| (STACK_LABEL.into(), stack.into())));
            }
            _ => {}
        }
        let TestCluster { now, ids, .. } = &mut self.swarm.world;
        match old {
            Some(old) => edit::update_service(
                store,
                &old.id,
                old.meta.version,
                spec,
                matches!(step.action, Action::RollBack),
                *now,
            ),
            None => Ok(edit::create_service(store, spec, *now, ids)?.1),
        }
    }

    fn check_reads(&mut self) {
        let store = self.swarm.world.store.clone();
        for service in store.services().filter(|service| !service.pending_delete) {
            let task = &service.spec.task;
            let image = format!("image/{}", task.container.image.trim_end_matches(":1"));
            let mut used = Vec::from_iter(self.parties.contains_key(&image).then_some(image));
            used.extend(task.container.secrets.iter().map(|secret| secret.secret_id.0.clone()));
            used.extend(task.networks.iter().map(|network| network.target.clone()));
            used.extend(task.container.mounts.iter().map(|mount| format!("volume/{}", mount.source)));
            for key in used {
                self.touch(key, self.parties[&service.id.0]);
            }
        }
        let sites = build_proxy_table(&store, store.node("n1").unwrap(), |_| true).sites;
        for site in sites.iter().filter(|site| !site.settings.is_internal) {
            let party = self.parties[&site.service_id.0];
            let page = &site.settings.error_page;
            assert!(page.is_empty() || page.starts_with(&party.to_string()), "{} shows {page}", site.service);
            let Some(auth) = &site.settings.forward_auth else { continue };
            for target in sites.iter().filter(|it| it.route.host == auth.host && !it.service_id.0.is_empty()) {
                self.touch(target.service_id.0.clone(), party);
            }
        }
        for object in store.objects() {
            let Some(party) = self.parties.get(&object.key().id).filter(|_| content(Some(object.clone())).is_some())
            else {
                continue;
            };
            for grant in store.grants() {
                assert_eq!(grant.sees(&object.meta().owner), grant.id == STACKS[*party], "{object:?}");
            }
        }
    }

    /// Plays the node, which creates each mounted volume and keeps it, and the planner, which records it.
    fn create_volumes(&mut self) {
        for name in self.parties.keys().filter_map(|key| key.strip_prefix("volume/")) {
            let mut node = (**self.swarm.world.store.node("n1").unwrap()).clone();
            if node.volumes.insert(name.to_owned()) {
                let record = skep_model::volume::Volume {
                    id: name.into(),
                    name: name.into(),
                    node: node.id.clone(),
                    ..Default::default()
                };
                let objects = [Object::Node(node.into()), Object::Volume(record.into())];
                self.swarm.world.apply_writes(objects.map(Write::put).into()).unwrap();
            }
        }
    }
}

/// Returns what a user has put into an object.
fn content(object: Option<Object>) -> Option<String> {
    match object? {
        Object::Service(it) => Some(format!("{:?} {}", it.spec, it.pending_delete)),
        Object::Network(it) => Some(format!("{:?} {}", it.spec, it.pending_delete)),
        Object::Secret(it) => Some(format!("{} {:?} {:?}", it.spec.name, it.spec.labels, it.spec.data)),
        Object::Config(it) => Some(format!("{} {:?} {:?}", it.spec.name, it.spec.labels, it.spec.data)),
        _ => None,
    }
}

proptest! {
    #[test]
    fn no_identity_reads_or_changes_the_objects_of_another_party(
        first in 0..2_usize,
        steps in prop::collection::vec(steps(), 1..200),
    ) {
        let mut swarm = SharedSwarm { world: TestCluster::with_current_version_nodes(1), ci: Grant::default() };
        swarm.grant(STACKS[first], STACKS[first]);
        let mut trial = Trial { swarm, parties: BTreeMap::new() };
        for step in &steps {
            if trial.run(step).is_ok() {
                trial.check_reads();
                trial.create_volumes();
            }
        }
    }
}
