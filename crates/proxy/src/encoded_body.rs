//! A body that is compressed as it passes. Whatever has arrived is sent on when the task pauses.

use crate::request_body::FramePoll;
use bytes::Bytes;
use flate2::write::GzEncoder;
use http::HeaderMap;
use hyper::body::{Body, Frame};
use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use tower::BoxError;
use zstd::stream::raw::CParameter;

/// Of both gzip and zstd. Higher levels cost much more time, on a thread that serves other requests too.
const LEVEL: u8 = 3;
/// A window of 64 KiB, and tables to match. With the level's defaults, an encoder takes over 3 MiB.
const ZSTD_PARAMETERS: [CParameter; 3] = [CParameter::WindowLog(16), CParameter::HashLog(14), CParameter::ChainLog(14)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Gzip,
    Zstd,
}

impl Encoding {
    pub(crate) const ALL: [Self; 2] = [Self::Gzip, Self::Zstd];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

pub(crate) enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    pub(crate) fn new(encoding: Encoding) -> io::Result<Self> {
        match encoding {
            Encoding::Gzip => Ok(Self::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::new(LEVEL.into())))),
            Encoding::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL.into())?;
                for parameter in ZSTD_PARAMETERS {
                    encoder.set_parameter(parameter)?;
                }
                Ok(Self::Zstd(encoder))
            }
        }
    }

    fn input(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        match self {
            Self::Gzip(encoder) => std::mem::take(encoder.get_mut()),
            Self::Zstd(encoder) => std::mem::take(encoder.get_mut()),
        }
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}

pub(crate) struct EncodedBody<B, S> {
    source: B,
    /// The encoder and its slot, which are dropped as soon as the source ends.
    encoder: Option<(Encoder, S)>,
    needs_flush: bool,
    trailers: Option<HeaderMap>,
}

impl<B, S> EncodedBody<B, S> {
    pub(crate) fn new(source: B, encoder: Encoder, slot: S) -> Self {
        Self { source, encoder: Some((encoder, slot)), needs_flush: false, trailers: None }
    }
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin, S: Unpin> Body for EncodedBody<B, S> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll<BoxError> {
        let this = self.get_mut();
        while let Some((encoder, _)) = &mut this.encoder {
            match Pin::new(&mut this.source).poll_frame(context)? {
                Poll::Ready(Some(frame)) => match frame.into_data() {
                    Ok(data) => {
                        encoder.input().write_all(&data)?;
                        this.needs_flush = true;
                    }
                    Err(frame) => {
                        this.trailers = frame.into_trailers().ok();
                        break;
                    }
                },
                Poll::Ready(None) => break,
                Poll::Pending if std::mem::take(&mut this.needs_flush) => encoder.input().flush()?,
                Poll::Pending => return Poll::Pending,
            }
            let output = encoder.take_output();
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        let last = match this.encoder.take() {
            Some((encoder, _slot)) => Some(Frame::data(encoder.finish()?.into())),
            None => this.trailers.take().map(Frame::trailers),
        };
        Poll::Ready(last.map(Ok))
    }
}
