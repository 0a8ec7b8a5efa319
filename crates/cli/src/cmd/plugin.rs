//! The `plugin` subcommands.

use super::for_each;
use super::inspect::{PLUGIN, inspect_kind};
use super::registry::{Progress, auth_header, with_default_tag};
use crate::cell::text;
use crate::client::{Payload, encode_filters, encode_segment, query};
use crate::flags::ListFlags;
use crate::flags::plugin::{Create, Install, Plugin, Push, Upgrade};
use crate::format::Listing;
use crate::pack::Pack;
use crate::{Client, Outcome, humanize, raw_format, stream};
use anyhow::{Context, anyhow};
use hyper::Method;
use serde_json::{Value, json};

pub(crate) async fn dispatch(client: &Client, verb: Plugin) -> Outcome {
    match verb {
        Plugin::Create(flags) => create(client, &flags).await,
        Plugin::Disable(flags) => {
            let options = query(&[("force", if flags.force { "1" } else { "" })]);
            client.post(&format!("{}/disable{options}", plugin_path(&flags.name)), Value::Null).await?;
            println!("{}", flags.name);
            Ok(())
        }
        Plugin::Enable(flags) => {
            enable(client, &flags.name, flags.timeout).await?;
            println!("{}", flags.name);
            Ok(())
        }
        Plugin::Inspect(flags) => inspect_kind(client, &flags.names, &flags.format, &PLUGIN).await,
        Plugin::Install(flags) => install(client, &flags).await,
        Plugin::Ls(flags) => list(client, &flags).await,
        Plugin::Push(flags) => push(client, &flags).await,
        Plugin::Rm(flags) => {
            let options = query(&[("force", if flags.force { "1" } else { "" })]);
            let options = &options;
            for_each(&flags.names, |name| async move {
                client.delete(&format!("{}{options}", plugin_path(name))).await?;
                Ok(Some(name.to_owned()))
            })
            .await
        }
        Plugin::Set(flags) => set(client, &flags.name, &flags.settings).await,
        Plugin::Upgrade(flags) => upgrade(client, &flags).await,
    }
}

/// Returns a plugin's API path, keeping the slashes in its name unescaped.
fn plugin_path(name: &str) -> String {
    format!("/plugins/{}", name.split('/').map(encode_segment).collect::<Vec<_>>().join("/"))
}

async fn enable(client: &Client, name: &str, timeout_s: u64) -> Outcome {
    let options = query(&[("timeout", &timeout_s.to_string())]);
    client.post(&format!("{}/enable{options}", plugin_path(name)), Value::Null).await.map(drop)
}

async fn set(client: &Client, name: &str, settings: &[String]) -> Outcome {
    client.post(&format!("{}/set", plugin_path(name)), json!(settings)).await.map(drop)
}

async fn install(client: &Client, flags: &Install) -> Outcome {
    let remote = with_default_tag(&flags.name);
    let name = if flags.alias.is_empty() { remote.clone() } else { with_default_tag(&flags.alias) };
    let verb = format!("/plugins/pull{}", query(&[("remote", &remote), ("name", &name)]));
    pull_with_privileges(client, &remote, &verb, flags.grant_all_permissions, "installing").await?;
    if !flags.settings.is_empty() {
        set(client, &name, &flags.settings).await?;
    }
    if !flags.disable {
        enable(client, &name, 0).await?;
    }
    println!("Installed plugin {}", flags.name);
    Ok(())
}

async fn upgrade(client: &Client, flags: &Upgrade) -> Outcome {
    let present = client.get(&format!("{}/json", plugin_path(&flags.name))).await?;
    let from = text(&present["PluginReference"]);
    let remote = with_default_tag(if flags.remote.is_empty() { &from } else { &flags.remote });
    if !flags.skip_remote_check && !repository(&from).ends_with(repository(&remote)) {
        let next = "use --skip-remote-check to upgrade to another plugin";
        return Err(anyhow!("{remote} is not a version of {from}: {next}").into());
    }
    let verb = format!("{}/upgrade{}", plugin_path(&flags.name), query(&[("remote", &remote)]));
    pull_with_privileges(client, &remote, &verb, flags.grant_all_permissions, "upgrading").await?;
    println!("Upgraded plugin {} to {remote}", flags.name);
    Ok(())
}

/// Strips the tag from a plugin name.
fn repository(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(repository, _)| repository)
}

/// Downloads the plugin `remote` after the user has granted its privileges; `grant_all` skips the prompt. `verb` is the
/// API path of the pull or upgrade endpoint, and `doing` names the operation in the error if the user declines.
async fn pull_with_privileges(client: &Client, remote: &str, verb: &str, grant_all: bool, doing: &str) -> Outcome {
    let auth = auth_header(remote);
    let privileges = format!("/plugins/privileges{}", query(&[("remote", remote)]));
    let wanted = client.request_json(Method::GET, &privileges, &auth, Payload::Empty).await?;
    if !grant_all && !confirm_privileges(remote, &wanted)? {
        return Err(anyhow!("permission denied while {doing} plugin {remote}").into());
    }
    let response = client.send(Method::POST, verb, &auth, Payload::Json(wanted)).await?;
    let mut progress = Progress::new(false, false);
    stream::for_each_json_line(response, |line| progress.show(&line)).await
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
    crate::output::flush()?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    Ok(response.trim().eq_ignore_ascii_case("y"))
}

fn format_privilege(privilege: &Value) -> String {
    let values: Vec<String> = privilege["Value"].as_array().into_iter().flatten().map(text).collect();
    format!(" - {}: [{}]", text(&privilege["Name"]), values.join(" "))
}

async fn create(client: &Client, flags: &Create) -> Outcome {
    let source = std::fs::canonicalize(&flags.folder).with_context(|| flags.folder.clone())?;
    let (reader, packing) = Pack { source, ..Pack::default() }.start();
    let payload = Payload::Stream { reader: Box::new(reader), content_type: "application/x-tar" };
    let options = query(&[("name", &flags.name)]);
    let sent = client.send(Method::POST, &format!("/plugins/create{options}"), &[], payload).await;
    packing.explain(sent)?;
    println!("{}", flags.name);
    Ok(())
}

async fn push(client: &Client, flags: &Push) -> Outcome {
    let auth = auth_header(&flags.name);
    let response =
        client.send(Method::POST, &format!("{}/push", plugin_path(&flags.name)), &auth, Payload::Empty).await?;
    let mut progress = Progress::new(false, false);
    stream::for_each_json_line(response, |line| progress.show(&line)).await
}

async fn list(client: &Client, flags: &ListFlags) -> Outcome {
    let response = client.get(&format!("/plugins{}", query(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    let row = |plugin: &Value| {
        let id = text(&plugin["Id"]);
        json!({
            "ID": if flags.no_trunc { id } else { humanize::short_id(&id) }, "Name": plugin["Name"],
            "Description": plugin["Config"]["Description"], "Enabled": plugin["Enabled"],
            "PluginReference": plugin["PluginReference"],
        })
    };
    let mut rows: Vec<Value> = response.as_array().into_iter().flatten().map(row).collect();
    rows.sort_by_key(|row| text(&row["Name"]));
    let columns = [("ID", "ID"), ("Name", "NAME"), ("Description", "DESCRIPTION"), ("Enabled", "ENABLED")];
    Listing { columns: &columns, rows, id: "ID", formats: raw_format::PLUGINS }.print(&flags.format, flags.quiet)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_plugin_wants_is_a_line_each() {
        let wanted = json!({"Name": "network", "Description": "permissions to access a network", "Value": ["host"]});
        assert_eq!(format_privilege(&wanted), " - network: [host]");
        assert_eq!(plugin_path("127.0.0.1:5000/a/b:1"), "/plugins/127.0.0.1%3A5000/a/b%3A1");
    }
}
