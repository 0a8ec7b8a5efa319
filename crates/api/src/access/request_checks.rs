//! Checks the object, the parameters and the body of a limited identity's request.
//!
//! Writes to the swarm are checked again when they are committed. The checks here cover what does not go through the
//! store, and keep a handler from looking anything up for a request that will be refused.

use super::bind_mount_ties::is_same_but_for_tie;
use super::route_table::{Check, MatchedRoute};
use crate::backend::ApiBackend;
use crate::caller_limits::builds;
use crate::error::ApiError;
use crate::extractors::{QueryParams, buffer_json_body, decode_json_body};
use crate::json::exec::ExecCreate;
use crate::json::network::CreateBody;
use crate::json::secret::SecretOrConfigBody;
use crate::json::service::ServiceSpec;
use crate::node_forwarding::TASK_ID_LABEL;
use axum::extract::Request;
use skep_api_types::release::{Release, ReleasedService};
use skep_manager::ControlApi;
use skep_model::access::{AccessRole, Grant};
use skep_model::release::RELEASE_PREFIX;
use skep_model::{Error, Result};
use skep_rollout::release::Submission;

pub(super) async fn check_request(
    backend: &ApiBackend,
    grant: &Grant,
    route: &MatchedRoute,
    check: Check,
    mut request: Request,
) -> Result<Request, ApiError> {
    let has_spec = matches!(
        check,
        Check::ServiceSpec | Check::Release | Check::Rollout | Check::Secret | Check::NetworkSpec | Check::ExecSpec
    );
    let body = if has_spec { buffer_json_body(&mut request).await? } else { Default::default() };
    let query = QueryParams::of_request(&request);
    let checker = RequestChecker { backend, control: backend.swarm.manager_handle()?, grant, route };
    checker.check_parameters(&query)?;
    if let Some(id) = checker.check(check, &query, &body).await? {
        route.pin_object(&mut request, &id)?;
    }
    Ok(request)
}

struct RequestChecker<'a> {
    backend: &'a ApiBackend,
    control: ControlApi,
    grant: &'a Grant,
    route: &'a MatchedRoute,
}

impl RequestChecker<'_> {
    fn refusal(&self, what: &str) -> Error {
        Error::forbidden(format!("{} may not {what}", self.grant.id))
    }

    /// Both parameters can reveal environment variables, and `ps` runs on the host.
    fn check_parameters(&self, query: &QueryParams) -> Result<()> {
        if query.get_nonempty("ps_args").is_some() {
            return Err(self.refusal("give options to ps"));
        }
        let is_container = self.route.pattern.starts_with("/containers/");
        if is_container && query.get_bool("details") && self.grant.role == AccessRole::View {
            return Err(self.refusal("see the details of logs: use skep service logs"));
        }
        Ok(())
    }

    /// Returns the ID of the object that the path names, if the handler must get exactly that one.
    async fn check(&self, check: Check, query: &QueryParams, body: &[u8]) -> Result<Option<String>> {
        let Self { backend, control, grant, route } = self;
        let name = route.name();
        match check {
            Check::Nothing => {}
            Check::Service => return Ok(Some(control.service(name)?.id.to_string())),
            Check::ServiceSpec => {
                let present = (!name.is_empty()).then(|| control.service(name)).transpose()?;
                let spec = decode_json_body::<ServiceSpec>(body)?.into_model()?;
                control.require_allowed_service(grant, &spec, present.as_deref())?;
                return Ok(present.map(|service| service.id.to_string()));
            }
            Check::Task => return Ok(Some(control.task(name)?.id.to_string())),
            Check::StartedTask => return Ok(Some(control.find_task_preferring_started(name)?.id.to_string())),
            Check::Stack => self.require_stack(name)?,
            Check::Release => self.require_stack(name).and_then(|()| self.check_release(decode_json_body(body)?))?,
            Check::Rollout => self.require_stack(name).and_then(|()| self.check_rollout(decode_json_body(body)?))?,
            Check::Secret => self.check_secret(body)?,
            Check::Network => return Ok(Some(control.network(name)?.id.to_string())),
            Check::NetworkSpec => self.check_network(body)?,
            Check::Volume if grant.sees(&control.volume_owner(name)) => {}
            Check::Volume => return Err(Error::not_found(format!("get {name}: no such volume"))),
            Check::Container => return Ok(Some(control.task_of_container(name)?.id.to_string())),
            Check::ContainerContent => return self.require_open_container(name).map(Some),
            Check::Forward => return self.check_forward(name).map(Some),
            Check::ExecSpec if decode_json_body::<ExecCreate>(body)?.into_model()?.privileged => {
                return Err(self.refusal("run a privileged command"));
            }
            Check::ExecSpec => return self.require_open_container(name).map(Some),
            Check::Exec => self.check_exec(name)?,
            Check::ImageInspect => builds::require_usable_image(backend, grant, self.image_before("/json")?)?,
            Check::ImageTag => self.check_tag(query).await?,
            Check::ImageParameter => control.require_usable_image(grant, query.get("image"))?,
            Check::ImageRemoval => self.check_image_removal(query)?,
            Check::Build => builds::check_build_request(backend, grant, query).await?,
        }
        Ok(None)
    }

    fn require_stack(&self, stack: &str) -> Result<()> {
        let stacks = || Vec::from_iter(self.grant.stacks.iter().map(String::as_str)).join(", ");
        match self.grant.sees(stack) {
            true => Ok(()),
            false => Err(self.refusal(&format!("use stack {stack}, but only {}", stacks()))),
        }
    }

    /// Each step is checked again when the leader takes it. This refuses the release before its first step.
    fn check_rollout(&self, Submission { release, plan, .. }: Submission) -> Result<()> {
        self.check_release(release)?;
        for change in plan.changes {
            let spec: ServiceSpec = decode_json_body(change.spec.to_json().to_string().as_bytes())?;
            let present = self.control.service(&spec.name).ok().filter(|present| present.spec.name == spec.name);
            self.control.require_allowed_service(self.grant, &spec.into_model()?, present.as_deref())?;
        }
        Ok(())
    }

    /// An administrator may later roll back to the release, and would deploy whatever it holds.
    fn check_release(&self, release: Release) -> Result<()> {
        let stored = self.control.releases_of(self.route.name());
        let earlier: Vec<Release> = stored.iter().filter_map(|old| serde_json::from_str(&old.content.0).ok()).collect();
        // Such a spec has been checked before, or is an administrator's. Specs are compared decoded, because versions of
        // the client differ in which empty fields they write.
        let known: Vec<ServiceSpec> =
            earlier.iter().flat_map(|old| &old.services).filter_map(|old| decode_released_spec(old).ok()).collect();
        for service in &release.services {
            let spec = decode_released_spec(service)?;
            let present = self.control.service(&spec.name).ok().filter(|present| present.spec.name == spec.name);
            if !known.iter().any(|old| is_same_but_for_tie(old, &spec, present.as_deref())) {
                self.control.require_allowed_service(self.grant, &spec.into_model()?, present.as_deref())?;
            }
        }
        for (name, network) in release.networks {
            let (mut spec, _) = decode_json_body::<CreateBody>(with_name(network, &name)?.as_bytes())?.into_model()?;
            spec.name = name;
            // A network that exists is not created again.
            if self.control.network(&spec.name).is_err() {
                self.control.require_allowed_network(self.grant, &spec)?;
            }
        }
        Ok(())
    }

    fn check_secret(&self, body: &[u8]) -> Result<()> {
        let name = match self.route.name() {
            "" => decode_json_body::<SecretOrConfigBody>(body)?.into_secret()?.name,
            name => self.control.secret(name)?.spec.name.clone(),
        };
        if name.starts_with(RELEASE_PREFIX) { Err(self.refusal("write a release as a secret")) } else { Ok(()) }
    }

    fn check_network(&self, body: &[u8]) -> Result<()> {
        let (spec, _) = decode_json_body::<CreateBody>(body)?.into_model()?;
        self.control.require_allowed_network(self.grant, &spec)
    }

    /// Returns the ID of the container's task, if the identity may run commands in it.
    fn require_open_container(&self, name: &str) -> Result<String> {
        let task = self.control.task_of_container(name)?;
        self.control.require_allowed_task(self.grant, &task).map(|()| task.id.to_string())
    }

    /// On the host's network, a task's ports are those of all the node's programs.
    fn check_forward(&self, name: &str) -> Result<String> {
        let id = self.require_open_container(name)?;
        if self.control.task(&id)?.attachments.iter().any(|attachment| attachment.network_name == "host") {
            return Err(self.refusal("forward a port to a task on the host's network: ask an administrator"));
        }
        Ok(id)
    }

    /// An exec that this node does not have is forwarded only if the identity has created it.
    fn check_exec(&self, id: &str) -> Result<()> {
        let Ok(exec) = self.backend.engine.exec_inspect(id) else { return Ok(()) };
        let container = self.backend.engine.inspect_container(exec.container_id.as_str())?;
        let task = container.config.labels.get(TASK_ID_LABEL).filter(|_| !exec.config.privileged);
        let is_own = task.is_some_and(|task| self.require_open_container(task).is_ok());
        if is_own { Ok(()) } else { Err(Error::not_found(format!("No such exec instance: {id}"))) }
    }

    async fn check_tag(&self, query: &QueryParams) -> Result<()> {
        let source = self.image_before("/tag")?;
        builds::require_usable_image(self.backend, self.grant, source)?;
        // The tag is appended to the repository, and must not change it.
        if query.get("tag").contains(['/', '@', ':']) {
            return Err(self.refusal("use this tag"));
        }
        // A deploy also names the unchanged image of a service that the identity may not update.
        let id_of = |name: &str| self.backend.engine.images().resolve(name).map(|image| image.id).ok();
        let named = id_of(&format!("{}:{}", query.get("repo"), query.get("tag")));
        let is_own = self.grant.has_stack(&self.control.image_owner(query.get("repo")));
        if is_own && named.is_some() && named == id_of(source) {
            return Ok(());
        }
        builds::claim_image_name(self.backend, self.grant, query.get("repo"), query).await
    }

    fn image_before(&self, action: &str) -> Result<&str> {
        self.route.name().strip_suffix(action).ok_or_else(|| self.refusal("save, push or list the history of images"))
    }

    /// A deploy removes the images of its expired releases from the nodes.
    fn check_image_removal(&self, query: &QueryParams) -> Result<()> {
        let image = self.route.parameters().last().and_then(|rest| rest.strip_prefix("images/"));
        let is_own = image.is_some_and(|image| self.grant.has_stack(&self.control.image_owner(image)));
        if is_own && !query.get_bool("force") { Ok(()) } else { Err(self.refusal("remove this from a node")) }
    }
}

fn with_name(mut network: serde_json::Value, name: &str) -> Result<String> {
    let fields = network.as_object_mut().ok_or_else(|| Error::invalid(format!("network {name} is not an object")))?;
    fields.insert("Name".into(), name.into());
    Ok(network.to_string())
}

fn decode_released_spec(service: &ReleasedService) -> Result<ServiceSpec> {
    decode_json_body(service.spec.to_string().as_bytes())
}
