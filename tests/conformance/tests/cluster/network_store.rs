//! The network in the managers' store, as the API shows it.

use anyhow::{Result, ensure};
use serde_json::Value;
use skep_conformance::Cli;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A snapshot of the services, networks and tasks in the managers' store.
#[derive(Debug, Default)]
pub(crate) struct Store {
    pub(crate) services: Vec<Service>,
    /// Overlay networks by ID, excluding the ingress network.
    pub(crate) networks: BTreeMap<String, Network>,
    pub(crate) tasks: Vec<Task>,
}

/// Addresses of one endpoint: IPv4, and IPv6 where the network has it.
pub(crate) type Addresses = BTreeSet<IpAddr>;

#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) name: String,
    pub(crate) gateways: Addresses,
}

#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) id: String,
    pub(crate) name: String,
    /// Its virtual addresses by the network's id.
    pub(crate) vips: BTreeMap<String, Addresses>,
    /// Its ingress ports.
    pub(crate) ports: Vec<Port>,
}

#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) protocol: String,
    pub(crate) published: u16,
}

/// A task that has not terminated.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) service: String,
    pub(crate) host: String,
    state: String,
    desired: String,
    /// Its addresses by network ID.
    pub(crate) addresses: BTreeMap<String, Addresses>,
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Strips the prefix length from an address like `10.0.1.7/24`.
pub(crate) fn bare(address: &str) -> &str {
    address.split('/').next().unwrap_or_default()
}

/// Collects the values that are addresses.
pub(crate) fn addresses<'a>(values: impl IntoIterator<Item = &'a Value>) -> Addresses {
    values.into_iter().filter_map(|value| bare(value.as_str()?).parse().ok()).collect()
}

impl Store {
    pub(crate) fn read(manager: &Cli) -> Result<Self> {
        let nodes = manager.get("/nodes")?;
        let hosts: BTreeMap<String, String> =
            list(&nodes).iter().map(|node| (text(&node["ID"]), text(&node["Description"]["Hostname"]))).collect();
        let mut store = Self::default();
        for network in list(&manager.get("/networks")?) {
            if network["Driver"] == "overlay" && network["Ingress"] != true {
                let gateways = addresses(list(&network["IPAM"]["Config"]).iter().map(|subnet| &subnet["Gateway"]));
                store.networks.insert(text(&network["Id"]), Network { name: text(&network["Name"]), gateways });
            }
        }
        store.services = list(&manager.get("/services")?).iter().map(Service::of).collect();
        let over = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
        for task in list(&manager.get("/tasks")?) {
            let state = text(&task["Status"]["State"]);
            if over.contains(&state.as_str()) {
                continue;
            }
            let attachments = list(&task["NetworksAttachments"]).iter();
            let attachments = attachments
                .map(|attachment| (text(&attachment["Network"]["ID"]), addresses(list(&attachment["Addresses"]))));
            store.tasks.push(Task {
                id: text(&task["ID"]),
                service: text(&task["ServiceID"]),
                host: hosts.get(&text(&task["NodeID"])).cloned().unwrap_or_default(),
                state,
                desired: text(&task["DesiredState"]),
                addresses: attachments.filter(|(network, _)| store.networks.contains_key(network)).collect(),
            });
        }
        Ok(store)
    }

    pub(crate) fn tasks_of(&self, service: &Service) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(|task| task.service == service.id)
    }

    /// Addresses of a service's tasks on a network, of one family.
    pub(crate) fn backends(&self, service: &Service, network: &str, is_ipv4: bool) -> Addresses {
        let addresses = self.tasks_of(service).filter_map(|task| task.addresses.get(network)).flatten();
        addresses.filter(|address| address.is_ipv4() == is_ipv4).copied().collect()
    }

    /// Checks that every unterminated task is running and is meant to run.
    pub(crate) fn is_quiet(&self) -> Result<()> {
        let restless = self.tasks.iter().find(|task| task.state != "running" || task.desired != "running");
        ensure!(restless.is_none(), "{restless:?}");
        Ok(())
    }

    /// Networks that a machine takes part in.
    pub(crate) fn networks_of(&self, host: &str) -> BTreeSet<&String> {
        self.tasks.iter().filter(|task| task.host == host).flat_map(|task| task.addresses.keys()).collect()
    }
}

impl Service {
    fn of(value: &Value) -> Self {
        let mut vips = BTreeMap::<String, Addresses>::new();
        for vip in list(&value["Endpoint"]["VirtualIPs"]) {
            vips.entry(text(&vip["NetworkID"])).or_default().extend(addresses([&vip["Addr"]]));
        }
        let ports = list(&value["Endpoint"]["Ports"]).iter().filter(|port| port["PublishMode"] != "host");
        let port = |port: &Value| Port {
            protocol: text(&port["Protocol"]),
            published: port["PublishedPort"].as_u64().and_then(|port| port.try_into().ok()).unwrap_or_default(),
        };
        Self { id: text(&value["ID"]), name: text(&value["Spec"]["Name"]), vips, ports: ports.map(port).collect() }
    }
}
