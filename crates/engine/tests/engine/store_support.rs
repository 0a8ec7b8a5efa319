//! Shared by the image tests.

use skep_image::ImageStore;
use skep_image::progress::{Progress, ProgressSender};
use skep_model::Timestamp;
use skep_model::container::ContainerConfig;
use skep_registry::RegistrySettings;
use std::path::Path;
use tokio::task::JoinHandle;

pub(crate) async fn open(data_root: &Path) -> ImageStore {
    let registries = RegistrySettings {
        insecure: Vec::new(),
        mirrors: Vec::new(),
        certificates: data_root.join("certs.d"),
        transfers: Default::default(),
    };
    ImageStore::open(data_root, registries).await.unwrap()
}

pub(crate) fn tar_of(files: &[(&str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, data) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(data.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, name, data.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

pub(crate) async fn import(store: &ImageStore, tar: Vec<u8>, name: &str) -> String {
    let tar = std::io::Cursor::new(tar);
    store.import(tar, Some(name), "Imported from -", ContainerConfig::default(), Timestamp(1), None).await.unwrap()
}

/// Collects progress as text lines until the sender is dropped.
pub(crate) fn listen() -> (ProgressSender, JoinHandle<Vec<String>>) {
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1024);
    let lines = tokio::spawn(async move {
        let mut lines = Vec::new();
        while let Some(progress) = receiver.recv().await {
            lines.push(match progress {
                Progress::Stream(text) => text.trim_end().to_owned(),
                Progress::Status { id: Some(id), status, .. } => format!("{id}: {status}"),
                Progress::Status { id: None, status, .. } => status,
                Progress::ImageId(id) => id,
                Progress::Images(ids) => ids.join(" "),
                Progress::Pushed { tag, digest, .. } => format!("pushed {tag} {digest}"),
                Progress::Build(event) => format!("{event:?}"),
            });
        }
        lines
    });
    (sender, lines)
}
