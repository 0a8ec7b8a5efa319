//! Sends a build result to the client, as a directory or as a single file.
//!
//! A directory uses the protocol of [`crate::context_download`] with the roles reversed: we list the files, the client
//! requests them by index, and we send their contents in chunks. Both forms use the same gRPC method with different
//! message types.

use crate::context_download::{
    GO_CHARACTER, GO_DEVICE, GO_DIRECTORY, GO_LINK, GO_PIPE, GO_SETGID, GO_SETUID, GO_STICKY,
};
use crate::frontend_attributes::{BuildKitRequest, BuildOutputKind};
use crate::proto::control::SolveRequest;
use crate::proto::filesync::packet::Type;
use crate::proto::filesync::{Packet, Stat};
use crate::proto::upload::BytesMessage;
use crate::session::Session;
use crate::shared_server_state::BuildKitServer;
use crate::status_log::BuildStatusLog;
use http::uri::PathAndQuery;
use skep_build::BuiltImages;
use skep_image::MountedImages;
use skep_model::{Error, Result};
use std::collections::HashMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

const METHOD: &str = "/moby.filesync.v1.FileSend/DiffCopy";
/// Tells the client which of its outputs a transfer is for.
const OUTPUT_NUMBER_HEADER: &str = "buildkit-attachable-exporter-id";
/// Size of one file chunk, in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// Capacity of the queue of messages to the client.
const MESSAGES_MAX: usize = 64;

/// The client's end of one `--output`.
struct Destination {
    session: Session,
    output_number: usize,
}

impl BuildKitServer {
    /// Exports a build result as requested: tags it, pushes it or sends it to the client. Returns the manifest digest
    /// if the image was pushed.
    ///
    /// # Errors
    /// A registry rejects the push, or the client does not accept the files.
    pub(crate) async fn export_build_result(
        &self,
        request: &SolveRequest,
        output_number: usize,
        build: &BuildKitRequest,
        built: &BuiltImages,
        status_log: &BuildStatusLog,
    ) -> Result<Option<String>> {
        let names = &build.options.tags;
        if build.output != BuildOutputKind::Image {
            let session = self.0.sessions.wait_for_session(&request.session).await?;
            let destination = Destination { session, output_number };
            return self.send_result_to_client(&destination, built, build.output, names).await.map(|()| None);
        }
        for name in names {
            self.0.engine.image_tag(&built.image, name)?;
        }
        let pushed: &[String] = if build.push { names } else { &[] };
        self.push_all_tags(&request.session, &request.build_ref(), (built, pushed), status_log).await
    }

    /// Sends the build result to the client in the requested format.
    ///
    /// # Errors
    /// The client does not accept files, or aborts the transfer.
    async fn send_result_to_client(
        &self,
        destination: &Destination,
        built: &BuiltImages,
        output: BuildOutputKind,
        names: &[String],
    ) -> Result<()> {
        let images = self.0.engine.images();
        let archive = match output {
            BuildOutputKind::Image => return Ok(()),
            BuildOutputKind::Directory => {
                let images = images.clone();
                let built = built.images.clone();
                let files = tokio::task::spawn_blocking(move || images.mount_images(&built)).await;
                let files = files.map_err(|e| Error::internal(format!("inspect the build result: {e}")))??;
                return send_directory(destination, files).await;
            }
            BuildOutputKind::Tar => images.mount_images(&built.images)?.into_tar_stream()?,
            BuildOutputKind::Archive => images.save_with_tag_overrides(&built.images, names).await?,
        };
        send_file(destination, archive).await
    }
}

async fn open_export_stream<T, U>(destination: &Destination, messages: mpsc::Receiver<T>) -> Result<Streaming<U>>
where
    T: prost::Message + Send + Sync + 'static,
    U: prost::Message + Default + Send + Sync + 'static,
{
    let session = &destination.session;
    if !session.supports_method(METHOD) {
        return Err(Error::invalid("the client's session does not accept files"));
    }
    let mut client = tonic::client::Grpc::new(session.channel.clone());
    client.ready().await.map_err(|e| Error::internal(format!("the client's session: {e}")))?;
    let codec: ProstCodec<T, U> = ProstCodec::default();
    let mut request = Request::new(ReceiverStream::new(messages));
    request.metadata_mut().insert(OUTPUT_NUMBER_HEADER, destination.output_number.into());
    let outcome = client.streaming(request, PathAndQuery::from_static(METHOD), codec).await;
    Ok(outcome.map_err(|status| export_error(&status))?.into_inner())
}

fn export_error(status: &Status) -> Error {
    Error::invalid(format!("the client rejected the build result: {}", status.message()))
}

fn transfer_aborted_error<T>(_: T) -> Error {
    Error::invalid("the client stopped receiving the build result")
}

async fn send_file(destination: &Destination, mut archive: impl AsyncRead + Send + Unpin + 'static) -> Result<()> {
    let (sender, messages) = mpsc::channel(MESSAGES_MAX);
    let sending = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let count = archive.read(&mut buffer).await?;
            if count == 0 {
                return Ok(());
            }
            // The client reports the reason in its response.
            if sender.send(BytesMessage { data: buffer[..count].to_vec() }).await.is_err() {
                return Ok(());
            }
        }
    };
    let taking = async {
        let mut responses: Streaming<BytesMessage> = open_export_stream(destination, messages).await?;
        while responses.message().await.map_err(|status| export_error(&status))?.is_some() {}
        Ok(())
    };
    let (sent, taken): (Result<()>, Result<()>) = tokio::join!(sending, taking);
    taken.and(sent)
}

async fn send_directory(destination: &Destination, files: MountedImages) -> Result<()> {
    let roots: Vec<(String, PathBuf)> =
        files.root_dirs().map(|(directory, path)| (directory.to_owned(), path)).collect();
    let list = move || {
        roots.iter().map(|(directory, root)| list_files_recursively(directory, root)).collect::<Result<Vec<_>>>()
    };
    let listed = tokio::task::spawn_blocking(list).await.map_err(|e| Error::internal(e.to_string()))??;
    let (stats, paths): (Vec<Stat>, Vec<PathBuf>) = listed.into_iter().flatten().unzip();
    let (sender, messages) = mpsc::channel(MESSAGES_MAX);
    let listed = sender.clone();
    let listing = async move {
        for stat in stats {
            let packet = Packet { r#type: Type::Stat.into(), stat: Some(stat), ..Packet::default() };
            listed.send(packet).await.map_err(transfer_aborted_error)?;
        }
        listed.send(new_packet(Type::Stat, 0, Vec::new())).await.map_err(transfer_aborted_error)
    };
    let serving = async {
        let mut asked: Streaming<Packet> = open_export_stream(destination, messages).await?;
        while let Some(from_client) = asked.message().await.map_err(|status| export_error(&status))? {
            match from_client.r#type() {
                Type::Req => {
                    let path = paths.get(from_client.id as usize).ok_or_else(|| transfer_aborted_error(()))?;
                    send_file_content(path, from_client.id, &sender).await?;
                }
                Type::Fin => {
                    // The client may have disconnected already.
                    let _ = sender.send(new_packet(Type::Fin, 0, Vec::new())).await;
                    return Ok(());
                }
                Type::Err => {
                    return Err(Error::invalid(format!(
                        "the client rejected the build result: {}",
                        String::from_utf8_lossy(&from_client.data)
                    )));
                }
                Type::Stat | Type::Data => {}
            }
        }
        Err(transfer_aborted_error(()))
    };
    let (listed, served): (Result<()>, Result<()>) = tokio::join!(listing, serving);
    drop(files);
    served.and(listed)
}

fn new_packet(kind: Type, id: u32, data: Vec<u8>) -> Packet {
    Packet { r#type: kind.into(), id, data, ..Packet::default() }
}

async fn send_file_content(path: &Path, id: u32, sender: &mpsc::Sender<Packet>) -> Result<()> {
    let opened = std::fs::File::options().read(true).custom_flags(libc::O_NOFOLLOW).open(path);
    let mut file = tokio::fs::File::from_std(opened?);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut buffer).await?;
        // An empty chunk marks the end of the file.
        sender.send(new_packet(Type::Data, id, buffer[..count].to_vec())).await.map_err(transfer_aborted_error)?;
        if count == 0 {
            return Ok(());
        }
    }
}

/// Lists all files below `root`, each as the metadata to send to the client and its local path. The paths in the
/// metadata are prefixed with `directory`. Parents precede their children and siblings are sorted by name, as the
/// client requires.
fn list_files_recursively(directory: &str, root: &Path) -> Result<Vec<(Stat, PathBuf)>> {
    let mut stats = Vec::new();
    let mut links: HashMap<(u64, u64), String> = HashMap::new();
    // If `directory` is not empty, the root itself is listed under that name.
    for entry in skep_fs::walk_tree(root).min_depth(usize::from(directory.is_empty())).sort_by_file_name() {
        let entry = entry.map_err(|e| Error::internal(format!("list the result: {e}")))?;
        let metadata = entry.path().symlink_metadata().map_err(|e| Error::internal(format!("list the result: {e}")))?;
        let below = entry.path().strip_prefix(root).unwrap_or_else(|_| entry.path());
        let path = if entry.depth() == 0 { PathBuf::from(directory) } else { Path::new(directory).join(below) };
        let path = path
            .to_str()
            .ok_or_else(|| Error::invalid(format!("{} is not valid UTF-8: use -o type=tar", path.display())))?;
        let Some(kind) = go_file_type_bits(metadata.file_type()) else { continue };
        let mut stat = Stat {
            path: path.to_owned(),
            mode: kind | to_go_permission_bits(metadata.mode()),
            uid: metadata.uid(),
            gid: metadata.gid(),
            size: if kind == 0 { i64::try_from(metadata.len()).unwrap_or(i64::MAX) } else { 0 },
            mod_time: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
            ..Stat::default()
        };
        if kind == GO_LINK {
            let link = std::fs::read_link(entry.path())?;
            stat.linkname = link.to_string_lossy().into_owned();
        }
        if kind & GO_DEVICE != 0 {
            stat.devmajor = i64::from(libc::major(metadata.rdev()));
            stat.devminor = i64::from(libc::minor(metadata.rdev()));
        }
        if kind == 0 && metadata.nlink() > 1 {
            match links.get(&(metadata.dev(), metadata.ino())) {
                Some(first) => (stat.linkname, stat.size) = (first.clone(), 0),
                None => {
                    links.insert((metadata.dev(), metadata.ino()), path.to_owned());
                }
            }
        }
        stats.push((stat, entry.into_path()));
    }
    Ok(stats)
}

/// Returns Go's `fs.FileMode` bits for a file type: 0 for a regular file, `None` for a socket.
fn go_file_type_bits(kind: std::fs::FileType) -> Option<u32> {
    Some(match kind {
        kind if kind.is_dir() => GO_DIRECTORY,
        kind if kind.is_symlink() => GO_LINK,
        kind if kind.is_fifo() => GO_PIPE,
        kind if kind.is_char_device() => GO_DEVICE | GO_CHARACTER,
        kind if kind.is_block_device() => GO_DEVICE,
        kind if kind.is_socket() => return None,
        _ => 0,
    })
}

fn to_go_permission_bits(mode: u32) -> u32 {
    let special = [(0o4000, GO_SETUID), (0o2000, GO_SETGID), (0o1000, GO_STICKY)];
    let special = special.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, go)| go);
    special.fold(mode & 0o777, |all, bit| all | bit)
}
