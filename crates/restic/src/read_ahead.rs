//! Downloads the chunks of files before they are needed: neighbours in one request, and several requests at once.

use crate::blobs::{BlobDecoder, BlobLocation};
use crate::connection::Connection;
use crate::error::{RepositoryError, Result};
use bytes::Bytes;
use rustic_core::Id;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

/// How many reads a restore sends to the storage at once.
pub const READS_AT_ONCE_MAX: usize = 8;
/// The limits for what is planned and not yet returned. They bound the memory.
const PLANNED_BYTES_MAX: u64 = 64 << 20;
const PLANNED_PIECES_MAX: usize = 60_000;
/// Enough for a whole pack.
const SPAN_BYTES_MAX: u64 = 24 << 20;
/// Unneeded bytes between two chunks are read along up to this size, since that costs less than a request.
const GAP_BYTES_MAX: u64 = 64 << 10;
/// How many of the latest spans a chunk may join. Each earlier backup that a directory draws on needs one.
const JOINABLE_SPANS_MAX: usize = 256;

/// A chunk, or something else that must keep its place between the chunks.
pub(crate) enum Piece<Other, Chunk> {
    Other(Other),
    Chunk(Chunk),
}

/// Returns the pieces of an iterator in their order, with the content of each chunk instead of its location.
pub(crate) struct ReadAhead<Other, Pieces> {
    /// `None` after the last piece.
    pieces: Option<Pieces>,
    /// Each chunk has the number of its span.
    planned: VecDeque<Piece<Other, (BlobLocation, u64)>>,
    /// Numbered in the order in which they are first needed.
    spans: BTreeMap<u64, Span>,
    next_span: u64,
    first_unrequested_span: u64,
    total: Totals,
    released_bytes: u64,
    decoder: BlobDecoder,
    connection: Arc<Connection>,
    threads: rayon::ThreadPool,
}

/// What has been planned since the start.
#[derive(Clone, Copy, Default)]
struct Totals {
    bytes: u64,
    pieces: usize,
}

/// The part of a pack that one request reads. It can grow until it is requested.
struct Span {
    pack: Id,
    range: Range<u64>,
    planned_at: Totals,
    unread_chunks: usize,
    response: Option<Receiver<Result<Bytes>>>,
    content: Bytes,
}

impl<Other, Pieces: Iterator<Item = Result<Piece<Other, BlobLocation>>>> ReadAhead<Other, Pieces> {
    pub(crate) fn new(pieces: Pieces, connection: &Arc<Connection>, decoder: BlobDecoder) -> Result<Self> {
        Ok(Self {
            pieces: Some(pieces),
            planned: VecDeque::new(),
            spans: BTreeMap::new(),
            next_span: 0,
            first_unrequested_span: 0,
            total: Totals::default(),
            released_bytes: 0,
            decoder,
            connection: Arc::clone(connection),
            threads: connection.start_threads(READS_AT_ONCE_MAX)?,
        })
    }

    pub(crate) fn next_piece(&mut self) -> Result<Option<Piece<Other, Vec<u8>>>> {
        self.connection.ensure_no_failure()?;
        self.plan()?;
        Ok(match self.planned.pop_front() {
            Some(Piece::Chunk((chunk, span))) => Some(Piece::Chunk(self.read(&chunk, span)?)),
            Some(Piece::Other(other)) => Some(Piece::Other(other)),
            None => None,
        })
    }

    fn plan(&mut self) -> Result<()> {
        while self.total.bytes - self.released_bytes < PLANNED_BYTES_MAX
            && self.planned.len() < PLANNED_PIECES_MAX
            && let Some(pieces) = &mut self.pieces
        {
            match pieces.next().transpose()? {
                Some(Piece::Chunk(chunk)) => {
                    let span = self.add_to_span(&chunk);
                    self.planned.push_back(Piece::Chunk((chunk, span)));
                }
                Some(Piece::Other(other)) => self.planned.push_back(Piece::Other(other)),
                None => self.pieces = None,
            }
            self.total.pieces += 1;
            while self.spans.get(&self.first_unrequested_span).is_some_and(|span| self.has_had_time_to_grow(span)) {
                self.request_next_span();
            }
        }
        Ok(())
    }

    /// Returns the number of the span that will bring `chunk`.
    fn add_to_span(&mut self, chunk: &BlobLocation) -> u64 {
        let latest = self.spans.iter_mut().rev().take(JOINABLE_SPANS_MAX);
        for (number, span) in latest.filter(|(_, span)| span.pack == chunk.pack) {
            let joined = span.range.start.min(chunk.range.start)..span.range.end.max(chunk.range.end);
            let growth = length(&joined) - length(&span.range);
            let may_grow = *number >= self.first_unrequested_span && length(&joined) <= SPAN_BYTES_MAX;
            if growth == 0 || (may_grow && growth <= length(&chunk.range) + GAP_BYTES_MAX) {
                span.range = joined;
                span.unread_chunks += 1;
                self.total.bytes += growth;
                return *number;
            }
        }
        let span = Span {
            pack: chunk.pack,
            range: chunk.range.clone(),
            planned_at: self.total,
            unread_chunks: 1,
            response: None,
            content: Bytes::new(),
        };
        let number = self.next_span;
        self.spans.insert(number, span);
        self.next_span += 1;
        self.total.bytes += length(&chunk.range);
        number
    }

    fn has_had_time_to_grow(&self, span: &Span) -> bool {
        self.pieces.is_none()
            || self.total.bytes - span.planned_at.bytes >= SPAN_BYTES_MAX
            || self.total.pieces - span.planned_at.pieces >= PLANNED_PIECES_MAX / 2
    }

    fn request_next_span(&mut self) {
        let span = self.spans.get_mut(&self.first_unrequested_span).expect("a span stays until it has been read");
        self.first_unrequested_span += 1;
        let (sender, response) = sync_channel(1);
        span.response = Some(response);
        let connection = Arc::clone(&self.connection);
        let pack = span.pack;
        let range = span.range.clone();
        self.threads.spawn_fifo(move || {
            if sender.send(connection.read_pack(&pack, range.clone(), range.end)).is_err() {
                tracing::debug!("the restore has ended before one of its downloads");
            }
        });
    }

    fn read(&mut self, chunk: &BlobLocation, number: u64) -> Result<Vec<u8>> {
        if number == self.first_unrequested_span {
            self.request_next_span();
        }
        let span = self.spans.get_mut(&number).expect("a span stays until it has been read");
        if let Some(response) = span.response.take() {
            let crashed = |_| RepositoryError::Failed("a download has crashed: see the node's log".into());
            span.content = response.recv().map_err(crashed)??;
        }
        let content = self.decoder.decode(chunk, &span.content, span.range.start).or_else(|error| {
            tracing::warn!(%error, "reading a chunk of a backup again, in case it was damaged on its way");
            let again = self.connection.read_pack(&chunk.pack, chunk.range.clone(), chunk.range.end)?;
            self.decoder.decode(chunk, &again, chunk.range.start)
        })?;
        span.unread_chunks -= 1;
        if span.unread_chunks == 0 {
            self.released_bytes += length(&span.range);
            self.spans.remove(&number);
        }
        Ok(content)
    }
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}
