//! The API's JSON types for images.

use crate::{is_default, wire};
use std::collections::BTreeMap;

wire! {
    /// An entry of `GET /images/json`. `containers` and `shared_size` are -1 if they were not computed.
    pub ImageSummary {
        containers: i64,
        created: i64,
        id: String,
        labels: Option<BTreeMap<String, String>>,
        parent_id: String,
        repo_digests: Vec<String>,
        repo_tags: Vec<String>,
        shared_size: i64,
        size: i64,
        #[serde(skip_serializing_if = "is_default")]
        virtual_size: i64,
    }
}

wire! {
    /// The fields of `GET /images/NAME/json` that identify an image and say where it runs.
    pub ImageIdentity {
        id: String,
        architecture: String,
        os: String,
    }
}

wire! {
    /// An entry of `GET /images/NAME/history`.
    pub HistoryEntry {
        comment: String,
        created: i64,
        created_by: String,
        id: String,
        size: u64,
        tags: Option<Vec<String>>,
    }
}

wire! {
    /// An entry in the response to removing an image: a tag that was removed or an ID that was deleted.
    pub ImageDeleteEntry {
        #[serde(skip_serializing_if = "is_default")]
        untagged: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        deleted: Option<String>,
    }
}

wire! {
    /// Response of `GET /distribution/NAME/json`.
    pub DistributionInspect {
        descriptor: Descriptor,
        platforms: Vec<ImagePlatform>,
    }
}

wire! {
    pub Descriptor {
        #[serde(rename = "digest")]
        digest: String,
        #[serde(rename = "mediaType")]
        media_type: String,
        #[serde(rename = "size")]
        size: i64,
    }
}

wire! {
    pub ImagePlatform {
        #[serde(rename = "architecture")]
        architecture: String,
        #[serde(rename = "os")]
        os: String,
    }
}

wire! {
    /// Response of `GET /skep/images/pin`. Given an image tag, that endpoint looks for an image with that tag which was
    /// built on a swarm node, as opposed to pulled from a registry.
    pub BuiltImage {
        #[serde(rename = "ImageID")]
        image_id: Option<String>,
        /// The swarm worker node that built the image. `None` if a manager built it or no such image was found.
        worker: Option<String>,
        /// Whether the service in the request is pinned to no image, and has tasks that are older than this build.
        #[serde(skip_serializing_if = "is_default")]
        is_newer_than_tasks: bool,
    }
}

wire! {
    /// An entry of `GET /skep/images`: one node's copy of an image.
    pub ImageCopy {
        id: String,
        names: Vec<String>,
        size: f64,
        #[serde(rename = "NodeID")]
        node_id: String,
        /// The node's hostname.
        node: String,
        services: Vec<String>,
    }
}

wire! {
    /// The field `aux` of a line in the progress of `skep build`. One of `name`, `log`, `transfer` and `finished` is
    /// set, and says what has happened. Times are in RFC 3339.
    pub BuildStepEvent {
        /// `None` in a line that is about no step.
        step: Option<u64>,
        name: Option<String>,
        started: String,
        /// Output of the step, in Base64.
        log: Option<String>,
        at: String,
        /// The layer that is being transferred.
        transfer: Option<String>,
        what: String,
        /// In bytes, as is `total`, which is 0 if only the layer's status has changed.
        current: u64,
        total: u64,
        finished: Option<String>,
        cached: bool,
        error: String,
    }
}

wire! {
    /// The parts of `GET /images/NAME/json` that compose reads.
    pub ImageDetails {
        id: String,
        config: crate::container_config::Config,
        metadata: ImageMetadata,
    }
}

wire! {
    pub ImageMetadata {
        last_tag_time: String,
    }
}
