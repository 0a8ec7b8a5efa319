//! Mounts of containers and services.

use crate::{is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

wire! {
    /// A requested mount, in the long form of `--mount`.
    pub Mount {
        #[serde(rename = "Type", skip_serializing_if = "is_default")]
        kind: String,
        #[serde(skip_serializing_if = "is_default")]
        source: String,
        #[serde(skip_serializing_if = "is_default")]
        target: String,
        #[serde(skip_serializing_if = "is_default")]
        read_only: bool,
        #[serde(skip_serializing_if = "is_default")]
        consistency: String,
        #[serde(skip_serializing_if = "is_default")]
        bind_options: Option<BindOptions>,
        #[serde(skip_serializing_if = "is_default")]
        volume_options: Option<VolumeOptions>,
        #[serde(skip_serializing_if = "is_default")]
        image_options: Option<ImageOptions>,
        #[serde(skip_serializing_if = "is_default")]
        tmpfs_options: Option<TmpfsOptions>,
        #[serde(skip_serializing_if = "is_default")]
        cluster_options: Option<Value>,
    }
}

impl Mount {
    /// A writable mount without options.
    pub fn new(kind: &str, source: &str, target: &str) -> Self {
        Self { kind: kind.into(), source: source.into(), target: target.into(), ..Self::default() }
    }
}

wire! {
    pub BindOptions {
        #[serde(skip_serializing_if = "is_default")]
        propagation: String,
        #[serde(skip_serializing_if = "is_default")]
        non_recursive: bool,
        #[serde(skip_serializing_if = "is_default")]
        create_mountpoint: bool,
        #[serde(skip_serializing_if = "is_default")]
        read_only_non_recursive: bool,
        #[serde(skip_serializing_if = "is_default")]
        read_only_force_recursive: bool,
    }
}

wire! {
    pub VolumeOptions {
        #[serde(skip_serializing_if = "is_default")]
        no_copy: bool,
        #[serde(skip_serializing_if = "is_default")]
        labels: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "is_default")]
        subpath: String,
        #[serde(skip_serializing_if = "is_default")]
        driver_config: Option<Driver>,
    }
}

wire! {
    pub ImageOptions {
        #[serde(skip_serializing_if = "is_default")]
        subpath: String,
    }
}

wire! {
    pub TmpfsOptions {
        #[serde(skip_serializing_if = "is_default")]
        size_bytes: i64,
        #[serde(skip_serializing_if = "is_default")]
        mode: u32,
        #[serde(skip_serializing_if = "is_default")]
        options: Vec<Vec<String>>,
    }
}

wire! {
    /// The name and options of a volume, log, network or IPAM driver.
    pub Driver {
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        #[serde(skip_serializing_if = "is_default")]
        options: BTreeMap<String, String>,
    }
}

impl Driver {
    /// A driver without options.
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), options: BTreeMap::new() }
    }
}

wire! {
    /// A container's actual mount, as shown by `inspect` and `ps`.
    pub MountPoint {
        #[serde(rename = "Type", skip_serializing_if = "is_default")]
        kind: String,
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        source: String,
        destination: String,
        #[serde(skip_serializing_if = "is_default")]
        driver: String,
        mode: String,
        #[serde(rename = "RW")]
        rw: bool,
        propagation: String,
    }
}
