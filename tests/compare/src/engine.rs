//! One of the two engines. It keeps its recordings on disk, so that Docker runs a case only once, and skep once per
//! build.

use crate::data;
use crate::machine::Machine;
use crate::programs::{EngineKind, Programs};
use crate::recording::Recording;
use crate::step::Case;
use anyhow::{Context, Result};
use sha2::{Digest, Sha256};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) struct Engine {
    kind: EngineKind,
    programs: Programs,
    recordings: PathBuf,
    /// Started for the first case that has no recording.
    machine: Option<Machine>,
}

impl Engine {
    /// Discards the recordings if `fresh` is set, or if the engine or the machine's setup has changed.
    pub(crate) fn new(kind: EngineKind, programs: &Programs, fresh: bool) -> Result<Self> {
        let program = match kind {
            EngineKind::Docker => programs.docker.join("usr/sbin/dockerd"),
            EngineKind::Skep => programs.skep.clone(),
        };
        let modified = fs::metadata(&program).with_context(|| program.display().to_string())?.modified()?;
        let setup = data::read_text(&data::path("probe.sh"))? + &data::read_text(&data::path("machine.sh"))?;
        let parent = programs.home.join(format!("{kind:?}"));
        let recordings = parent.join(digest(&format!("{program:?} {modified:?} {setup}")));
        if parent.exists() && (fresh || !recordings.exists()) {
            fs::remove_dir_all(&parent)?;
        }
        fs::create_dir_all(&recordings)?;
        Ok(Self { kind, programs: programs.clone(), recordings, machine: None })
    }

    pub(crate) fn record(&mut self, cases: &[Case]) -> Result<Vec<Recording>> {
        let mut reported = Instant::now();
        let mut recordings = Vec::new();
        for case in cases {
            recordings.push(self.record_case(case).with_context(|| case.name.clone())?);
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                eprintln!("{:?}: {} of {} cases, {}", self.kind, recordings.len(), cases.len(), case.name);
            }
        }
        Ok(recordings)
    }

    fn record_case(&mut self, case: &Case) -> Result<Recording> {
        let lines: Vec<&str> = case.steps.iter().map(|step| step.text.as_str()).collect();
        let file = self.recordings.join(digest(&serde_json::to_string(&(case.swarm, lines))?));
        match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            stored => return Ok(serde_json::from_slice(&stored?)?),
        }
        let mut machine = match self.machine.take() {
            Some(machine) => machine,
            None => Machine::start(self.kind, &self.programs)?,
        };
        let recording = machine.run(case)?;
        let partial = file.with_extension("partial");
        fs::write(&partial, serde_json::to_vec(&recording)?)?;
        fs::rename(partial, file)?;
        match machine.reset(case) {
            Ok(()) => self.machine = Some(machine),
            Err(error) => eprintln!("{:?} gets a new machine after {}: {error:#}", self.kind, case.name),
        }
        Ok(recording)
    }
}

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}
