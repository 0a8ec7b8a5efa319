//! `service update`: applies the add and remove flags to an existing spec. Its only I/O is looking up objects by name.

use super::spec_from_flags::{
    apply_shared_create_update_flags, edit_json_map, extra_host_to_hosts_line, parse_generic_resources, parse_network,
    parse_placement_preferences, parse_published_ports, resolve_secret_or_config, split_shell_words,
};
use crate::client::encode_path_segment;
use crate::flags::service_update::ServiceUpdateFlags;
use crate::table_cell::format_cell;
use crate::{Client, CommandResult, parse};
use anyhow::anyhow;
use serde_json::Value;

/// Applies all flags to `spec`.
///
/// # Errors
/// A value is malformed, or a named object does not exist.
pub(crate) async fn apply_update_flags(client: &Client, spec: &mut Value, flags: &ServiceUpdateFlags) -> CommandResult {
    apply_shared_create_update_flags(spec, &flags.common)?;
    if let Some(replicas) = flags.replicas {
        set_replicas(spec, replicas)
            .ok_or_else(|| anyhow!("replicas can only be used with replicated or replicated-job mode"))?;
    }
    if let Some(limit) = flags.max_concurrent {
        if spec["Mode"]["ReplicatedJob"].is_null() {
            return Err(anyhow!("max-concurrent can only be used with replicated-job mode").into());
        }
        spec["Mode"]["ReplicatedJob"]["MaxConcurrent"] = limit.into();
    }
    edit_json_map(&mut spec["Labels"], &flags.label_add, &flags.label_rm);
    super::skep_label_flags::update_https_routes(spec, &flags.publish_add, &flags.publish_rm)?;
    if flags.force {
        increment_force_update(spec);
    }
    let task = &mut spec["TaskTemplate"];
    if let Some(image) = &flags.image {
        task["ContainerSpec"]["Image"] = image.clone().into();
    }
    if let Some(args) = &flags.args {
        task["ContainerSpec"]["Args"] = split_shell_words(args).into();
    }
    update_container_spec(&mut task["ContainerSpec"], flags)?;
    flags.constraint_add.iter().try_for_each(|text| parse::validate_placement_constraint(text))?;
    edit_json_string_list(&mut task["Placement"]["Constraints"], &flags.constraint_add, &flags.constraint_rm);
    let preference = |entry: &Value| format!("spread={}", format_cell(&entry["Spread"]["SpreadDescriptor"]));
    edit_json_list_by_key(
        &mut task["Placement"]["Preferences"],
        parse_placement_preferences(&flags.placement_pref_add)?,
        &flags.placement_pref_rm,
        preference,
    );
    edit_json_list_by_key(
        &mut task["Resources"]["Reservations"]["GenericResources"],
        parse_generic_resources(&flags.generic_resource_add)?,
        &flags.generic_resource_rm,
        |entry| format_cell(&entry["DiscreteResourceSpec"]["Kind"]),
    );
    for (kind, list, name, add, remove) in [
        ("secret", "Secrets", "SecretName", &flags.secret_add, &flags.secret_rm),
        ("config", "Configs", "ConfigName", &flags.config_add, &flags.config_rm),
    ] {
        let mut added = Vec::new();
        for given in add {
            added.push(resolve_secret_or_config(client, given, kind).await?);
        }
        edit_json_list_by_key(&mut task["ContainerSpec"][list], added, remove, |entry| format_cell(&entry[name]));
    }
    update_networks(client, &mut task["Networks"], flags).await?;
    update_published_ports(&mut spec["EndpointSpec"]["Ports"], flags)?;
    Ok(())
}

/// Applies `--publish-add` and `--publish-rm` to a service's ports. One container port can be published several times,
/// and `--publish-rm` removes all of its mappings.
fn update_published_ports(list: &mut Value, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    let target = |port: &Value| format!("{}/{}", port["TargetPort"], format_cell(&port["Protocol"]));
    let removed: Vec<String> = parse_published_ports(&flags.publish_rm)?.iter().map(target).collect();
    edit_json_list_by_key(list, Vec::new(), &removed, target);
    let whole =
        |port: &Value| format!("{}:{}:{}", port["PublishedPort"], target(port), format_cell(&port["PublishMode"]));
    edit_json_list_by_key(list, parse_published_ports(&flags.publish_add)?, &[], whole);
    Ok(())
}

/// Applies the add and remove flags for the container spec's lists and maps.
fn update_container_spec(spec: &mut Value, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    edit_json_map(&mut spec["Labels"], &flags.container_label_add, &flags.container_label_rm);
    edit_json_map(&mut spec["Sysctls"], &flags.sysctl_add, &flags.sysctl_rm);
    let environment = parse::collect_env_vars(&flags.env_add, &[])?.into_iter().map(Value::from).collect();
    let variable = |entry: &Value| format_cell(entry).split('=').next().unwrap_or_default().to_owned();
    edit_json_list_by_key(&mut spec["Env"], environment, &flags.env_rm, variable);
    let mounts = flags.mount_add.iter().map(|m| parse::parse_mount_flag(m)).collect::<anyhow::Result<_>>()?;
    edit_json_list_by_key(&mut spec["Mounts"], mounts, &flags.mount_rm, |mount| format_cell(&mount["Target"]));
    let ulimits = flags.ulimit_add.iter().map(|u| parse::parse_ulimit(u)).collect::<anyhow::Result<_>>()?;
    edit_json_list_by_key(&mut spec["Ulimits"], ulimits, &flags.ulimit_rm, |limit| format_cell(&limit["Name"]));
    edit_json_string_list(&mut spec["Groups"], &flags.group_add, &flags.group_rm);
    for (field, add, remove) in [
        ("Nameservers", &flags.dns_add, &flags.dns_rm),
        ("Options", &flags.dns_option_add, &flags.dns_option_rm),
        ("Search", &flags.dns_search_add, &flags.dns_search_rm),
    ] {
        if !(add.is_empty() && remove.is_empty()) {
            edit_json_string_list(&mut spec["DNSConfig"][field], add, remove);
        }
    }
    update_capabilities(spec, flags);
    update_extra_hosts(&mut spec["Hosts"], flags)
}

/// Applies `--cap-add` and `--cap-drop` to a container spec. Adding a capability removes it from the spec's drop list,
/// and dropping one removes it from the add list. If both flags name the same capability, `--cap-add` wins.
fn update_capabilities(spec: &mut Value, flags: &ServiceUpdateFlags) {
    let name = |given: &str| {
        let name = given.to_ascii_uppercase();
        if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
    };
    let names = |given: &[String]| given.iter().map(|text| name(text)).collect::<Vec<_>>();
    let add = names(&flags.cap_add);
    let mut drop = names(&flags.cap_drop);
    drop.retain(|dropped| !add.contains(dropped));
    for (field, add, remove) in [("CapabilityAdd", &add, &drop), ("CapabilityDrop", &drop, &add)] {
        let add = add.iter().cloned().map(Value::from).collect();
        edit_json_list_by_key(&mut spec[field], add, remove, |entry| name(&format_cell(entry)));
    }
}

/// Applies `--host-add` and `--host-rm`. Entries are stored as `IP name`, and removed by `name:IP` or by name alone.
fn update_extra_hosts(list: &mut Value, flags: &ServiceUpdateFlags) -> anyhow::Result<()> {
    let is_removed = |entry: &String| {
        let (ip, name) = entry.split_once(' ').unwrap_or((entry, ""));
        flags.host_rm.iter().any(|given| given == name || *given == format!("{name}:{ip}"))
    };
    let removed: Vec<String> = list.as_array().into_iter().flatten().map(format_cell).filter(is_removed).collect();
    let added =
        flags.host_add.iter().map(|given| extra_host_to_hosts_line(given)).collect::<anyhow::Result<Vec<_>>>()?;
    edit_json_string_list(list, &added, &removed);
    Ok(())
}

/// Forces all tasks to be replaced, by incrementing `ForceUpdate`.
pub(super) fn increment_force_update(spec: &mut Value) {
    let forced = &mut spec["TaskTemplate"]["ForceUpdate"];
    *forced = (forced.as_u64().unwrap_or(0) + 1).into();
}

/// Sets the number of replicas, or a job's total completions. Returns `None` for global modes.
pub(crate) fn set_replicas(spec: &mut Value, count: u64) -> Option<()> {
    for (mode, field) in [("Replicated", "Replicas"), ("ReplicatedJob", "TotalCompletions")] {
        if !spec["Mode"][mode].is_null() {
            spec["Mode"][mode][field] = count.into();
            return Some(());
        }
    }
    None
}

/// Adds and removes entries in a JSON list of strings.
fn edit_json_string_list(list: &mut Value, add: &[String], remove: &[String]) {
    edit_json_list_by_key(list, add.iter().cloned().map(Value::from).collect(), remove, format_cell);
}

/// Edits a JSON list whose entries are identified by the function `key`. Deletes the entries whose key is in `remove`,
/// then appends the entries in `add`, which replace any with the same key.
fn edit_json_list_by_key(list: &mut Value, add: Vec<Value>, remove: &[String], key: impl Fn(&Value) -> String) {
    if add.is_empty() && remove.is_empty() {
        return;
    }
    let mut entries = list.as_array().cloned().unwrap_or_default();
    entries.retain(|entry| {
        let this = key(entry);
        !remove.contains(&this) && !add.iter().any(|new| key(new) == this)
    });
    entries.extend(add);
    *list = entries.into();
}

async fn update_networks(client: &Client, list: &mut Value, flags: &ServiceUpdateFlags) -> CommandResult {
    let mut removed = Vec::new();
    for name in &flags.network_rm {
        // Stored targets are ids.
        removed.push(format_cell(&client.get(&format!("/networks/{}", encode_path_segment(name))).await?["Id"]));
        removed.push(name.clone());
    }
    let added = flags.network_add.iter().map(|n| parse_network(n)).collect::<anyhow::Result<_>>()?;
    edit_json_list_by_key(list, added, &removed, |entry| format_cell(&entry["Target"]));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::service::ServiceCommand;
    use crate::flags::{SkepCli, TopLevelCommand};
    use serde_json::json;

    #[test]
    fn lists_replace_by_key() {
        let mut list = json!(["A=1", "B=2"]);
        let key = |entry: &Value| format_cell(entry).split('=').next().unwrap_or_default().to_owned();
        edit_json_list_by_key(&mut list, vec!["A=3".into()], &["B".to_owned()], key);
        assert_eq!(list, json!(["A=3"]));
    }

    /// Checks how flags change a container spec.
    fn check(flags: &[&str], mut spec: Value, expect: &Value) {
        let words = ["skep", "service", "update"].iter().chain(flags).chain(&["web"]);
        let TopLevelCommand::Service(ServiceCommand::Update(parsed)) = SkepCli::parse_command_line(words).unwrap().verb
        else {
            panic!("{flags:?}")
        };
        update_container_spec(&mut spec, &parsed).unwrap();
        spec.as_object_mut().unwrap().retain(|_, value| !value.is_null());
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
        check(&["--ulimit-rm=nofile"], limits(1), &json!({"Ulimits": []}));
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
            let mut list = all(before).into();
            update_published_ports(&mut list, &parsed).unwrap();
            assert_eq!(list, Value::from(all(expect)), "{flags:?}");
        };
        check(&["--publish-add=81:80"], &["80:80"], &["80:80", "81:80"]);
        check(&["--publish-add=80:80"], &["80:80"], &["80:80"]);
        check(&["--publish-rm=80"], &["80:80", "81:80", "53:53/udp"], &["53:53/udp"]);
        check(&["--publish-rm=53/udp", "--publish-add=54:53/udp"], &["53:53/udp"], &["54:53/udp"]);
    }

    #[test]
    fn maps_add_and_remove() {
        let mut map = Value::Null;
        edit_json_map(&mut map, &["a=b".to_owned()], &[]);
        edit_json_map(&mut map, &["c=d".to_owned()], &["a".to_owned()]);
        assert_eq!(map, json!({"c": "d"}));
    }
}
