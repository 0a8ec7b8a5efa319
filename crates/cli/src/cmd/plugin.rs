//! The `plugin` subcommands.

use super::inspect::{PLUGIN, inspect_objects_of_kind};
use super::pull_push::{TransferProgress, auth_header, with_default_tag};
use super::run_for_each_name;
use crate::client::{RequestPayload, build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::plugin::{InstallFlags, PluginCommand, PluginCreateFlags, PushFlags, UpgradeFlags};
use crate::format::PrintableList;
use crate::table_cell::format_cell;
use crate::tar_packer::TarSource;
use crate::{Client, CommandResult, humanize, list_format_templates, stream};
use anyhow::{Context, anyhow};
use hyper::Method;
use serde_json::{Value, json};
use skep_model::image::ImageReference;

pub(crate) async fn dispatch(client: &Client, verb: PluginCommand) -> CommandResult {
    match verb {
        PluginCommand::Create(flags) => create(client, &flags).await,
        PluginCommand::Disable(flags) => {
            let options = build_query_string(&[("force", if flags.force { "1" } else { "" })]);
            client.post(&format!("{}/disable{options}", plugin_api_path(&flags.name)), Value::Null).await?;
            println!("{}", flags.name);
            Ok(())
        }
        PluginCommand::Enable(flags) => {
            enable(client, &flags.name, flags.timeout).await?;
            println!("{}", flags.name);
            Ok(())
        }
        PluginCommand::Inspect(flags) => inspect_objects_of_kind(client, &flags.names, &flags.format, &PLUGIN).await,
        PluginCommand::Install(flags) => install(client, &flags).await,
        PluginCommand::Ls(flags) => list(client, &flags).await,
        PluginCommand::Push(flags) => push(client, &flags).await,
        PluginCommand::Rm(flags) => {
            let options = build_query_string(&[("force", if flags.force { "1" } else { "" })]);
            let options = &options;
            run_for_each_name(&flags.names, |name| async move {
                client.delete(&format!("{}{options}", plugin_api_path(name))).await?;
                Ok(Some(name.to_owned()))
            })
            .await
        }
        PluginCommand::Set(flags) => change_settings(client, &flags.name, &flags.settings).await,
        PluginCommand::Upgrade(flags) => upgrade(client, &flags).await,
    }
}

/// Returns a plugin's API path, keeping the slashes in its name unescaped.
fn plugin_api_path(name: &str) -> String {
    format!("/plugins/{}", name.split('/').map(encode_path_segment).collect::<Vec<_>>().join("/"))
}

async fn enable(client: &Client, name: &str, timeout_s: u64) -> CommandResult {
    let options = build_query_string(&[("timeout", &timeout_s.to_string())]);
    client.post(&format!("{}/enable{options}", plugin_api_path(name)), Value::Null).await.map(drop)
}

async fn change_settings(client: &Client, name: &str, settings: &[String]) -> CommandResult {
    client.post(&format!("{}/set", plugin_api_path(name)), json!(settings)).await.map(drop)
}

async fn install(client: &Client, flags: &InstallFlags) -> CommandResult {
    let remote = with_default_tag(&flags.name);
    let name = if flags.alias.is_empty() { remote.clone() } else { with_default_tag(&flags.alias) };
    let verb = format!("/plugins/pull{}", build_query_string(&[("remote", &remote), ("name", &name)]));
    grant_privileges_and_pull(client, &remote, &verb, flags.grant_all_permissions, "installing").await?;
    if !flags.settings.is_empty() {
        change_settings(client, &name, &flags.settings).await?;
    }
    if !flags.disable {
        enable(client, &name, 0).await?;
    }
    println!("Installed plugin {}", flags.name);
    Ok(())
}

async fn upgrade(client: &Client, flags: &UpgradeFlags) -> CommandResult {
    let present = client.get(&format!("{}/json", plugin_api_path(&flags.name))).await?;
    let from = format_cell(&present["PluginReference"]);
    let remote = with_default_tag(if flags.remote.is_empty() { &from } else { &flags.remote });
    if !flags.skip_remote_check && !is_same_repository(&from, &remote) {
        let next = "use --skip-remote-check to upgrade to another plugin";
        return Err(anyhow!("{remote} is not a version of {from}: {next}").into());
    }
    let verb = format!("{}/upgrade{}", plugin_api_path(&flags.name), build_query_string(&[("remote", &remote)]));
    grant_privileges_and_pull(client, &remote, &verb, flags.grant_all_permissions, "upgrading").await?;
    println!("Upgraded plugin {} to {remote}", flags.name);
    Ok(())
}

/// Returns whether two references are valid and name the same repository of the same registry.
fn is_same_repository(left: &str, right: &str) -> bool {
    match (ImageReference::parse(left), ImageReference::parse(right)) {
        (Ok(left), Ok(right)) => left.registry == right.registry && left.repository == right.repository,
        _ => false,
    }
}

/// Asks the user to grant the privileges that the plugin reference `remote` requires, then downloads the plugin.
/// `grant_all` skips the prompt. `verb` is the API path of the pull or upgrade endpoint. `doing` names the operation in
/// the error message if the user declines.
async fn grant_privileges_and_pull(
    client: &Client,
    remote: &str,
    verb: &str,
    grant_all: bool,
    doing: &str,
) -> CommandResult {
    let auth = auth_header(remote);
    let privileges = format!("/plugins/privileges{}", build_query_string(&[("remote", remote)]));
    let wanted = client.request_json(Method::GET, &privileges, &auth, RequestPayload::Empty).await?;
    if !grant_all && !confirm_privileges(remote, &wanted)? {
        return Err(anyhow!("permission denied while {doing} plugin {remote}").into());
    }
    let response = client.send(Method::POST, verb, &auth, RequestPayload::Json(wanted)).await?;
    let mut progress = TransferProgress::new(false, false);
    stream::for_each_json_line(response, |line| progress.show_message(&line)).await
}

/// Asks the user to grant a plugin's privileges. Returns `true` without asking if it requests none.
fn confirm_privileges(name: &str, wanted: &Value) -> anyhow::Result<bool> {
    let lines: Vec<String> = wanted.as_array().into_iter().flatten().map(format_privilege).collect();
    if lines.is_empty() {
        return Ok(true);
    }
    println!("Plugin \"{name}\" is requesting the following privileges:");
    lines.iter().for_each(|line| println!("{line}"));
    print!("Do you grant the above permissions? [y/N] ");
    crate::output::flush_stdout()?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    Ok(response.trim().eq_ignore_ascii_case("y"))
}

fn format_privilege(privilege: &Value) -> String {
    let values: Vec<String> = privilege["Value"].as_array().into_iter().flatten().map(format_cell).collect();
    format!(" - {}: [{}]", format_cell(&privilege["Name"]), values.join(" "))
}

async fn create(client: &Client, flags: &PluginCreateFlags) -> CommandResult {
    let source = std::fs::canonicalize(&flags.directory).with_context(|| flags.directory.clone())?;
    let (reader, packing) = TarSource { source, ..TarSource::default() }.start_packing();
    let payload = RequestPayload::Stream { reader: Box::new(reader), content_type: "application/x-tar" };
    let options = build_query_string(&[("name", &flags.name)]);
    let sent = client.send(Method::POST, &format!("/plugins/create{options}"), &[], payload).await;
    packing.replace_error_if_packing_failed(sent)?;
    println!("{}", flags.name);
    Ok(())
}

async fn push(client: &Client, flags: &PushFlags) -> CommandResult {
    let auth = auth_header(&flags.name);
    let response = client
        .send(Method::POST, &format!("{}/push", plugin_api_path(&flags.name)), &auth, RequestPayload::Empty)
        .await?;
    let mut progress = TransferProgress::new(false, false);
    stream::for_each_json_line(response, |line| progress.show_message(&line)).await
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let response =
        client.get(&format!("/plugins{}", build_query_string(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    let row = |plugin: &Value| {
        let id = format_cell(&plugin["Id"]);
        json!({
            "ID": if flags.no_trunc { id } else { humanize::short_id(&id) }, "Name": plugin["Name"],
            "Description": plugin["Config"]["Description"], "Enabled": plugin["Enabled"],
            "PluginReference": plugin["PluginReference"],
        })
    };
    let mut rows: Vec<Value> = response.as_array().into_iter().flatten().map(row).collect();
    rows.sort_by_key(|row| format_cell(&row["Name"]));
    let columns = [("ID", "ID"), ("Name", "NAME"), ("Description", "DESCRIPTION"), ("Enabled", "ENABLED")];
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::PLUGINS }
        .print(&flags.format, flags.quiet)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_plugin_wants_is_a_line_each() {
        let wanted = json!({"Name": "network", "Description": "permissions to access a network", "Value": ["host"]});
        assert_eq!(format_privilege(&wanted), " - network: [host]");
        assert_eq!(plugin_api_path("127.0.0.1:5000/a/b:1"), "/plugins/127.0.0.1%3A5000/a/b%3A1");
    }

    #[test]
    fn repositories_are_compared_by_their_full_names() {
        assert!(is_same_repository("vieux/sshfs:1", "vieux/sshfs:2"));
        assert!(!is_same_repository("vieux/sshfs:1", "eux/sshfs:2"));
        assert!(!is_same_repository("example.org/vieux/sshfs:1", "vieux/sshfs:2"));
    }
}
