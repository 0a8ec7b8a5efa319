//! Fetches large secrets and configs, which assignments reference by id only. Missing ones are downloaded in chunks in
//! the background and cached across sessions.

use crate::secret_config_files::TaskSecretsAndConfigs;
use skep_model::secret::{Config, Secret};
use skep_model::stack::variable_secret_id;
use skep_model::task::Task;
use skep_proto::codec::{DecodeError, decode};
use skep_proto::dispatcher::content_request::Wanted;
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use skep_proto::dispatcher::{Content, ContentPiece, ContentRequest};
use skep_settings::variables::pinned_versions;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Timeout for receiving each chunk of a secret or config. A broken connection is detected sooner by the transport.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum accepted size of a secret or config.
const CONTENT_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SecretOrConfigKind {
    Secret,
    Config,
}

pub(crate) type SecretOrConfigKey = (SecretOrConfigKind, String);

/// The secrets and configs that assignments reference, with their versions.
pub(crate) type SecretAndConfigVersions = BTreeMap<SecretOrConfigKey, u64>;

#[derive(Debug, Clone)]
enum SecretOrConfig {
    Secret(Arc<Secret>),
    Config(Arc<Config>),
}

impl SecretOrConfig {
    fn version(&self) -> u64 {
        match self {
            Self::Secret(secret) => secret.meta.version,
            Self::Config(config) => config.meta.version,
        }
    }
}

#[derive(Debug, Default)]
struct SecretConfigCache {
    named: SecretAndConfigVersions,
    /// The fetched secrets and configs. A fetched version can be newer than the version in the node's assignments. The
    /// newer one is used anyway, because the manager is then about to send updated assignments.
    objects: BTreeMap<SecretOrConfigKey, SecretOrConfig>,
    /// Secrets and configs that the managers no longer had when this node asked for them. They need no retry, because
    /// the next assignments will not reference them.
    gone: BTreeSet<SecretOrConfigKey>,
}

impl SecretConfigCache {
    fn has_version(&self, key: &SecretOrConfigKey, version: u64) -> bool {
        self.objects.get(key).is_some_and(|object| object.version() >= version)
    }

    fn next_key_to_fetch(&self) -> Option<SecretOrConfigKey> {
        let missing =
            self.named.iter().find(|(key, version)| !self.has_version(key, **version) && !self.gone.contains(*key));
        missing.map(|(key, _)| key.clone())
    }

    fn has_task_secrets_and_configs(&self, task: &Task) -> bool {
        let container = &task.spec.container;
        let secrets = container.secrets.iter().map(|used| (SecretOrConfigKind::Secret, used.secret_id.0.clone()));
        let configs = container.configs.iter().map(|used| (SecretOrConfigKind::Config, used.config_id.0.clone()));
        let variables = pinned_versions(&container.labels)
            .into_iter()
            .map(|(name, number)| (SecretOrConfigKind::Secret, variable_secret_id(&task.service_id, &name, number).0));
        let mut named = secrets
            .chain(variables)
            .chain(configs)
            .filter_map(|key| self.named.get(&key).map(|version| (key, *version)));
        named.all(|(key, version)| self.has_version(&key, version))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Call(#[from] Status),
    #[error("malformed content: {0}")]
    Malformed(#[from] DecodeError),
}

/// Handle to the cache of referenced and fetched secrets and configs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SecretConfigFetcher {
    known: watch::Sender<SecretConfigCache>,
    /// When the last chunk of a secret or config arrived. A recent chunk proves that the connection to the manager is
    /// alive, even if other responses are slow.
    arrival: watch::Sender<Instant>,
}

impl Default for SecretConfigFetcher {
    fn default() -> Self {
        Self { known: watch::Sender::default(), arrival: watch::Sender::new(Instant::now()) }
    }
}

impl SecretConfigFetcher {
    /// Sets the secrets and configs that the assignments reference, and drops all others from the cache.
    pub(crate) fn set_required_secrets_and_configs(&self, named: &SecretAndConfigVersions) {
        self.known.send_if_modified(|known| {
            let is_new = known.named != *named;
            if is_new {
                known.objects.retain(|key, _| named.contains_key(key));
                known.gone.clear();
                known.named.clone_from(named);
            }
            is_new
        });
    }

    /// Adds the separately fetched secrets and configs to `dependencies`, which holds those that the assignments
    /// messages carried in full.
    pub(crate) fn add_fetched_secrets_and_configs(&self, dependencies: &mut TaskSecretsAndConfigs) {
        let known = self.known.borrow();
        for (key, version) in &known.named {
            match known.objects.get(key).filter(|object| object.version() >= *version) {
                Some(SecretOrConfig::Secret(secret)) => {
                    dependencies.secrets.insert(key.1.clone(), secret.clone());
                }
                Some(SecretOrConfig::Config(config)) => {
                    dependencies.configs.insert(key.1.clone(), config.clone());
                }
                None => {}
            }
        }
    }

    /// Waits until all secrets and configs that `task` uses have been fetched.
    pub(crate) async fn wait_until_fetched(&self, task: &Task) {
        // This fails only if the sender is gone, and `self` holds one.
        let _ = self.known.subscribe().wait_for(|known| known.has_task_secrets_and_configs(task)).await;
    }

    /// Fetches the missing secrets and configs one at a time, for as long as the session lasts.
    pub(crate) async fn run_fetch_loop(
        &self,
        mut client: DispatcherClient<Channel>,
        session_id: &str,
    ) -> Result<Infallible, FetchError> {
        let mut known = self.known.subscribe();
        let mut call = None;
        loop {
            let missing = known.borrow_and_update().next_key_to_fetch();
            let Some(key) = missing else {
                // As in `wait_for`.
                let _ = known.changed().await;
                continue;
            };
            let call = match &mut call {
                Some(call) => call,
                None => call.insert(SecretConfigStream::open(&mut client, session_id).await?),
            };
            let fetched = self.fetch_secret_or_config(call, &key).await?;
            let object = match (key.0, fetched) {
                (_, None) => None,
                (SecretOrConfigKind::Secret, Some(bytes)) => Some(SecretOrConfig::Secret(Arc::new(decode(&bytes)?))),
                (SecretOrConfigKind::Config, Some(bytes)) => Some(SecretOrConfig::Config(Arc::new(decode(&bytes)?))),
            };
            self.known.send_modify(|known| match object {
                Some(object) => {
                    known.objects.insert(key, object);
                }
                None => {
                    known.gone.insert(key);
                }
            });
        }
    }

    /// Fetches one secret or config. Returns `None` if the managers no longer have it.
    async fn fetch_secret_or_config(
        &self,
        call: &mut SecretConfigStream,
        key: &SecretOrConfigKey,
    ) -> Result<Option<Vec<u8>>, Status> {
        let mut bytes = Vec::new();
        loop {
            let piece = call.request_chunk(key, bytes.len()).await?;
            self.arrival.send_replace(Instant::now());
            if piece.gone {
                return Ok(None);
            }
            bytes.extend_from_slice(&piece.data);
            if bytes.len() as u64 >= piece.total {
                return Ok(Some(bytes));
            }
            if piece.data.is_empty() || piece.total > CONTENT_BYTES_MAX {
                return Err(Status::out_of_range("a secret or config is truncated"));
            }
        }
    }

    /// Awaits the RPC `call`, and gives up with `None` once no chunk of a secret or config has arrived for
    /// `silence_max`. A fixed timeout would not do, because on a slow connection the response queues behind these
    /// downloads.
    pub(crate) async fn with_idle_timeout<T>(&self, silence_max: Duration, call: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(call);
        let begin = Instant::now();
        loop {
            let until = begin.max(*self.arrival.borrow()) + silence_max;
            match tokio::time::timeout_at(until, &mut call).await {
                Ok(response) => return Some(response),
                Err(_) if *self.arrival.borrow() + silence_max > until => {}
                Err(_) => return None,
            }
        }
    }
}

/// The bidirectional gRPC stream over which a session fetches secrets and configs.
struct SecretConfigStream {
    session_id: String,
    requests: mpsc::Sender<ContentRequest>,
    pieces: Streaming<ContentPiece>,
}

impl SecretConfigStream {
    async fn open(client: &mut DispatcherClient<Channel>, session_id: &str) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(1);
        let pieces = with_chunk_timeout(client.contents(ReceiverStream::new(receiver))).await?.into_inner();
        Ok(Self { session_id: session_id.to_owned(), requests, pieces })
    }

    async fn request_chunk(&mut self, (kind, id): &SecretOrConfigKey, has: usize) -> Result<ContentPiece, Status> {
        let content = Content { id: id.clone(), version: 0 };
        let wanted = match kind {
            SecretOrConfigKind::Secret => Wanted::Secret(content),
            SecretOrConfigKind::Config => Wanted::Config(content),
        };
        let request = ContentRequest { session_id: self.session_id.clone(), wanted: Some(wanted), offset: has as u64 };
        // If the stream is closed, the read below returns the reason.
        let _ = self.requests.send(request).await;
        let closed = || Status::unavailable("the manager closed the stream of secrets and configs");
        with_chunk_timeout(self.pieces.message()).await?.ok_or_else(closed)
    }
}

async fn with_chunk_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let response = tokio::time::timeout(CHUNK_TIMEOUT, call).await;
    response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out waiting for a chunk of a secret or config")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::service::ConfigReference;

    #[tokio::test]
    async fn a_response_may_be_late_while_bytes_arrive() {
        const MAX: Duration = Duration::from_millis(500);
        let contents = SecretConfigFetcher::default();
        let late = || tokio::time::sleep(3 * MAX);
        assert!(contents.with_idle_timeout(MAX, late()).await.is_none());
        let busy = contents.clone();
        tokio::spawn(async move {
            for _ in 0..15 {
                tokio::time::sleep(MAX / 5).await;
                busy.arrival.send_replace(Instant::now());
            }
        });
        assert!(contents.with_idle_timeout(MAX, late()).await.is_some());
        assert!(contents.with_idle_timeout(MAX, late()).await.is_none(), "it has become silent");
    }

    #[test]
    fn what_has_come_is_kept_until_it_is_changed_or_not_assigned() {
        let contents = SecretConfigFetcher::default();
        let key = |id: &str| (SecretOrConfigKind::Config, id.to_owned());
        let missing = || contents.known.borrow().next_key_to_fetch();
        let mut task = Task::default();
        Arc::make_mut(&mut task.spec).container.configs =
            vec![ConfigReference { config_id: "c".into(), ..ConfigReference::default() }];
        contents.set_required_secrets_and_configs(&[(key("c"), 4)].into());
        assert_eq!(missing(), Some(key("c")));
        assert!(!contents.known.borrow().has_task_secrets_and_configs(&task));

        let mut config = Config { id: "c".into(), ..Config::default() };
        config.meta.version = 4;
        contents
            .known
            .send_modify(|known| drop(known.objects.insert(key("c"), SecretOrConfig::Config(Arc::new(config)))));
        contents.set_required_secrets_and_configs(&[(key("c"), 4), (key("d"), 1)].into());
        assert_eq!(missing(), Some(key("d")));
        assert!(contents.known.borrow().has_task_secrets_and_configs(&task));
        let mut dependencies = TaskSecretsAndConfigs::default();
        contents.add_fetched_secrets_and_configs(&mut dependencies);
        assert!(dependencies.configs.contains_key("c") && dependencies.configs.len() == 1);

        contents.set_required_secrets_and_configs(&[(key("c"), 5)].into());
        assert_eq!(missing(), Some(key("c")), "it has new content");
        contents.set_required_secrets_and_configs(&SecretAndConfigVersions::new());
        assert!(contents.known.borrow().objects.is_empty());
    }
}
