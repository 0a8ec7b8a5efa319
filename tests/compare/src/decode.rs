//! Turns a response into JSON that can be compared.

use crate::http::Response;
use base64::Engine as _;
use serde_json::{Map, Value, json};
use std::io::Read;

/// A larger file of an archive is recorded without its content.
const CONTENT_BYTES_MAX: u64 = 200;
/// The header that describes a path of a container, as JSON in base64.
const PATH_STAT: &str = "x-docker-container-path-stat";

pub(crate) fn decode(response: &Response) -> Value {
    let header = |name: &str| response.headers.get(name).and_then(|value| value.to_str().ok());
    let media_type = header("content-type").and_then(|value| value.split(';').next()).unwrap_or_default();
    let mut result = json!({ "status": response.status.as_u16() });
    if !response.body.is_empty() {
        result["type"] = media_type.into();
        result["body"] = decode_body(&response.body);
    }
    if response.is_open {
        result["open"] = true.into();
    }
    if let Some(stat) = header(PATH_STAT).and_then(|text| base64::prelude::BASE64_STANDARD.decode(text).ok()) {
        result["stat"] = decode_body(&stat);
    }
    result
}

/// Decodes by content, because the media type of a stream depends on the API's version.
fn decode_body(body: &[u8]) -> Value {
    let documents: Result<Vec<Value>, _> = serde_json::Deserializer::from_slice(body).into_iter().collect();
    match documents {
        Ok(mut documents) if documents.len() == 1 => documents.remove(0),
        Ok(documents) if !documents.is_empty() => json!({ "lines": documents }),
        _ => decode_frames(body).or_else(|| decode_archive(body)).unwrap_or_else(|| json!({ "text": text(body) })),
    }
}

/// Splits a multiplexed stream into its standard output and standard error.
fn decode_frames(mut body: &[u8]) -> Option<Value> {
    let mut streams = [Vec::new(), Vec::new()];
    while !body.is_empty() {
        let ([stream @ 1..=3, 0, 0, 0, length @ ..], rest) = body.split_first_chunk::<8>()? else { return None };
        let (data, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        streams[usize::from(*stream > 1)].extend(data);
        body = rest;
    }
    Some(json!({ "stdout": text(&streams[0]), "stderr": text(&streams[1]) }))
}

fn decode_archive(body: &[u8]) -> Option<Value> {
    let mut files = Map::new();
    for entry in tar::Archive::new(body).entries().ok()? {
        let mut entry = entry.ok()?;
        let header = entry.header().clone();
        let mut content = Vec::new();
        if entry.size() <= CONTENT_BYTES_MAX {
            entry.read_to_end(&mut content).ok()?;
        }
        let link = entry.link_name_bytes().map(|name| text(&name)).unwrap_or_default();
        let owner = format!("{}:{}", header.uid().ok()?, header.gid().ok()?);
        let mode = header.mode().ok()? & 0o7777;
        let facts = format!("{:?} {mode:o} {owner} {link}{}", header.entry_type(), text(&content));
        files.insert(text(&entry.path_bytes()), facts.trim_end().into());
    }
    Some(json!({ "files": files }))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
