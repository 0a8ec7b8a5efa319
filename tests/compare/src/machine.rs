//! A simulated machine with one engine and a registry on its loopback interface. Every case finds it in the same state.

use crate::data;
use crate::execute::{Executor, unix_time};
use crate::harmless::SCRATCH;
use crate::programs::{EngineKind, Programs};
use crate::recording::Recording;
use crate::step::{Case, Step, SwarmUse};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_lab::{Client, Disk, Lab, Options, wait};

/// The settings of the image `base`. Its process is stopped by SIGKILL, so a stop does not race with a signal handler.
const BASE_CHANGES: &str = r#"changes=CMD ["sleep","1000"]&changes=STOPSIGNAL SIGKILL&changes=ENV PATH=/bin"#;
/// The copy of `base` in the registry has these tags. It is another image, so that a pull does not change `base`.
const REMOTE: &str = "localhost:5000/remote";
const REMOTE_TAGS: [&str; 2] = ["1", "2"];
const KEPT_NETWORKS: [&str; 3] = ["bridge", "host", "none"];
const SWARM_NETWORKS: [&str; 2] = ["ingress", "docker_gwbridge"];

pub(crate) struct Machine {
    executor: Executor,
    is_in_swarm: bool,
    base_id: Value,
    /// Dropping the lab ends the machine's processes.
    pub(crate) lab: Lab,
}

impl Machine {
    pub(crate) fn start(kind: EngineKind, programs: &Programs) -> Result<Self> {
        let lab = Lab::without_daemons(&lab_options(kind, programs))?;
        let node = lab.node(1);
        let script = data::path("machine.sh");
        let log = node.log_path();
        let [script, log, skep, docker] = [&script, &log, &programs.skep, &programs.docker].map(|path| path.display());
        let line = format!("exec sh {script} {kind:?} {SCRATCH} {skep} {docker} >> {log} 2>&1");
        let mut setup = node.spawn_beside_daemon(&["sh", "-c", &line])?;
        ensure!(setup.wait()?.success(), "the machine cannot be set up:\n{}", node.log());
        let mut executor = Executor::new(node.socket(), base_archive(programs)?)?;
        wait::until("the engine", || executor.read_version_max()).with_context(|| node.log())?;
        wait::until("the registry", || node.curl("http://localhost:5000/v2/"))?;
        let mut machine = Self { executor, is_in_swarm: false, base_id: Value::Null, lab };
        machine.fill_registry()?;
        machine.restore_images()?;
        Ok(machine)
    }

    fn fill_registry(&self) -> Result<()> {
        self.executor.call("POST", &format!("/images/create?fromSrc=-&repo=remote&{BASE_CHANGES}"), "@base")?;
        for tag in REMOTE_TAGS {
            self.executor.call("POST", &format!("/images/remote/tag?repo={REMOTE}&tag={tag}"), "")?;
            self.executor.call("POST", &format!("/images/{REMOTE}/push?tag={tag}"), "")?;
        }
        Ok(())
    }

    pub(crate) fn run(&mut self, case: &Case) -> Result<Recording> {
        if self.is_in_swarm && case.swarm != SwarmUse::Shared {
            self.leave_swarm()?;
        }
        if !self.is_in_swarm && case.swarm != SwarmUse::None {
            self.init_swarm()?;
        }
        let since = unix_time();
        self.executor.case_start.clone_from(&since);
        let results = case.steps.iter().map(|step| self.executor.run(step)).collect();
        let events = match self.executor.get(&format!("/events?since={since}&until={}", unix_time()))? {
            Value::Null => Vec::new(),
            mut body if body["lines"].is_array() => serde_json::from_value(body["lines"].take())?,
            only => vec![only],
        };
        Ok(Recording { results, events })
    }

    fn init_swarm(&mut self) -> Result<()> {
        let body = json!({ "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": self.lab.node(1).address() });
        self.executor.call("POST", "/swarm/init", &body.to_string())?;
        self.is_in_swarm = true;
        wait::until("the node", || {
            ensure!(self.executor.get("/nodes")?[0]["Status"]["State"] == "ready", "it is not ready");
            self.executor.get("/networks/ingress").map(drop)
        })
    }

    fn leave_swarm(&mut self) -> Result<()> {
        self.executor.call("POST", "/swarm/leave?force=1", "")?;
        self.is_in_swarm = false;
        wait::until("the swarm's networks to go", || self.remove_local_objects())
    }

    /// Removes what the case has created.
    pub(crate) fn reset(&mut self, case: &Case) -> Result<()> {
        let may_have_joined = case.steps.iter().any(|step| step.text.contains("/swarm/"));
        if case.swarm == SwarmUse::Own || may_have_joined {
            self.is_in_swarm = self.executor.get("/info")?["Swarm"]["LocalNodeState"] != "inactive";
        }
        if self.is_in_swarm {
            for kind in ["services", "secrets", "configs"] {
                for object in self.list(&format!("/{kind}"))? {
                    self.executor.call("DELETE", &format!("/{kind}/{}", text(&object["ID"])), "")?;
                }
            }
        }
        // Docker removes the containers of tasks in the background.
        wait::until("the case's objects to go", || {
            ensure!(!self.is_in_swarm || self.list("/tasks")?.is_empty(), "a task is left");
            self.remove_local_objects()
        })?;
        if self.is_in_swarm && case.swarm != SwarmUse::Shared {
            self.leave_swarm()?;
        }
        let changes_images = |step: &Step| ["/build", "/commit", "/images"].iter().any(|path| step.text.contains(path));
        if case.steps.iter().any(|step| step.is_write() && changes_images(step)) {
            self.restore_images()?;
        }
        Ok(())
    }

    fn remove_local_objects(&self) -> Result<()> {
        for container in self.list("/containers/json?all=1")? {
            self.executor.call("DELETE", &format!("/containers/{}?force=1&v=1", text(&container["Id"])), "")?;
        }
        for volume in self.executor.get("/volumes")?["Volumes"].as_array().into_iter().flatten() {
            self.executor.call("DELETE", &format!("/volumes/{}?force=1", text(&volume["Name"])), "")?;
        }
        for network in self.list("/networks")? {
            let name = text(&network["Name"]);
            if !(KEPT_NETWORKS.contains(&name) || self.is_in_swarm && SWARM_NETWORKS.contains(&name)) {
                self.executor.call("DELETE", &format!("/networks/{}", text(&network["Id"])), "")?;
                ensure!(network["Scope"] == "local", "the node may still have its copy of network {name}");
            }
        }
        Ok(())
    }

    /// Leaves `base` as the only image.
    fn restore_images(&mut self) -> Result<()> {
        wait::until("the case's images to go", || {
            let mut images = self.list("/images/json?all=1")?;
            images.retain(|image| image["Id"] != self.base_id || image["RepoTags"] != json!(["base:latest"]));
            // An image can be removed only after its children.
            let remove =
                |image: &Value| self.executor.call("DELETE", &format!("/images/{}?force=1", text(&image["Id"])), "");
            images.iter().map(remove).collect::<Vec<_>>().into_iter().try_for_each(|result| result.map(drop))
        })?;
        if self.list("/images/json")?.is_empty() {
            self.executor.call("POST", &format!("/images/create?fromSrc=-&repo=base&{BASE_CHANGES}"), "@base")?;
            self.base_id = self.executor.get("/images/base/json")?["Id"].take();
        }
        Ok(())
    }

    fn list(&self, target: &str) -> Result<Vec<Value>> {
        Ok(self.executor.get(target)?.as_array().cloned().unwrap_or_default())
    }
}

pub(crate) fn lab_options(kind: EngineKind, programs: &Programs) -> Options {
    Options {
        name: format!("skl{}-{}", std::process::id(), kind as u8),
        hosts: vec!["machine".into()],
        disk: Disk::Directory,
        client: Client { label: "skep", program: programs.skep.clone() },
        program: programs.skep.clone(),
        home: programs.home.clone(),
        daemon_options: Vec::new(),
        ends_with_process: true,
    }
}

/// Returns busybox's root file system with `/probe.sh`, and a file in `/data` that volumes are filled with.
pub(crate) fn base_archive(programs: &Programs) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for entry in tar::Archive::new(std::fs::File::open(&programs.busybox)?).entries()? {
        let mut entry = entry?;
        archive.append(&entry.header().clone(), &mut entry)?;
    }
    let probe = data::read_text(&data::path("probe.sh"))?;
    for (name, content) in [("probe.sh", probe.as_str()), ("data/", ""), ("data/sub/", ""), ("data/sub/file", "text\n")]
    {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(if name.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular });
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, content.as_bytes())?;
    }
    Ok(archive.into_inner()?)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
