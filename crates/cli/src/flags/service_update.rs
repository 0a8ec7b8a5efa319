//! Flags of `service update`: the single-value flags of `service create`, plus flags that add and remove list entries.

use super::service_settings::{CommonServiceFlags, WaitForTasksFlags};
use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct ServiceUpdateFlags {
    #[command(flatten)]
    pub(crate) convergence: WaitForTasksFlags,
    /// New image for the service
    #[arg(long)]
    pub(crate) image: Option<String>,
    /// Command and arguments
    #[arg(long)]
    pub(crate) args: Option<String>,
    /// Do not query the registry for the image's digest
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// Number of tasks
    #[arg(long)]
    pub(crate) replicas: Option<u64>,
    /// Maximum number of a job's tasks that run concurrently
    #[arg(long)]
    pub(crate) max_concurrent: Option<u64>,
    /// Add a placement preference with the lowest precedence (spread=node.labels.x)
    #[arg(long)]
    pub(crate) placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long)]
    pub(crate) placement_pref_rm: Vec<String>,
    /// Reserve generic resources that nodes advertise (kind=count)
    #[arg(long)]
    pub(crate) generic_resource_add: Vec<String>,
    /// Remove the reservation of a generic resource kind
    #[arg(long)]
    pub(crate) generic_resource_rm: Vec<String>,
    /// Replace every task even if nothing changed
    #[arg(long)]
    pub(crate) force: bool,
    /// Roll back to the previous spec
    #[arg(long)]
    pub(crate) rollback: bool,
    /// Add or change a label of the service
    #[arg(long)]
    pub(crate) label_add: Vec<String>,
    /// Remove a label of the service
    #[arg(long)]
    pub(crate) label_rm: Vec<String>,
    /// Add or change a container label
    #[arg(long)]
    pub(crate) container_label_add: Vec<String>,
    /// Remove a container label
    #[arg(long)]
    pub(crate) container_label_rm: Vec<String>,
    /// Add or change an environment variable
    #[arg(long)]
    pub(crate) env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long)]
    pub(crate) env_rm: Vec<String>,
    /// Add a placement constraint
    #[arg(long)]
    pub(crate) constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long)]
    pub(crate) constraint_rm: Vec<String>,
    /// Attach to a network
    #[arg(long)]
    pub(crate) network_add: Vec<String>,
    /// Detach from a network
    #[arg(long)]
    pub(crate) network_rm: Vec<String>,
    /// Publish a port
    #[arg(long)]
    pub(crate) publish_add: Vec<String>,
    /// Stop publishing a target port
    #[arg(long)]
    pub(crate) publish_rm: Vec<String>,
    /// Add a mount
    #[arg(long)]
    pub(crate) mount_add: Vec<String>,
    /// Remove a mount by its target
    #[arg(long)]
    pub(crate) mount_rm: Vec<String>,
    /// Add a secret
    #[arg(long)]
    pub(crate) secret_add: Vec<String>,
    /// Remove a secret
    #[arg(long)]
    pub(crate) secret_rm: Vec<String>,
    /// Add a config
    #[arg(long)]
    pub(crate) config_add: Vec<String>,
    /// Remove a config
    #[arg(long)]
    pub(crate) config_rm: Vec<String>,
    /// Add a capability
    #[arg(long)]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability
    #[arg(long)]
    pub(crate) cap_drop: Vec<String>,
    /// Add a supplementary group for the containers' process
    #[arg(long)]
    pub(crate) group_add: Vec<String>,
    /// Remove an additional group
    #[arg(long)]
    pub(crate) group_rm: Vec<String>,
    /// Add or change a namespaced kernel parameter
    #[arg(long)]
    pub(crate) sysctl_add: Vec<String>,
    /// Remove a kernel parameter
    #[arg(long)]
    pub(crate) sysctl_rm: Vec<String>,
    /// Add or change a ulimit (name=soft[:hard])
    #[arg(long)]
    pub(crate) ulimit_add: Vec<String>,
    /// Remove a ulimit by name
    #[arg(long)]
    pub(crate) ulimit_rm: Vec<String>,
    /// Add a line to /etc/hosts (name:ip)
    #[arg(long)]
    pub(crate) host_add: Vec<String>,
    /// Remove lines from /etc/hosts (name, or name:ip)
    #[arg(long)]
    pub(crate) host_rm: Vec<String>,
    /// Add a DNS server
    #[arg(long)]
    pub(crate) dns_add: Vec<String>,
    /// Remove a DNS server
    #[arg(long)]
    pub(crate) dns_rm: Vec<String>,
    /// Add a DNS option
    #[arg(long)]
    pub(crate) dns_option_add: Vec<String>,
    /// Remove a DNS option
    #[arg(long)]
    pub(crate) dns_option_rm: Vec<String>,
    /// Add a DNS search domain
    #[arg(long)]
    pub(crate) dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long)]
    pub(crate) dns_search_rm: Vec<String>,
    #[command(flatten)]
    pub(crate) common: CommonServiceFlags,
    /// Service by name or id
    pub(crate) service: String,
}
