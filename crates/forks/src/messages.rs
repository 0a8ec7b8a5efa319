//! What the leader and a node exchange. The leader sends a [`Job`], and the node replies to each stage with its result.
//!
//! A snapshot has three stages: prepared, paused and installed. The leader lets the next one begin only when all nodes
//! have reached the previous one. So there is an instant at which all containers are paused, and each snapshot has that
//! instant's data. A node whose connection ends resumes its containers at once.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_framing::{read_frame, write_frame};
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::{Error, Result, Timestamp};
use skep_node_client::{Connection, NodeClient};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// The endpoint of a node whose upgraded connection carries one job.
pub const NODE_PATH: &str = "/skep/forks/job";
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(crate) enum Job {
    Snapshot {
        fork_id: String,
        volumes: Vec<NewVolume>,
    },
    /// Creates the volumes into which backups are restored.
    CreateEmpty {
        fork_id: String,
        volumes: Vec<NewVolume>,
        /// The disk must have room for these.
        backup_bytes: u64,
    },
    /// Removes the fork's volumes, and the names of its builds.
    Remove {
        fork_id: String,
        name: String,
        /// The ordinary stacks whose names begin like those of the fork's objects. Their builds stay.
        other_stacks: BTreeSet<String>,
    },
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NewVolume {
    pub(crate) source: String,
    pub(crate) source_created: Timestamp,
    /// The services of the source that mount it.
    pub(crate) source_services: Vec<String>,
    /// Where the first of them mounts it.
    pub(crate) target: String,
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
}

/// The result of a stage.
pub(crate) type Reply = std::result::Result<(), String>;

/// The leader's end of a job.
pub(crate) struct NodeJob<'a> {
    control: &'a ControlApi,
    node: &'a NodeId,
    connection: Connection,
}

impl<'a> NodeJob<'a> {
    /// Sends `job`, and waits for its first stage.
    pub(crate) async fn begin(control: &'a ControlApi, node: &'a NodeId, job: &Job) -> Result<Self> {
        let client = NodeClient::new(control, node);
        let connection = client.connect(NODE_PATH, &[]).await.map_err(|error| client.name_in_error(error))?;
        let mut begun = Self { control, node, connection };
        begun.exchange(job).await?;
        Ok(begun)
    }

    /// Lets the next stage begin, and waits for it.
    pub(crate) async fn proceed(&mut self) -> Result<()> {
        self.exchange(&()).await
    }

    async fn exchange(&mut self, message: &(impl Serialize + Sync)) -> Result<()> {
        let Self { control, node, connection } = self;
        let exchange = async {
            // A node that has given up has sent its reason before.
            let sent = send(connection, message).await;
            receive::<Reply>(connection).await?.map_err(Error::conflict).and(sent)
        };
        // A copy has no time limit, and the connection to a lost machine may stay open.
        let lost = async {
            while !control.is_node_down(node) {
                tokio::time::sleep(NODE_POLL_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            result = exchange => result,
            () = lost => Err(Error::conflict("it is down: try again when it is back")),
        };
        result.map_err(|error| NodeClient::new(control, node).name_in_error(error))
    }
}

pub(crate) async fn send(to: &mut (impl AsyncWrite + Unpin), message: &(impl Serialize + Sync)) -> Result<()> {
    write_frame(to, &serde_json::to_vec(message).map_err(broken)?).await.map_err(broken)
}

pub(crate) async fn receive<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> Result<T> {
    serde_json::from_slice(&read_frame(from, MESSAGE_BYTES_MAX).await.map_err(broken)?).map_err(broken)
}

fn broken(reason: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("the connection for the fork's volumes has failed: {reason}"))
}
