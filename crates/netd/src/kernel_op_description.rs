//! Describes kernel operations as actions, for errors and logs.

use crate::kernel_state::{LinkConfig, LinkKind};
use crate::kernel_state_diff::KernelOp;
use skep_model::network::format_mac;

impl KernelOp {
    /// Describes the operation as a verb phrase that can follow "cannot" in an error message. In contrast, `Display`
    /// describes how the kernel differs from the desired state.
    pub(crate) fn action(&self) -> String {
        match self {
            Self::CreateNamespace(network) => format!("create the namespace of overlay {network}"),
            Self::RemoveNamespace(network) => format!("remove the namespace of overlay {network}"),
            Self::Encrypt(changes) => format!("update encryption (host): {}", format_first_change(changes)),
            Self::Balance { netns, changes } => {
                format!("update load balancing ({netns}): {}", format_first_change(changes))
            }
            Self::DeleteLink { netns, name } => format!("delete interface {name} ({netns})"),
            Self::CreateLink { netns, name, link } => {
                format!("create interface {name}{} ({netns})", format_link_settings(link))
            }
            Self::UpdateLink { netns, name, link } => {
                format!("bring up interface {name}{} ({netns})", format_link_settings(link))
            }
            Self::AddAddress { netns, link, address } => format!("add address {address} to {link} ({netns})"),
            Self::RemoveAddress { netns, link, address } => format!("remove address {address} from {link} ({netns})"),
            Self::SetSysctl { netns, key, value, .. } => format!("set sysctl {key} to {value} ({netns})"),
            Self::SetDefaultRoute { netns, route } => format!("set the default route via {} ({netns})", route.gateway),
            Self::AddForwarding { netns, entry } => format!("add forwarding of {entry} ({netns})"),
            Self::RemoveForwarding { netns, entry } => format!("remove forwarding of {entry} ({netns})"),
            Self::AddPolicyRule { netns, rule } => format!("add routing rule {rule} ({netns})"),
            Self::RemovePolicyRule { netns, rule } => format!("remove routing rule {rule} ({netns})"),
            Self::SetTableRoute { netns, route } => {
                format!("set the route via {} in table {} ({netns})", route.gateway, route.table)
            }
            Self::RemoveTableRoute { netns, route } => {
                format!("remove the route via {} from table {} ({netns})", route.gateway, route.table)
            }
            Self::SetLoopbackRoute { netns, link } => format!("add the route to ::1 on {link} ({netns})"),
            Self::SetRouteMtu { netns, destination, .. } => format!("set the MTU towards {destination} ({netns})"),
            Self::Rules { netns, .. } => format!("update the nftables rules ({netns})"),
        }
    }
}

fn format_first_change(changes: &[impl ToString]) -> String {
    changes.first().map(ToString::to_string).unwrap_or_default()
}

fn format_link_settings(link: &LinkConfig) -> String {
    let mac = match &link.kind {
        LinkKind::Port(peer) => Some(peer.mac),
        LinkKind::VethPeer { mac } => Some(*mac),
        LinkKind::Direct { mode, mac, .. } if mode.has_own_mac() => Some(*mac),
        _ => None,
    };
    let settings = [
        mac.map(|mac| format!("MAC {}", format_mac(mac))),
        (link.mtu != 0).then(|| format!("MTU {}", link.mtu)),
        link.port.as_ref().map(|port| format!("bridge {}", port.bridge)),
    ];
    let settings: Vec<String> = settings.into_iter().flatten().collect();
    if settings.is_empty() { String::new() } else { format!(" with {}", settings.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_names_the_settings_of_its_interface() {
        let link = LinkConfig { kind: LinkKind::VethPeer { mac: [1; 6] }, mtu: 1500, alias: String::new(), port: None };
        let op = KernelOp::CreateLink { netns: crate::kernel_state::NamespaceId::Host, name: "a".into(), link };
        assert_eq!(op.action(), "create interface a with MAC 01:01:01:01:01:01, MTU 1500 (host)");
    }
}
