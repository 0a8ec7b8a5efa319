//! `service update`: applies the add and remove flags to an existing spec. Its only I/O is looking up objects by name.

use super::spec_from_flags::{
    apply_shared_create_update_flags, extra_host_to_hosts_line, parse_generic_resources, parse_network,
    parse_placement_preferences, parse_published_ports, resolve_configs, resolve_secrets, split_shell_words,
};
use crate::client::encode_path_segment;
use crate::flags::service_update::ServiceUpdateFlags;
use crate::{Client, CommandResult, parse};
use anyhow::anyhow;
use skep_api_types::network::Network;
use skep_api_types::service::{
    ContainerSpec, DnsConfig, GenericResource, NetworkAttachment, Placement, PlacementPreference, PortConfig,
    ServiceSpec,
};
use std::collections::BTreeMap;

/// Applies all flags to `spec`.
///
/// # Errors
/// A value is malformed, or a named object does not exist.
pub(crate) async fn apply_update_flags(
    client: &Client,
    spec: &mut ServiceSpec,
    flags: &ServiceUpdateFlags,
) -> CommandResult {
    apply_shared_create_update_flags(spec, &flags.common)?;
    if let Some(replicas) = flags.replicas {
        set_replicas(spec, replicas)
            .ok_or_else(|| anyhow!("replicas can only be used with replicated or replicated-job mode"))?;
    }
    if let Some(limit) = flags.max_concurrent {
        let Some(job) = &mut spec.mode.replicated_job else {
            return Err(anyhow!("max-concurrent can only be used with replicated-job mode").into());
        };
        job.max_concurrent = Some(limit);
    }
    edit_map(&mut spec.labels, &flags.label_add, &flags.label_rm);
    super::skep_label_flags::update_https_routes(spec, &flags.publish_add, &flags.publish_rm)?;
    if flags.force {
        increment_force_update(spec);
    }
    update_container_spec(spec.container_mut(), flags)?;
    update_placement(spec.placement_mut(), flags)?;
    let reserved = &mut spec.task_template.reservations_mut().generic_resources;
    edit_list_by_key(
        reserved,
        parse_generic_resources(&flags.generic_resource_add)?,
        &flags.generic_resource_rm,
        resource_kind,
    );
    let container = spec.container_mut();
    let secrets = resolve_secrets(client, &flags.secret_add).await?;
    edit_list_by_key(&mut container.secrets, secrets, &flags.secret_rm, |secret| secret.secret_name.clone());
    let configs = resolve_configs(client, &flags.config_add).await?;
    edit_list_by_key(&mut container.configs, configs, &flags.config_rm, |config| config.config_name.clone());
    update_networks(client, &mut spec.task_template.networks, flags).await?;
    update_published_ports(&mut spec.endpoint_spec.get_or_insert_default().ports, flags)?;
    Ok(())
}

fn update_placement(placement: &mut Placement, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    flags.constraint_add.iter().try_for_each(|text| parse::validate_placement_constraint(text))?;
    edit_string_list(&mut placement.constraints, &flags.constraint_add, &flags.constraint_rm);
    let added = parse_placement_preferences(&flags.placement_pref_add)?;
    edit_list_by_key(&mut placement.preferences, added, &flags.placement_pref_rm, format_preference);
    Ok(())
}

fn format_preference(preference: &PlacementPreference) -> String {
    format!("spread={}", preference.spread.as_ref().map_or("", |spread| &spread.spread_descriptor))
}

fn resource_kind(resource: &GenericResource) -> String {
    resource.discrete_resource_spec.as_ref().map(|discrete| discrete.kind.clone()).unwrap_or_default()
}

/// Applies `--publish-add` and `--publish-rm` to a service's ports. One container port can be published several times,
/// and `--publish-rm` removes all of its mappings.
fn update_published_ports(list: &mut Vec<PortConfig>, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    let target = |port: &PortConfig| format!("{}/{}", port.target_port, port.protocol);
    let removed: Vec<String> = parse_published_ports(&flags.publish_rm)?.iter().map(target).collect();
    edit_list_by_key(list, Vec::new(), &removed, target);
    let whole = |port: &PortConfig| format!("{}:{}:{}", port.published_port, target(port), port.publish_mode);
    edit_list_by_key(list, parse_published_ports(&flags.publish_add)?, &[], whole);
    Ok(())
}

/// Applies the add and remove flags for the container spec's lists and maps.
fn update_container_spec(spec: &mut ContainerSpec, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    if let Some(image) = &flags.image {
        spec.image = image.clone();
    }
    if let Some(args) = &flags.args {
        spec.args = split_shell_words(args);
    }

    edit_map(&mut spec.labels, &flags.container_label_add, &flags.container_label_rm);
    edit_map(&mut spec.sysctls, &flags.sysctl_add, &flags.sysctl_rm);
    let environment = parse::collect_env_vars(&flags.env_add, &[])?;
    let variable = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
    edit_list_by_key(&mut spec.env, environment, &flags.env_rm, variable);
    let mounts = parse::parse_each(&flags.mount_add, parse::parse_mount_flag)?;
    edit_list_by_key(&mut spec.mounts, mounts, &flags.mount_rm, |mount| mount.target.clone());
    let ulimits = parse::parse_each(&flags.ulimit_add, parse::parse_ulimit)?;
    edit_list_by_key(&mut spec.ulimits, ulimits, &flags.ulimit_rm, |limit| limit.name.clone());
    edit_string_list(&mut spec.groups, &flags.group_add, &flags.group_rm);
    let mut dns = spec.dns_config.clone().unwrap_or_default();
    edit_string_list(&mut dns.nameservers, &flags.dns_add, &flags.dns_rm);
    edit_string_list(&mut dns.options, &flags.dns_option_add, &flags.dns_option_rm);
    edit_string_list(&mut dns.search, &flags.dns_search_add, &flags.dns_search_rm);
    if spec.dns_config.is_some() || dns != DnsConfig::default() {
        spec.dns_config = Some(dns);
    }
    update_capabilities(spec, flags);
    update_extra_hosts(&mut spec.hosts, flags)
}

/// Applies `--cap-add` and `--cap-drop` to a container spec. Adding a capability removes it from the spec's drop list,
/// and dropping one removes it from the add list. If both flags name the same capability, `--cap-add` wins.
fn update_capabilities(spec: &mut ContainerSpec, flags: &ServiceUpdateFlags) {
    let name = |given: &str| {
        let name = given.to_ascii_uppercase();
        if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
    };
    let names = |given: &[String]| given.iter().map(|text| name(text)).collect::<Vec<_>>();
    let add = names(&flags.cap_add);
    let mut drop = names(&flags.cap_drop);
    drop.retain(|dropped| !add.contains(dropped));
    edit_list_by_key(&mut spec.capability_add, add.clone(), &drop, |entry| name(entry));
    edit_list_by_key(&mut spec.capability_drop, drop, &add, |entry| name(entry));
}

/// Applies `--host-add` and `--host-rm`. Entries are stored as `IP name`, and removed by `name:IP` or by name alone.
fn update_extra_hosts(list: &mut Vec<String>, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    let is_removed = |entry: &String| {
        let (ip, name) = entry.split_once(' ').unwrap_or((entry, ""));
        flags.host_rm.iter().any(|given| given == name || *given == format!("{name}:{ip}"))
    };
    let removed: Vec<String> = list.iter().filter(|entry| is_removed(entry)).cloned().collect();
    let added = parse::parse_each(&flags.host_add, extra_host_to_hosts_line)?;
    edit_string_list(list, &added, &removed);
    Ok(())
}

/// Forces all tasks to be replaced, by incrementing `ForceUpdate`.
pub(super) fn increment_force_update(spec: &mut ServiceSpec) {
    spec.task_template.force_update += 1;
}

/// Sets the number of replicas, or a job's total completions. Returns `None` for global modes.
pub(crate) fn set_replicas(spec: &mut ServiceSpec, count: u64) -> Option<()> {
    match &mut spec.mode.replicated {
        Some(replicated) => replicated.replicas = Some(count),
        None => spec.mode.replicated_job.as_mut()?.total_completions = Some(count),
    }
    Some(())
}

/// Removes the `remove` keys from a map, then inserts the `KEY=value` pairs in `add`.
fn edit_map(map: &mut BTreeMap<String, String>, add: &[String], remove: &[String]) {
    map.retain(|key, _| !remove.contains(key));
    map.extend(parse::parse_key_values(add));
}

/// Adds and removes entries in a list of strings.
fn edit_string_list(list: &mut Vec<String>, add: &[String], remove: &[String]) {
    edit_list_by_key(list, add.to_vec(), remove, String::clone);
}

/// Edits a list whose entries are identified by the function `key`. Deletes the entries whose key is in `remove`,
/// then appends the entries in `add`, which replace any with the same key.
fn edit_list_by_key<T>(list: &mut Vec<T>, add: Vec<T>, remove: &[String], key: impl Fn(&T) -> String) {
    list.retain(|entry| {
        let this = key(entry);
        !remove.contains(&this) && !add.iter().any(|new| key(new) == this)
    });
    list.extend(add);
}

async fn update_networks(
    client: &Client,
    list: &mut Vec<NetworkAttachment>,
    flags: &ServiceUpdateFlags,
) -> CommandResult {
    let mut removed = Vec::new();
    // Scripts pass an empty name for an unset variable, and its path would be that of the list.
    for name in flags.network_rm.iter().filter(|name| !name.is_empty()) {
        // Stored targets are ids.
        let network: Network = client.get_decoded(&format!("/networks/{}", encode_path_segment(name))).await?;
        removed.push(network.id);
        removed.push(name.clone());
    }
    let added = parse::parse_each(&flags.network_add, parse_network)?;
    edit_list_by_key(list, added, &removed, |entry| entry.target.clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::service::ServiceCommand;
    use crate::flags::{SkepCli, TopLevelCommand};
    use crate::response::edit_test_json;
    use serde_json::{Value, json};

    #[test]
    fn lists_replace_by_key() {
        let mut list = vec!["A=1".to_owned(), "B=2".to_owned()];
        let key = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
        edit_list_by_key(&mut list, vec!["A=3".into()], &["B".to_owned()], key);
        assert_eq!(list, ["A=3"]);
    }

    /// Checks how flags change a container spec.
    fn check(flags: &[&str], mut spec: Value, expect: &Value) {
        let words = ["skep", "service", "update"].iter().chain(flags).chain(&["web"]);
        let TopLevelCommand::Service(ServiceCommand::Update(parsed)) = SkepCli::parse_command_line(words).unwrap().verb
        else {
            panic!("{flags:?}")
        };
        edit_test_json(&mut spec, |spec| update_container_spec(spec, &parsed)).unwrap();
        assert_eq!(&spec, expect, "{flags:?}");
    }

    #[test]
    fn lists_of_the_container_are_edited_by_entry() {
        check(&["--dns-add=1.1.1.1"], json!({}), &json!({"DNSConfig": {"Nameservers": ["1.1.1.1"]}}));
        let dns = json!({"DNSConfig": {"Search": ["a", "b"], "Options": ["ndots:1"]}});
        let expect = json!({"DNSConfig": {"Search": ["b"], "Options": ["ndots:1", "rotate"]}});
        check(&["--dns-search-rm=a", "--dns-option-add=rotate"], dns, &expect);
        check(&["--group-add=2", "--group-rm=1"], json!({"Groups": ["1"]}), &json!({"Groups": ["2"]}));
        check(&["--sysctl-add=b=2", "--sysctl-rm=a"], json!({"Sysctls": {"a": "1"}}), &json!({"Sysctls": {"b": "2"}}));
        let limits = |soft: i64| json!({"Ulimits": [{"Name": "nofile", "Soft": soft, "Hard": 9}]});
        check(&["--ulimit-add=nofile=2:9"], limits(1), &limits(2));
        check(&["--ulimit-rm=nofile"], limits(1), &json!({}));
    }

    #[test]
    fn hosts_go_by_name_or_by_name_and_address() {
        let hosts = json!({"Hosts": ["1.1.1.1 a", "2.2.2.2 a", "3.3.3.3 b"]});
        check(&["--host-rm=a:1.1.1.1"], hosts.clone(), &json!({"Hosts": ["2.2.2.2 a", "3.3.3.3 b"]}));
        check(&["--host-rm=a", "--host-add=c:::1"], hosts, &json!({"Hosts": ["3.3.3.3 b", "::1 c"]}));
    }

    #[test]
    fn a_capability_is_either_added_or_dropped() {
        let spec = json!({"CapabilityAdd": ["CAP_SYS_TIME"], "CapabilityDrop": ["NET_RAW"]});
        let expect = json!({"CapabilityAdd": ["CAP_NET_RAW"], "CapabilityDrop": ["CAP_SYS_TIME"]});
        check(&["--cap-add=net_raw", "--cap-drop=sys_time"], spec, &expect);
    }

    #[test]
    fn a_target_port_can_be_published_twice_and_is_withdrawn_as_a_whole() {
        let check = |flags: &[&str], before: &[&str], expect: &[&str]| {
            let all = |given: &[&str]| {
                parse_published_ports(&given.iter().map(|&p| p.to_owned()).collect::<Vec<_>>()).unwrap()
            };
            let words = ["skep", "service", "update"].iter().chain(flags).chain(&["web"]);
            let TopLevelCommand::Service(ServiceCommand::Update(parsed)) =
                SkepCli::parse_command_line(words).unwrap().verb
            else {
                panic!("{flags:?}")
            };
            let mut list = all(before);
            update_published_ports(&mut list, &parsed).unwrap();
            assert_eq!(list, all(expect), "{flags:?}");
        };
        check(&["--publish-add=81:80"], &["80:80"], &["80:80", "81:80"]);
        check(&["--publish-add=80:80"], &["80:80"], &["80:80"]);
        check(&["--publish-rm=80"], &["80:80", "81:80", "53:53/udp"], &["53:53/udp"]);
        check(&["--publish-rm=53/udp", "--publish-add=54:53/udp"], &["53:53/udp"], &["54:53/udp"]);
    }

    #[test]
    fn maps_add_and_remove() {
        let mut map = BTreeMap::new();
        edit_map(&mut map, &["a=b".to_owned()], &[]);
        edit_map(&mut map, &["c=d".to_owned()], &["a".to_owned()]);
        assert_eq!(json!(map), json!({"c": "d"}));
    }

    #[test]
    fn unknown_fields_stay_except_in_a_replaced_entry() {
        let kept = json!({"Target": "/a", "Future": 1});
        let before = json!({"Future": 0, "Mounts": [kept, {"Target": "/b", "Future": 2}]});
        let after = json!({"Future": 0, "Mounts": [kept, {"Type": "tmpfs", "Target": "/b"}]});
        check(&["--mount-add=type=tmpfs,dst=/b"], before, &after);
    }
}
