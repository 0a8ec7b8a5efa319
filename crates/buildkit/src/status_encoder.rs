//! Converts build events to BuildKit status messages. Pure.

use crate::proto::control::{StatusResponse, Timestamp as WireTimestamp, Vertex, VertexLog, VertexStatus};
use prost::Message;
use sha2::{Digest, Sha256};
use skep_build::BuildEvent;
use skep_model::Timestamp;
use std::collections::BTreeMap;

const NANOSECONDS: i64 = 1_000_000_000;
/// Status texts that end a layer's transfer.
const LAYER_DONE_STATUSES: [&str; 4] = ["Pull complete", "Already exists", "Pushed", "Layer already exists"];

/// Converts build events to BuildKit status messages. It remembers each started step, because every later message about
/// the step must repeat details such as its name and start time.
#[derive(Debug)]
pub struct StatusEncoder {
    /// The build's name, hashed into step digests to make them unique across builds.
    build: String,
    steps: BTreeMap<u32, Vertex>,
    transfers: BTreeMap<(u32, String), WireTimestamp>,
}

impl StatusEncoder {
    /// Creates an encoder for the status messages of the named build.
    #[must_use]
    pub fn new(build: &str) -> Self {
        Self { build: build.to_owned(), steps: BTreeMap::new(), transfers: BTreeMap::new() }
    }

    /// Converts an event to a status message.
    pub fn event_to_status(&mut self, event: &BuildEvent) -> StatusResponse {
        let mut message = StatusResponse::default();
        match event {
            BuildEvent::Started { step, name, at } => {
                let vertex = Vertex {
                    digest: self.step_digest(*step),
                    name: name.clone(),
                    started: Some(to_proto_timestamp(*at)),
                    ..Vertex::default()
                };
                self.steps.insert(*step, vertex.clone());
                message.vertexes.push(vertex);
            }
            BuildEvent::Log { step, is_error, data, at } => message.logs.push(VertexLog {
                vertex: self.step_digest(*step),
                timestamp: Some(to_proto_timestamp(*at)),
                stream: if *is_error { 2 } else { 1 },
                msg: data.clone(),
            }),
            BuildEvent::Transfer { step, id, what, current, total, at } => {
                let at = to_proto_timestamp(*at);
                let started = *self.transfers.entry((*step, id.clone())).or_insert(at);
                let count = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
                message.statuses.push(VertexStatus {
                    id: format!("{} {id}", what.to_lowercase()),
                    vertex: self.step_digest(*step),
                    name: String::new(),
                    current: count(*current),
                    total: count(*total),
                    timestamp: Some(at),
                    started: Some(started),
                    completed: LAYER_DONE_STATUSES.contains(&what.as_str()).then_some(at),
                });
            }
            BuildEvent::Finished { step, cached, error, at } => {
                let mut vertex = self.steps.remove(step).unwrap_or_default();
                vertex.cached = *cached;
                vertex.completed = Some(to_proto_timestamp(*at));
                vertex.error.clone_from(error);
                message.vertexes.push(vertex);
            }
        }
        message
    }

    /// Converts an event to a protobuf-encoded status message.
    pub fn event_to_protobuf(&mut self, event: &BuildEvent) -> Vec<u8> {
        self.event_to_status(event).encode_to_vec()
    }

    fn step_digest(&self, step: u32) -> String {
        format!("sha256:{}", hex::encode(Sha256::digest(format!("{} {step}", self.build))))
    }
}

/// Converts a timestamp to its protobuf form.
pub(crate) fn to_proto_timestamp(at: Timestamp) -> WireTimestamp {
    let nanos = i32::try_from(at.0.rem_euclid(NANOSECONDS)).unwrap_or_default();
    WireTimestamp { seconds: at.0.div_euclid(NANOSECONDS), nanos }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finished_step_repeats_how_it_began() {
        let mut tracer = StatusEncoder::new("b");
        let started = BuildEvent::Started { step: 1, name: "[1/1] FROM x".into(), at: Timestamp(1_500_000_000) };
        let first = tracer.event_to_status(&started).vertexes.remove(0);
        assert_eq!(first.started, Some(WireTimestamp { seconds: 1, nanos: 500_000_000 }));
        let ended = BuildEvent::Finished { step: 1, cached: true, error: "no".into(), at: Timestamp(2) };
        let last = tracer.event_to_status(&ended).vertexes.remove(0);
        assert_eq!((last.digest, last.name, last.started), (first.digest, first.name, first.started));
        assert!(last.cached && last.error == "no" && last.completed.is_some());
    }

    #[test]
    fn steps_of_two_builds_have_different_names() {
        let log = BuildEvent::Log { step: 1, is_error: true, data: b"x".to_vec(), at: Timestamp(1) };
        let one = StatusEncoder::new("a").event_to_status(&log);
        let two = StatusEncoder::new("b").event_to_status(&log);
        assert_ne!(one.logs[0].vertex, two.logs[0].vertex);
        assert_eq!(one.logs[0].stream, 2);
    }
}
