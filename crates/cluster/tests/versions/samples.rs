//! Samples of every stored or sent type, with all fields and variants.

use crate::filler::Filler;
use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_cluster::{Command, Object, Store, Write};
use std::collections::BTreeMap;

/// Values by the name of their type.
pub(crate) type Samples = BTreeMap<String, Vec<Value>>;

/// Calls a macro with the outermost types: those that are passed on, then those that their receiver consumes.
macro_rules! with_types {
    ($make:ident) => {{
        use skep_cluster::store::{ApplyOutcome, CommandRejection};
        use skep_model::{access::*, https_routing::*, job_records::*, node_images_and_volumes::*, operation::*, release::*};
        use skep_model::network_state::{state_delta::ClusterNetDelta, *};
        use skep_model::{cluster::*, container::*, network::*, node::*, secret::*, service::*, shim_protocol::*, stack::*, standby::*, task::*, volume::*};
        $make!(
            StoredAlertSettings StoredAlertLedger StoredAlertStatus StoredCertificateOrder StoredCertificateLimits StoredSwarmBackupOutcome
            Stack Release Operation Journal
            Cluster Node Service Task ClusterNetwork Secret Config Volume Standby Grant Claim AuditEntry ContainerInfo VolumeInfo NetworkInfo;
            ClusterNetState ClusterNetDelta LocalNetState NetdStatus AttachmentRequest GrantedAttachments ApplyOutcome CommandRejection
            ShimConfig ProcessStartRecord ExitRecord NodeImagesAndVolumes FindImageSourceRequest FindImageSourceResponse ProxyRoutingTable ProxyStatus
        )
    }};
}
pub(crate) use with_types;

/// Returns the name that the golden files use for a type. Those files never change, also when a type is renamed.
pub(crate) fn golden_name(type_name: &str) -> &str {
    match type_name {
        "AttachmentRequest" => "AttachmentWish",
        "FindImageSourceRequest" => "ImageWish",
        "FindImageSourceResponse" => "ImageSource",
        "ClusterNetDelta" => "ClusterNetChange",
        "ApplyOutcome" => "Applied",
        "CommandRejection" => "Rejection",
        "ProcessStartRecord" => "Started",
        "NodeImagesAndVolumes" => "Inventory",
        "ProxyRoutingTable" => "ProxyTable",
        other => other,
    }
}

/// Round-trips a value through MessagePack.
pub(crate) fn sent<T: DeserializeOwned>(value: &impl Serialize) -> T {
    skep_model::stored::decode_msgpack(&rmp_serde::to_vec_named(value).unwrap()).unwrap()
}

pub(crate) fn samples() -> Samples {
    let filler = Filler::default();
    macro_rules! filled {
        ($($($name:ident)*);*) => {
            Samples::from([$($((golden_name(stringify!($name)).into(), sent(&filler.values::<$name>())),)*)*])
        };
    }
    let mut samples = with_types!(filled);
    let objects = ["Cluster", "ClusterNetwork", "Secret", "Config", "Node", "Service", "Task", "Volume"].map(|name| {
        let kind = name.replace("ClusterNetwork", "Network").to_lowercase();
        sent::<Object>(&BTreeMap::from([(kind, &samples[name][0])]))
    });
    let mut writes = vec![Write::Remove { key: objects[6].key(), expected: 7 }];
    writes.extend(objects.map(|object| Write::Put { object, expected: 0 }));
    let command = Command { id: "7".into(), writes, independent: true, ..Command::default() };
    // The objects would not pass `apply`: they all have one address.
    let tables = [("nodes", "Node"), ("services", "Service"), ("tasks", "Task"), ("networks", "ClusterNetwork")];
    let tables = tables.into_iter().chain([("secrets", "Secret"), ("configs", "Config"), ("volumes", "Volume")]);
    let mut snapshot: BTreeMap<&str, Value> = tables.map(|(table, name)| (table, sent(&[&samples[name][0]]))).collect();
    let recent = sent(&[("7", &samples["Rejection"][0])]);
    snapshot.extend([("index", 7.into()), ("cluster", samples["Cluster"][0].clone()), ("recent", recent)]);
    let store: Store = sent(&snapshot);
    samples.extend([("Command".into(), vec![sent(&command)]), ("Store".into(), vec![sent(&store)])]);
    samples
}
