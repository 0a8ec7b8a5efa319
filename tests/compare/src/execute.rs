//! Runs steps against one engine.

use crate::decode::decode;
use crate::http::Client;
use crate::step::{Action, Mode, NEWEST, Request, Step};
use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use skep_lab::wait;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What has not happened after this time is recorded as not happening.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const UPDATE_TRIES_MAX: usize = 5;
/// The last line that `probe.sh` prints.
const PROBE_END: &str = "end=\n";

pub(crate) struct Executor {
    client: Client,
    /// The newest version that the engine serves. A released skep is asked at that one instead of a later one.
    pub(crate) version_max: u32,
    /// The value of `${start}`.
    pub(crate) case_start: String,
    base_archive: Vec<u8>,
    previous_body: Vec<u8>,
    created_id: String,
}

impl Executor {
    pub(crate) fn new(socket: String, base_archive: Vec<u8>) -> Result<Self> {
        let client = Client::new(socket)?;
        Ok(Self {
            client,
            version_max: NEWEST,
            case_start: unix_time(),
            base_archive,
            previous_body: Vec::new(),
            created_id: String::new(),
        })
    }

    /// Returns the step's result. A broken connection or a timeout is a result too.
    pub(crate) fn run(&mut self, step: &Step) -> Value {
        let result = match &step.action {
            Action::Request(request) => self.request(step.version, request),
            Action::Exec { container, script } => self.exec(container, script),
            Action::Probe { container } => self.probe(container),
            Action::Tasks { service } => self.settle_tasks(service),
            Action::Await { lookup, value } => Ok(self.await_value(lookup, value)),
        };
        result.unwrap_or_else(|error| json!({ "failure": error.to_string() }))
    }

    /// Sends a request at the newest version, and returns the body of a successful response.
    pub(crate) fn call(&self, method: &str, target: &str, body: &str) -> Result<Value> {
        let target = format!("/v1.{}{target}", self.version_max.min(NEWEST));
        let response = self.client.send(method, &target, self.encode_body(body)?, Mode::Plain)?;
        let mut result = decode(&response);
        ensure!(response.status.is_success(), anyhow::anyhow!("{result}").context(response.status));
        Ok(result["body"].take())
    }

    pub(crate) fn get(&self, target: &str) -> Result<Value> {
        self.call("GET", target, "")
    }

    pub(crate) fn read_version_max(&mut self) -> Result<()> {
        let response = decode(&self.client.send("GET", "/version", Vec::new(), Mode::Plain)?);
        let version = response["body"]["ApiVersion"].as_str().and_then(|version| version.strip_prefix("1."));
        self.version_max = version.context("the engine names no version of the API")?.parse()?;
        Ok(())
    }

    /// The swarm may change an object between the lookup of its version and the update, which is then repeated.
    fn request(&mut self, version: u32, request: &Request) -> Result<Value> {
        for _ in 1..UPDATE_TRIES_MAX {
            let result = self.request_once(version, request)?;
            let is_outdated = result["body"]["message"].as_str().is_some_and(|text| text.contains("out of sequence"));
            if !is_outdated || !request.target.contains("/Version/Index}") {
                return Ok(result);
            }
        }
        self.request_once(version, request)
    }

    fn request_once(&mut self, version: u32, request: &Request) -> Result<Value> {
        let target = format!("/v1.{}{}", version.min(self.version_max), self.substitute(&request.target));
        let body = self.encode_body(&self.substitute(&request.body))?;
        let response = self.client.send(&request.method, &target, body, request.mode)?;
        let result = decode(&response);
        if request.method == "POST"
            && let Some(id) = result["body"]["Id"].as_str().or_else(|| result["body"]["ID"].as_str())
        {
            self.created_id = id.to_owned();
        }
        if response.status.is_success() {
            self.wait_for_recorded_exit(&target);
        }
        self.previous_body = response.body;
        Ok(result)
    }

    /// Docker responds to a kill or a stop before its list of containers shows the exit. An inspection waits for the
    /// container's lock, which Docker holds until then.
    fn wait_for_recorded_exit(&self, target: &str) {
        let path = target.split_once('?').map_or(target, |(path, _query)| path);
        if let [_, _version, "containers", container, "kill" | "stop"] = path.split('/').collect::<Vec<_>>()[..] {
            // The container may have removed itself.
            let _gone = self.get(&format!("/containers/{container}/json"));
        }
    }

    fn substitute(&self, text: &str) -> String {
        let mut text = text.replace("${created}", &self.created_id);
        text = text.replace("${start}", &self.case_start).replace("${now}", &unix_time());
        while let Some(start) = text.find("${/")
            && let Some(length) = text[start..].find('}')
        {
            // The step goes on with an object that does not exist, which both engines must refuse.
            let lookup = &text[start + 2..start + length];
            let missing = if lookup.ends_with("/Index") { json!(0) } else { json!("nosuch") };
            let value = self.look_up(lookup).unwrap_or(missing);
            text.replace_range(start..=start + length, &value.as_str().map_or_else(|| value.to_string(), Into::into));
        }
        text
    }

    fn look_up(&self, lookup: &str) -> Result<Value> {
        let (target, pointer) = lookup.split_once('#').unwrap_or((lookup, ""));
        Ok(self.get(target)?.pointer(pointer).cloned().unwrap_or_default())
    }

    fn encode_body(&self, body: &str) -> Result<Vec<u8>> {
        if let Some(files) = body.strip_prefix("@files ") {
            return pack_files(&serde_json::from_str(files)?);
        }
        Ok(match body {
            "@base" => self.base_archive.clone(),
            "@previous" => self.previous_body.clone(),
            json => json.into(),
        })
    }

    fn exec(&self, container: &str, script: &str) -> Result<Value> {
        let config = json!({ "Cmd": ["sh", "-c", script], "AttachStdout": true, "AttachStderr": true });
        let created = self.call("POST", &format!("/containers/{container}/exec"), &config.to_string())?;
        let id = created["Id"].as_str().context("an exec has no id")?;
        let output = self.call("POST", &format!("/exec/{id}/start"), "{}")?;
        Ok(json!({ "output": output, "code": self.look_up(&format!("/exec/{id}/json#/ExitCode"))? }))
    }

    /// Returns the facts that the container has printed, by name.
    fn probe(&self, container: &str) -> Result<Value> {
        let container = self.substitute(container);
        let output = wait::within(SETTLE_TIMEOUT, "the probe", || {
            let is_running = self.look_up(&format!("/containers/{container}/json#/State/Running"));
            let Ok(logs) = self.get(&format!("/containers/{container}/logs?stdout=1")) else { return Ok(None) };
            let output =
                logs["stdout"].as_str().or_else(|| logs["text"].as_str()).unwrap_or_default().replace('\r', "");
            ensure!(output.ends_with(PROBE_END) || is_running? == false, "it has not finished");
            Ok(Some(output))
        })?;
        let mut facts = Map::new();
        for line in output.context("the container has no log")?.lines() {
            let (name, value) = line.split_once('=').unwrap_or(("other", line));
            let values = facts.entry(name).or_insert_with(|| json!([]));
            values.as_array_mut().expect("facts are lists").push(value.into());
        }
        Ok(facts.into())
    }

    /// Waits until the service's tasks run, or until one has ended or cannot be placed. Returns their states.
    fn settle_tasks(&self, service: &str) -> Result<Value> {
        let filters = json!({ "name": [service] });
        self.scale_up(service)?;
        // A job may have nothing to do. A global service wants no task until the swarm has planned it.
        let is_job = self.look_up(&format!("/services/{service}#/JobStatus")).is_ok_and(|status| status.is_object());
        wait::within(SETTLE_TIMEOUT, "the tasks", || {
            let desired =
                self.look_up(&format!("/services?status=1&filters={filters}#/0/ServiceStatus/DesiredTasks"))?;
            let tasks = self.get(&format!("/tasks?filters={}", json!({ "service": [service] })))?;
            let mut running = 0;
            for task in tasks.as_array().into_iter().flatten() {
                match task["Status"]["State"].as_str() {
                    Some("running") if task["DesiredState"] == "complete" => return Ok(json!({ "tasks": "job runs" })),
                    Some("running") if task["DesiredState"] == "running" => running += 1,
                    Some("failed" | "rejected") => return Ok(json!({ "tasks": "fail" })),
                    Some("complete") => return Ok(json!({ "tasks": "complete" })),
                    Some("pending") if task["Status"]["Err"].is_string() => return Ok(json!({ "tasks": "pending" })),
                    Some("shutdown") => {}
                    state => anyhow::bail!("a task is {state:?}"),
                }
            }
            ensure!((is_job || running > 0) && desired == running, "{running} of {desired} run");
            Ok(json!({ "tasks": running }))
        })
    }

    fn scale_up(&self, service: &str) -> Result<()> {
        self.get(&format!("/services/{service}"))?;
        // The allocation of addresses changes the version of a new service.
        wait::within(SETTLE_TIMEOUT, "the update", || {
            let mut present = self.get(&format!("/services/{service}"))?;
            if let Some(replicas) = present.pointer_mut("/Spec/Mode/Replicated/Replicas").filter(|count| **count == 0) {
                *replicas = 1.into();
                let target = format!("/services/{service}/update?version={}", present["Version"]["Index"]);
                self.call("POST", &target, &present["Spec"].to_string())?;
            }
            Ok(())
        })
    }

    fn await_value(&self, lookup: &str, wanted: &Value) -> Value {
        let reached = wait::within(SETTLE_TIMEOUT, lookup, || {
            // A missing object counts as `null`.
            ensure!(self.look_up(&self.substitute(lookup)).unwrap_or_default() == *wanted, "another value");
            Ok(())
        });
        json!({ "reached": reached.is_ok() })
    }
}

pub(crate) fn unix_time() -> String {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

/// Packs a tar archive. A name that ends with a slash is a directory.
fn pack_files(files: &Map<String, Value>) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let content = content.as_str().context("a file's content is text")?;
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(if name.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular });
        header.set_mode(0o755);
        header.set_uid(12);
        header.set_gid(34);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, content.as_bytes())?;
    }
    Ok(archive.into_inner()?)
}
