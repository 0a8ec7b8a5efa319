//! Downloads a directory from the client as a tar stream, using BuildKit's `DiffCopy` protocol.
//!
//! The client first lists its files, with one packet per file and then an empty packet. The daemon then requests the
//! files by index. Several requests are outstanding at a time, so the contents arrive in interleaved chunks.

use crate::proto::filesync::file_sync_client::FileSyncClient;
use crate::proto::filesync::packet::Type;
use crate::proto::filesync::{Packet, Stat};
use crate::session::Session;
use bytes::Bytes;
use skep_model::{Error, Result};
use std::collections::{HashMap, VecDeque};
use std::io::{self, BufWriter, Read, Write};
use tokio::io::{AsyncRead, DuplexStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::SyncIoBridge;
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue, MetadataMap};
use tonic::{Request, Streaming};

const METHOD: &str = "/moby.filesync.v1.FileSync/DiffCopy";
/// Maximum number of files in one client directory.
const FILES_MAX: usize = 2_000_000;
/// Maximum number of bytes requested but not yet written to the tar stream.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Capacity of the queue of one file's chunks waiting to be written.
const CHUNKS_MAX: usize = 64;
/// Capacity of the queue of entries waiting to be written to the tar stream.
const ENTRIES_MAX: usize = 64;
/// Buffer size of the pipe between the tar writer and its reader.
const PIPE_BYTES: usize = 256 << 10;
/// Maximum size of a client message, which holds a file chunk or one file's metadata.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The bit of Go's `fs.FileMode` that marks a directory.
pub(crate) const GO_DIRECTORY: u32 = 1 << 31;
pub(crate) const GO_LINK: u32 = 1 << 27;
pub(crate) const GO_DEVICE: u32 = 1 << 26;
pub(crate) const GO_PIPE: u32 = 1 << 25;
const GO_SOCKET: u32 = 1 << 24;
pub(crate) const GO_SETUID: u32 = 1 << 23;
pub(crate) const GO_SETGID: u32 = 1 << 22;
pub(crate) const GO_CHARACTER: u32 = 1 << 21;
pub(crate) const GO_STICKY: u32 = 1 << 20;

/// Selects a client directory and the files to fetch from it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientFilesToFetch {
    /// The directory's name in the session, such as `context` or `dockerfile`.
    pub(crate) directory: String,
    pub(crate) include: Vec<String>,
    pub(crate) exclude: Vec<String>,
}

/// Streams a client directory as a tar archive. Transfer failures surface as read errors.
pub(crate) async fn download_as_tar(session: &Session, wanted: ClientFilesToFetch) -> Result<TarReader> {
    let (ask, packets) = start_file_transfer(session, wanted).await?;
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let (entries, to_write) = mpsc::channel(ENTRIES_MAX);
    let (failed, failure) = mpsc::channel(1);
    let receiving = failed.clone();
    tokio::spawn(async move {
        if let Err(error) = receive_files(ask, packets, entries).await {
            // Only the first error is reported to the reader.
            let _ = receiving.try_send(error);
        }
    });
    let bridge = SyncIoBridge::new(writer);
    skep_fs::dedicated_thread::spawn("build-context", move || {
        if let Err(error) = write_tar(bridge, to_write) {
            // Fails only if the build has stopped reading, or already has an error to report.
            let _ = failed.try_send(Error::from(error));
        }
    })?;
    Ok(TarReader { reader, failure, error: None })
}

/// Downloads the regular files of a small client directory into memory, keyed by path.
pub(crate) async fn download_dir_to_memory(
    session: &Session,
    wanted: ClientFilesToFetch,
    bytes_max: u64,
) -> Result<HashMap<String, Vec<u8>>> {
    let (ask, mut packets) = start_file_transfer(session, wanted).await?;
    let stats = receive_file_list(&mut packets).await?;
    let mut files = HashMap::new();
    let mut left = bytes_max;
    for (number, stat) in stats.iter().enumerate().filter(|(_, stat)| is_regular_file(stat)) {
        let mut content = Vec::new();
        if stat.size > 0 {
            let id = u32::try_from(number).unwrap_or(u32::MAX);
            send_packet(&ask, Type::Req, id).await?;
            loop {
                let packet = next_packet(&mut packets).await?;
                if packet.data.is_empty() {
                    break;
                }
                left = left
                    .checked_sub(packet.data.len() as u64)
                    .ok_or_else(|| Error::invalid(format!("{} is larger than {bytes_max} bytes", stat.path)))?;
                content.extend_from_slice(&packet.data);
            }
        }
        files.insert(stat.path.clone(), content);
    }
    finish_transfer(&ask, &mut packets).await?;
    Ok(files)
}

type FileRequestSender = mpsc::Sender<Packet>;

async fn start_file_transfer(
    session: &Session,
    wanted: ClientFilesToFetch,
) -> Result<(FileRequestSender, Streaming<Packet>)> {
    if !session.supports_method(METHOD) {
        return Err(Error::invalid("the client's session offers no files"));
    }
    let (ask, asked) = mpsc::channel(ENTRIES_MAX);
    let mut request = Request::new(ReceiverStream::new(asked));
    let metadata = request.metadata_mut();
    append_grpc_metadata(metadata, "dir-name", &[wanted.directory])?;
    append_grpc_metadata(metadata, "include-patterns", &wanted.include)?;
    append_grpc_metadata(metadata, "exclude-patterns", &wanted.exclude)?;
    let mut client = FileSyncClient::new(session.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let packets = client.diff_copy(request).await.map_err(transfer_error)?.into_inner();
    Ok((ask, packets))
}

/// Appends `values` to gRPC metadata under `key`. If any is not ASCII, all are URL-encoded and `KEY-encoded` is set.
fn append_grpc_metadata(metadata: &mut MetadataMap, key: &str, values: &[String]) -> Result<()> {
    let is_encoded = values.iter().any(|value| !value.is_ascii());
    let key_of = |name: String| {
        AsciiMetadataKey::from_bytes(name.as_bytes()).map_err(|_| Error::internal("invalid gRPC metadata key"))
    };
    for value in values {
        let text: String = match is_encoded {
            true => url::form_urlencoded::byte_serialize(value.as_bytes()).collect(),
            false => value.clone(),
        };
        let text = AsciiMetadataValue::try_from(text.as_str())
            .map_err(|_| Error::invalid(format!("a pattern with control characters: {value:?}")))?;
        metadata.append(key_of(key.to_owned())?, text);
    }
    if is_encoded {
        metadata.append(key_of(format!("{key}-encoded"))?, AsciiMetadataValue::from_static("1"));
    }
    Ok(())
}

async fn receive_file_list(packets: &mut Streaming<Packet>) -> Result<Vec<Stat>> {
    let mut stats = Vec::new();
    loop {
        let packet = next_packet(packets).await?;
        match (packet.r#type(), packet.stat) {
            (Type::Stat, Some(stat)) if stats.len() < FILES_MAX => stats.push(stat),
            (Type::Stat, Some(_)) => return Err(Error::invalid(format!("more than {FILES_MAX} files"))),
            (Type::Stat, None) => return Ok(stats),
            _ => return Err(Error::invalid("the client sent content it was not asked for")),
        }
    }
}

async fn next_packet(packets: &mut Streaming<Packet>) -> Result<Packet> {
    let packet = packets.message().await.map_err(transfer_error)?;
    let packet = packet.ok_or_else(|| Error::invalid("the client stopped sending files"))?;
    if packet.r#type() == Type::Err {
        return Err(Error::invalid(format!("error from sender: {}", String::from_utf8_lossy(&packet.data))));
    }
    Ok(packet)
}

async fn send_packet(ask: &FileRequestSender, kind: Type, id: u32) -> Result<()> {
    let packet = Packet { r#type: kind.into(), id, ..Packet::default() };
    ask.send(packet).await.map_err(|_| Error::invalid("the client's session is closed"))
}

/// Sends `Fin` to end the transfer and waits for the client's `Fin`.
async fn finish_transfer(ask: &FileRequestSender, packets: &mut Streaming<Packet>) -> Result<()> {
    send_packet(ask, Type::Fin, 0).await?;
    while let Some(packet) = packets.message().await.map_err(transfer_error)? {
        if packet.r#type() == Type::Fin {
            break;
        }
    }
    Ok(())
}

fn transfer_error(status: tonic::Status) -> Error {
    Error::invalid(format!("the client's files: {}", status.message()))
}

/// An entry for the tar writer.
enum QueuedTarEntry {
    Plain { header: Box<tar::Header>, path: String, link: String },
    File { header: Box<tar::Header>, path: String, pieces: mpsc::Receiver<Bytes> },
}

async fn receive_files(
    ask: FileRequestSender,
    mut packets: Streaming<Packet>,
    entries: mpsc::Sender<QueuedTarEntry>,
) -> Result<()> {
    let stats = receive_file_list(&mut packets).await?;
    let mut arrivals = FileContentReceiver { ask, packets, asked: VecDeque::new(), waiting: HashMap::new(), ahead: 0 };
    let mut to_ask = 0;
    for (number, stat) in stats.iter().enumerate() {
        let item = match (is_regular_file(stat), tar_entry_type(stat)) {
            (true, _) => {
                let (pieces, to_write) = mpsc::channel(CHUNKS_MAX);
                let header = Box::new(tar_header(stat, tar::EntryType::Regular));
                let item = QueuedTarEntry::File { header, path: stat.path.clone(), pieces: to_write };
                if entries.send(item).await.is_err() {
                    return Ok(());
                }
                to_ask = arrivals.prefetch_files(&stats, number, to_ask).await?;
                arrivals.forward_file_content(number, stat, &pieces).await?;
                continue;
            }
            (false, Some(kind)) => QueuedTarEntry::Plain {
                header: Box::new(tar_header(stat, kind)),
                path: stat.path.clone(),
                link: stat.linkname.clone(),
            },
            // Sockets and devices are skipped.
            (false, None) => continue,
        };
        if entries.send(item).await.is_err() {
            return Ok(());
        }
    }
    finish_transfer(&arrivals.ask, &mut arrivals.packets).await
}

/// Requests file contents ahead of the tar writer and reorders the interleaved chunks.
struct FileContentReceiver {
    ask: FileRequestSender,
    packets: Streaming<Packet>,
    /// Indexes and sizes of the requested files, in request order.
    asked: VecDeque<(usize, u64)>,
    /// The chunks received for files that the tar writer has not reached yet, by file index, and whether each file is
    /// complete.
    waiting: HashMap<usize, (Vec<Bytes>, bool)>,
    ahead: u64,
}

impl FileContentReceiver {
    /// Asks the client in advance for the contents of the files in `stats`, until the limit on outstanding requests is
    /// reached. `current` is the index of the file that is being written, and `from` is the index of the first file not
    /// yet requested. Returns the value of `from` for the next call.
    async fn prefetch_files(&mut self, stats: &[Stat], current: usize, from: usize) -> Result<usize> {
        let mut number = from.max(current);
        while let Some(stat) = stats.get(number) {
            let size = u64::try_from(stat.size).unwrap_or_default();
            if is_regular_file(stat) && size > 0 {
                if !self.asked.is_empty() && (self.ahead + size > AHEAD_BYTES_MAX || self.asked.len() >= ENTRIES_MAX) {
                    break;
                }
                let id = u32::try_from(number).map_err(|_| Error::invalid("too many files"))?;
                send_packet(&self.ask, Type::Req, id).await?;
                self.asked.push_back((number, size));
                self.ahead += size;
            }
            number += 1;
        }
        Ok(number)
    }

    /// Forwards one file's content to the tar writer and checks that it has the announced size.
    async fn forward_file_content(&mut self, number: usize, stat: &Stat, pieces: &mpsc::Sender<Bytes>) -> Result<()> {
        let size = u64::try_from(stat.size).unwrap_or_default();
        if size == 0 {
            return Ok(());
        }
        let (early, mut is_complete) = self.waiting.remove(&number).unwrap_or_default();
        let mut received = 0;
        for piece in early {
            received += piece.len() as u64;
            // If the writer has stopped, its own error is the one reported.
            let _ = pieces.send(piece).await;
        }
        while !is_complete {
            let packet = next_packet(&mut self.packets).await?;
            let id = packet.id as usize;
            if packet.r#type() != Type::Data || !self.asked.iter().any(|(asked, _)| *asked == id) {
                return Err(Error::invalid("the client sent content it was not asked for"));
            }
            if id == number && packet.data.is_empty() {
                is_complete = true;
            } else if id == number {
                let piece = cut_to(packet.data, size - received);
                received += piece.len() as u64;
                if !piece.is_empty() {
                    // Fails only if the reader has stopped, and the rest of the file must still be consumed.
                    let _ = pieces.send(piece).await;
                }
            } else {
                self.buffer_chunk(id, packet.data);
            }
        }
        if received != size {
            return Err(Error::invalid(format!("{} became shorter while it was sent", stat.path)));
        }
        self.asked.retain(|(asked, _)| *asked != number);
        self.ahead -= size;
        Ok(())
    }

    /// Buffers a chunk of the file with the index `id`, which the tar writer has not reached yet.
    fn buffer_chunk(&mut self, id: usize, data: Vec<u8>) {
        let (kept, is_complete) = self.waiting.entry(id).or_default();
        *is_complete = data.is_empty();
        let size = self.asked.iter().find(|(asked, _)| *asked == id).map_or(0, |(_, size)| *size);
        let piece = cut_to(data, size - kept.iter().map(|piece| piece.len() as u64).sum::<u64>());
        kept.extend(Some(piece).filter(|piece| !piece.is_empty()));
    }
}

/// Drops what was appended to a file after the client listed it, as happens to the build's own log.
fn cut_to(mut data: Vec<u8>, bytes_left: u64) -> Bytes {
    data.truncate(usize::try_from(bytes_left).unwrap_or(usize::MAX));
    data.into()
}

/// Whether a listed file is a regular file whose content must be requested from the client. A hard link does not count,
/// because it has no content of its own.
fn is_regular_file(stat: &Stat) -> bool {
    let kinds = GO_DIRECTORY | GO_LINK | GO_DEVICE | GO_PIPE | GO_SOCKET | (1 << 19) | (1 << 21);
    stat.mode & kinds == 0 && stat.linkname.is_empty()
}

fn tar_entry_type(stat: &Stat) -> Option<tar::EntryType> {
    let is = |bit: u32| stat.mode & bit != 0;
    if is(GO_DIRECTORY) {
        Some(tar::EntryType::Directory)
    } else if is(GO_LINK) {
        Some(tar::EntryType::Symlink)
    } else if is(GO_PIPE) {
        Some(tar::EntryType::Fifo)
    } else if is(GO_SOCKET) || is(GO_DEVICE) {
        None
    } else {
        Some(tar::EntryType::Link)
    }
}

fn tar_header(stat: &Stat, kind: tar::EntryType) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    let mut mode = stat.mode & 0o777;
    for (go, unix) in [(GO_SETUID, 0o4000), (GO_SETGID, 0o2000), (GO_STICKY, 0o1000)] {
        if stat.mode & go != 0 {
            mode |= unix;
        }
    }
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(stat.uid.into());
    header.set_gid(stat.gid.into());
    // `mod_time` is in nanoseconds. Tar cannot represent times before 1970.
    header.set_mtime(u64::try_from(stat.mod_time / 1_000_000_000).unwrap_or_default());
    let size = if kind == tar::EntryType::Regular { u64::try_from(stat.size).unwrap_or_default() } else { 0 };
    header.set_size(size);
    header
}

fn write_tar(bridge: SyncIoBridge<DuplexStream>, mut entries: mpsc::Receiver<QueuedTarEntry>) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(PIPE_BYTES, bridge));
    while let Some(item) = entries.blocking_recv() {
        match item {
            QueuedTarEntry::Plain { mut header, path, link } if link.is_empty() => {
                archive.append_data(&mut header, &path, io::empty())?;
            }
            QueuedTarEntry::Plain { mut header, path, link } => archive.append_link(&mut header, &path, &link)?,
            QueuedTarEntry::File { mut header, path, pieces } => {
                let expected = header.size()?;
                let mut content = ChunkReader { pieces, current: Bytes::new(), read: 0 };
                archive.append_data(&mut header, &path, (&mut content).take(expected))?;
                if content.read < expected {
                    return Err(io::Error::other(format!("{path} ended early")));
                }
            }
        }
    }
    archive.into_inner()?.flush()
}

/// Adapts a channel of byte chunks to [`Read`].
struct ChunkReader {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
    read: u64,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.current = piece,
                None => return Ok(0),
            }
        }
        let count = self.current.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.current.split_to(count));
        self.read += count as u64;
        Ok(count)
    }
}

/// Reader of the tar stream. Returns an error instead of EOF if the transfer failed.
pub(crate) struct TarReader {
    reader: DuplexStream,
    failure: mpsc::Receiver<Error>,
    error: Option<String>,
}

impl AsyncRead for TarReader {
    fn poll_read(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
        buffer: &mut tokio::io::ReadBuf<'_>,
    ) -> std::task::Poll<io::Result<()>> {
        use std::task::Poll;
        let before = buffer.filled().len();
        let polled = std::pin::Pin::new(&mut self.reader).poll_read(context, buffer);
        if !matches!(polled, Poll::Ready(Ok(()))) || buffer.filled().len() > before {
            return polled;
        }
        // At EOF both tasks have dropped their error senders, or are about to.
        if self.error.is_none() {
            match self.failure.poll_recv(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(found) => self.error = Some(found.map(|error| error.message).unwrap_or_default()),
            }
        }
        match self.error.as_deref() {
            None | Some("") => Poll::Ready(Ok(())),
            Some(text) => Poll::Ready(Err(io::Error::other(text.to_owned()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(mode: u32, linkname: &str) -> Stat {
        Stat { mode, linkname: linkname.into(), size: 5, ..Stat::default() }
    }

    #[test]
    fn gos_kinds_of_files_become_tars() {
        assert!(is_regular_file(&stat(0o644, "")) && !is_regular_file(&stat(0o644, "other")));
        assert_eq!(tar_entry_type(&stat(GO_DIRECTORY | 0o755, "")), Some(tar::EntryType::Directory));
        assert_eq!(tar_entry_type(&stat(GO_LINK | 0o777, "x")), Some(tar::EntryType::Symlink));
        assert_eq!(tar_entry_type(&stat(0o644, "x")), Some(tar::EntryType::Link));
        assert_eq!(tar_entry_type(&stat(GO_SOCKET, "")), None);
        let header = tar_header(&stat(GO_SETUID | GO_STICKY | 0o755, ""), tar::EntryType::Regular);
        assert_eq!((header.mode().unwrap(), header.size().unwrap()), (0o5755, 5));
    }

    #[test]
    fn patterns_travel_in_headers_whatever_is_in_them() {
        let mut metadata = MetadataMap::new();
        append_grpc_metadata(&mut metadata, "exclude-patterns", &["a b".to_owned(), "!c".to_owned()]).unwrap();
        assert_eq!(metadata.get_all("exclude-patterns").iter().count(), 2);
        assert!(metadata.get("exclude-patterns-encoded").is_none());
        append_grpc_metadata(&mut metadata, "include-patterns", &["é".to_owned()]).unwrap();
        assert_eq!(metadata.get("include-patterns").unwrap(), "%C3%A9");
        assert!(metadata.get("include-patterns-encoded").is_some());
        assert!(append_grpc_metadata(&mut metadata, "dir-name", &["a\nb".to_owned()]).is_err());
    }
}
