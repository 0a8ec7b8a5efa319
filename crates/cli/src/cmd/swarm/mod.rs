//! The `swarm` subcommands.

mod backup;
mod ca;
mod encryption;
mod plain_check;
pub(crate) mod unlock;

use super::service::skep_label_flags::set_label;
use crate::client::build_query_string;
use crate::cmd::conflict_retry::retry_on_conflict;
use crate::flags::swarm::{
    ChangeAddressFlags, InitFlags, JoinFlags, JoinTokenFlags, LeaveFlags, SwarmCommand, SwarmSettingsFlags,
    SwarmUpdateFlags,
};
use crate::{Client, CommandResult, parse};
use serde_json::Value;
use skep_api_types::RedactedString;
use skep_api_types::container::Warnings;
use skep_api_types::swarm::{AddressRequest, ClusterInfo, InitRequest, JoinRequest, SwarmSpec};
use skep_model::https_routing::{DEFAULT_SECRET_LABEL, FRONTS_LABEL, INGRESS_LABEL};
use skep_model::node_link::{ENCRYPTION_LABEL, KEY_ROTATION_LABEL};

pub(crate) async fn dispatch(client: &Client, verb: SwarmCommand) -> CommandResult {
    match verb {
        SwarmCommand::Address(flags) => change_node_address(client, flags).await,
        SwarmCommand::Backup(flags) => backup::backup(client, &flags).await,
        SwarmCommand::Ca(flags) => ca::show_or_rotate_ca(client, &flags).await,
        SwarmCommand::Import(flags) => super::import::import_swarm(client, &flags).await,
        SwarmCommand::Init(flags) => init(client, &flags).await,
        SwarmCommand::Join(flags) => join(client, &flags).await,
        SwarmCommand::JoinToken(flags) => show_or_rotate_join_token(client, &flags).await,
        SwarmCommand::Leave(flags) => leave(client, &flags).await,
        SwarmCommand::Restore(flags) => backup::restore(client, &flags).await,
        SwarmCommand::Unlock => unlock::unlock_manager(client).await,
        SwarmCommand::UnlockKey(flags) => unlock::show_or_rotate_unlock_key(client, &flags).await,
        SwarmCommand::Update(flags) => update(client, &flags).await,
    }
}

async fn init(client: &Client, flags: &InitFlags) -> CommandResult {
    if flags.settings.encryption.is_some() {
        encryption::fetch_setting(client).await?;
    }
    let mut spec = SwarmSpec::default();
    apply_settings(&mut spec, &flags.settings)?;
    spec.encryption_config.auto_lock_managers = flags.autolock;
    let body = InitRequest {
        listen_addr: flags.listen_addr.clone(),
        advertise_addr: flags.advertise_addr.clone(),
        data_path_addr: flags.data_path_addr.clone(),
        availability: flags.availability.clone(),
        data_path_port: flags.data_path_port.into(),
        default_addr_pool: flags.default_addr_pool.clone(),
        subnet_size: flags.default_addr_pool_mask_length.into(),
        force_new_cluster: flags.force_new_cluster,
        auto_lock_managers: flags.autolock,
        spec,
    };
    let id: String = client.post_decoded("/swarm/init", body).await?;
    println!("Swarm initialized: current node ({id}) is now a manager.\n");
    print_join_command(client, "worker").await?;
    println!("To add a manager to this swarm, run 'skep swarm join-token manager' and follow the instructions.\n");
    if flags.autolock {
        unlock::print_unlock_key(&unlock::fetch_unlock_key(client).await?);
    }
    Ok(())
}

fn apply_settings(spec: &mut SwarmSpec, settings: &SwarmSettingsFlags) -> anyhow::Result<()> {
    if let Some(value) = &settings.encryption {
        set_label(spec.labels.get_or_insert_default(), ENCRYPTION_LABEL, value.clone());
    }
    if !settings.external_ca.is_empty() {
        spec.ca_config.external_cas = ca::parse_external_cas(&settings.external_ca)?;
    }
    if let Some(expiry) = &settings.cert_expiry {
        spec.ca_config.node_cert_expiry = parse::parse_duration_ns(expiry)?;
    }
    if let Some(period) = &settings.dispatcher_heartbeat {
        spec.dispatcher.heartbeat_period = parse::parse_duration_ns(period)?;
    }
    if let Some(count) = settings.max_snapshots {
        spec.raft.keep_old_snapshots = Some(count);
    }
    if let Some(interval) = settings.snapshot_interval {
        spec.raft.snapshot_interval = interval;
    }
    if let Some(limit) = settings.task_history_limit {
        spec.orchestration.task_history_retention_limit = Some(limit);
    }
    Ok(())
}

async fn print_join_command(client: &Client, role: &str) -> CommandResult {
    let token = fetch_join_token(client, role).await?;
    let swarm = client.fetch_system_info().await?.swarm;
    let own = swarm.remote_managers.iter().flatten().find(|manager| manager.node_id == swarm.node_id);
    let address = own.map_or("", |manager| &manager.addr);
    println!(
        "To add a {role} to this swarm, run the following command:\n\n    skep swarm join --token {token} {address}\n"
    );
    Ok(())
}

async fn fetch_join_token(client: &Client, role: &str) -> CommandResult<String> {
    let tokens = client.get_decoded::<ClusterInfo>("/swarm").await?.join_tokens.unwrap_or_default();
    Ok(if role == "manager" { tokens.manager } else { tokens.worker })
}

async fn join(client: &Client, flags: &JoinFlags) -> CommandResult {
    let body = JoinRequest {
        listen_addr: flags.listen_addr.clone(),
        advertise_addr: flags.advertise_addr.clone(),
        data_path_addr: flags.data_path_addr.clone(),
        availability: flags.availability.clone(),
        remote_addrs: vec![flags.remote.clone()],
        join_token: RedactedString(flags.token.clone()),
    };
    client.post("/swarm/join", body).await?;
    let role = if client.fetch_system_info().await?.swarm.control_available { "manager" } else { "worker" };
    println!("This node joined a swarm as a {role}.");
    Ok(())
}

async fn show_or_rotate_join_token(client: &Client, flags: &JoinTokenFlags) -> CommandResult {
    if flags.rotate {
        let swarm = client.get_lossless::<ClusterInfo>("/swarm").await?;
        let version = swarm.meta.version.index.to_string();
        let rotate = if flags.role == "manager" { "rotateManagerToken" } else { "rotateWorkerToken" };
        client
            .post(
                &format!("/swarm/update{}", build_query_string(&[("version", &version), (rotate, "true")])),
                swarm.editable_spec(),
            )
            .await?;
        if !flags.quiet {
            println!("Successfully rotated {} join token.\n", flags.role);
        }
    }
    if flags.quiet {
        println!("{}", fetch_join_token(client, &flags.role).await?);
        return Ok(());
    }
    print_join_command(client, &flags.role).await
}

async fn change_node_address(client: &Client, flags: ChangeAddressFlags) -> CommandResult {
    let body = AddressRequest {
        advertise_addr: flags.advertise_addr.unwrap_or_default(),
        data_path_addr: flags.data_path_addr.unwrap_or_default(),
        manager_addr: flags.manager.unwrap_or_default(),
    };
    let response: Warnings = client.post_decoded("/swarm/address", body).await?;
    for warning in response.warnings {
        eprintln!("WARNING: {warning}");
    }
    println!("Address updated. Tasks keep running.");
    Ok(())
}

async fn leave(client: &Client, flags: &LeaveFlags) -> CommandResult {
    client
        .post(
            &format!("/swarm/leave{}", build_query_string(&[("force", if flags.force { "1" } else { "" })])),
            Value::Null,
        )
        .await?;
    println!("Node left the swarm.");
    Ok(())
}

async fn update(client: &Client, flags: &SwarmUpdateFlags) -> CommandResult {
    encryption::prepare_update(client, flags).await?;
    // The leader writes to the same object, for example after the first backup of a new plan.
    retry_on_conflict(|| try_update(client, flags)).await
}

async fn try_update(client: &Client, flags: &SwarmUpdateFlags) -> CommandResult {
    let swarm = client.get_lossless::<ClusterInfo>("/swarm").await?;
    let mut spec = swarm.editable_spec();
    apply_settings(&mut spec, &flags.settings)?;
    if let Some(autolock) = flags.autolock {
        spec.encryption_config.auto_lock_managers = autolock;
    }
    let fronts = (!flags.https_fronts.is_empty()).then(|| flags.https_fronts.join(","));
    let labels = [
        (DEFAULT_SECRET_LABEL, flags.https_default_secret.clone()),
        (skep_model::fork::FORK_DOMAIN_LABEL, flags.fork_domain.clone()),
        (FRONTS_LABEL, fronts),
        (KEY_ROTATION_LABEL, flags.rotate_link_keys.then(|| swarm.meta.version.index.to_string())),
        (INGRESS_LABEL, flags.https_ingress.clone()),
    ];
    for (label, value) in labels {
        if let Some(value) = value {
            set_label(spec.labels.get_or_insert_default(), label, value);
        }
    }
    for (label, value) in &flags.backups.labels {
        set_label(spec.labels.get_or_insert_default(), label, value.clone());
    }
    let version = swarm.meta.version.index.to_string();
    client.post(&format!("/swarm/update{}", build_query_string(&[("version", &version)])), spec).await?;
    println!("Swarm updated.");
    let was_locked = swarm.spec.encryption_config.auto_lock_managers;
    if flags.autolock == Some(true) && !was_locked {
        unlock::print_unlock_key(&unlock::fetch_unlock_key(client).await?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{SkepCli, TopLevelCommand};
    use crate::response::edit_test_json;
    use serde_json::json;

    #[test]
    fn an_update_keeps_unknown_settings_and_sends_a_limit_of_zero() {
        let parsed = SkepCli::parse_command_line(["skep", "swarm", "update", "--task-history-limit=0"]).unwrap();
        let TopLevelCommand::Swarm(SwarmCommand::Update(flags)) = parsed.verb else { panic!("not an update") };
        let mut spec = json!({"Orchestration": {"Future": 1}});
        edit_test_json(&mut spec, |spec| apply_settings(spec, &flags.settings)).unwrap();
        assert_eq!(spec, json!({"Orchestration": {"Future": 1, "TaskHistoryRetentionLimit": 0}}));
    }
}
