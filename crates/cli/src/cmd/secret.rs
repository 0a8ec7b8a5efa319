//! The `secret` and `config` subcommands, which differ mainly in their API path.

use super::inspect::{CONFIG, SECRET, inspect_objects_of_kind};
use super::run_for_each_name;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::swarm::{
    ConfigCommand, PrettyInspectFlags, SecretCommand, SecretOrConfigCreateFlags, SecretOrConfigUpdateFlags,
};
use crate::format::{PrintableList, format_key_value_pairs, format_labels};
use crate::{Client, CommandResult, humanize, list_format_templates, parse};
use anyhow::{Context, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::Utc;
use serde_json::{Value, json};
use skep_api_types::mount::Driver;
use skep_api_types::object_metadata::ObjectId;
use skep_api_types::secret::{SecretOrConfig, SecretOrConfigSpec};
use std::io::Read;

/// Maximum number of bytes read for a secret or config. It is above the daemon's size limit, so oversized content is
/// rejected instead of being silently truncated.
const CONTENT_BYTES_MAX: u64 = 1 << 20;

pub(crate) async fn dispatch_secret(client: &Client, verb: SecretCommand) -> CommandResult {
    match verb {
        SecretCommand::Create(flags) => create(client, &flags, "secrets").await,
        SecretCommand::Inspect(flags) => inspect(client, &flags, "secrets").await,
        SecretCommand::Ls(flags) => list(client, &flags, "secrets", true).await,
        SecretCommand::Rm(names) => remove(client, &names.names, "secrets").await,
        SecretCommand::Update(flags) => update(client, &flags, "secrets").await,
    }
}

pub(crate) async fn dispatch_config(client: &Client, verb: ConfigCommand) -> CommandResult {
    match verb {
        ConfigCommand::Create(flags) => create(client, &flags, "configs").await,
        ConfigCommand::Inspect(flags) => inspect(client, &flags, "configs").await,
        ConfigCommand::Ls(flags) => list(client, &flags, "configs", false).await,
        ConfigCommand::Rm(names) => remove(client, &names.names, "configs").await,
        ConfigCommand::Update(flags) => update(client, &flags, "configs").await,
    }
}

async fn create(client: &Client, flags: &SecretOrConfigCreateFlags, kind: &str) -> CommandResult {
    let mut body = SecretOrConfigSpec {
        name: flags.name.clone(),
        labels: parse::parse_labels(&flags.label)?,
        templating: flags.template_driver.as_ref().map(Driver::named),
        ..SecretOrConfigSpec::default()
    };
    match (&flags.driver, &flags.file) {
        (Some(_), Some(_)) => {
            return Err(anyhow!("When using secret driver secret data must be empty").into());
        }
        (Some(driver), None) => body.driver = Some(Driver::named(driver)),
        (None, Some(file)) => body.data = Some(STANDARD.encode(read_file_or_stdin(file)?)),
        (None, None) => return Err(anyhow!("a file is needed, or - for standard input").into()),
    }
    println!("{}", client.post_decoded::<ObjectId>(&format!("/{kind}/create"), body).await?.id);
    Ok(())
}

/// Reads a file, or stdin for `-`. Stops at `CONTENT_BYTES_MAX`, which is enough for the daemon to reject oversized
/// data.
fn read_file_or_stdin(file: &str) -> anyhow::Result<Vec<u8>> {
    let mut data = Vec::new();
    if file == "-" {
        std::io::stdin().lock().take(CONTENT_BYTES_MAX).read_to_end(&mut data).context("standard input")?;
    } else {
        let mut open =
            || -> std::io::Result<usize> { std::fs::File::open(file)?.take(CONTENT_BYTES_MAX).read_to_end(&mut data) };
        open().with_context(|| format!("error reading content from \"{file}\""))?;
    }
    Ok(data)
}

/// Reads a secret or config, applies the flags and writes it back. The write carries the version that was read, so that
/// it cannot overwrite a concurrent change.
async fn update(client: &Client, flags: &SecretOrConfigUpdateFlags, kind: &str) -> CommandResult {
    let object: SecretOrConfig = client.get_decoded(&format!("/{kind}/{}", encode_path_segment(&flags.name))).await?;
    let mut labels = object.spec.labels;
    for key in &flags.label_rm {
        labels.remove(key);
    }
    labels.extend(parse::parse_labels(&flags.label_add)?);
    let mut body = SecretOrConfigSpec { name: object.spec.name, labels, ..SecretOrConfigSpec::default() };
    if let Some(file) = &flags.file {
        let data = read_file_or_stdin(file)?;
        if data.is_empty() {
            let word = kind.trim_end_matches('s');
            return Err(anyhow!("{word} data must be larger than 0: \"{file}\" is empty").into());
        }
        body.data = Some(STANDARD.encode(data));
    }
    let version = object.meta.version.index.to_string();
    let path =
        format!("/{kind}/{}/update{}", encode_path_segment(&object.id), build_query_string(&[("version", &version)]));
    client.post(&path, body).await?;
    println!("{}", flags.name);
    Ok(())
}

async fn list(client: &Client, flags: &ListFlags, kind: &str, with_driver: bool) -> CommandResult {
    let mut objects: Vec<SecretOrConfig> = client
        .get_decoded(&format!("/{kind}{}", build_query_string(&[("filters", &encode_filters(&flags.filter)?)])))
        .await?;
    objects.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let rows = objects.iter().map(|object| secret_or_config_row(object, with_driver)).collect();
    let mut columns = vec![("ID", "ID"), ("Name", "NAME"), ("CreatedAt", "CREATED"), ("UpdatedAt", "UPDATED")];
    if with_driver {
        columns.insert(2, ("Driver", "DRIVER"));
    }
    let formats = if with_driver { list_format_templates::SECRETS } else { list_format_templates::CONFIGS };
    PrintableList { columns: &columns, rows, id: "ID", formats }.print(&flags.format, flags.quiet)
}

fn secret_or_config_row(object: &SecretOrConfig, with_driver: bool) -> Value {
    let now = Utc::now();
    let mut row = json!({
        "ID": object.id, "Name": object.spec.name,
        "Labels": format_labels(&object.spec.labels), "Label": object.spec.labels,
        "CreatedAt": humanize::format_time_ago(&object.meta.created_at, now),
        "UpdatedAt": humanize::format_time_ago(&object.meta.updated_at, now),
    });
    if with_driver {
        row["Driver"] = driver_name(object).into();
    }
    row
}

fn driver_name(secret: &SecretOrConfig) -> &str {
    secret.spec.driver.as_ref().map_or("", |driver| &driver.name)
}

async fn inspect(client: &Client, flags: &PrettyInspectFlags, kind: &str) -> CommandResult {
    if !flags.pretty {
        let kind = if kind == "configs" { &CONFIG } else { &SECRET };
        return inspect_objects_of_kind(client, &flags.names, &flags.format, kind).await;
    }
    for name in &flags.names {
        let object: SecretOrConfig = client.get_decoded(&format!("/{kind}/{}", encode_path_segment(name))).await?;
        print!("{}", format_pretty_secret_or_config(&object, kind)?);
    }
    Ok(())
}

/// Formats a secret or config in Docker's `--pretty` layout, which differs between the two.
fn format_pretty_secret_or_config(object: &SecretOrConfig, kind: &str) -> anyhow::Result<String> {
    let spec = &object.spec;
    let id = &object.id;
    let name = &spec.name;
    let created = humanize::format_pretty_timestamp(&object.meta.created_at);
    let updated = humanize::format_pretty_timestamp(&object.meta.updated_at);
    let lines: String = format_key_value_pairs(&spec.labels).iter().map(|label| format!(" - {label}\n")).collect();
    let labels = if lines.is_empty() { lines } else { format!("Labels:\n{lines}") };
    if kind == "secrets" {
        let driver = driver_name(object);
        return Ok(format!(
            "ID:              {id}\nName:              {name}\n{labels}Driver:            {driver}\nCreated at:        {created}\nUpdated at:        {updated}\n"
        ));
    }
    let data = STANDARD.decode(spec.data.as_deref().unwrap_or_default()).context("the config's data")?;
    Ok(format!(
        "ID:\t\t\t{id}\nName:\t\t\t{name}\n{labels}Created at:            \t{created}\nUpdated at:            \t{updated}\nData:\n{}\n",
        String::from_utf8_lossy(&data)
    ))
}

async fn remove(client: &Client, names: &[String], kind: &str) -> CommandResult {
    run_for_each_name(names, |name| async move {
        client.delete(&format!("/{kind}/{}", encode_path_segment(name))).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn people_see_what_docker_shows() {
        let at = "2026-11-24T04:05:32.043089871Z";
        let object = decode_test_json(json!({"ID": "i", "CreatedAt": at, "UpdatedAt": at,
            "Spec": {"Name": "n", "Labels": {"a": "b", "c": ""}, "Data": "aGVsbG8K"}}));
        assert_eq!(
            format_pretty_secret_or_config(&object, "secrets").unwrap(),
            "ID:              i\nName:              n\nLabels:\n - a=b\n - c\nDriver:            \nCreated at:        2026-11-24 04:05:32.043089871 +0000 utc\nUpdated at:        2026-11-24 04:05:32.043089871 +0000 utc\n"
        );
        assert!(format_pretty_secret_or_config(&object, "configs").unwrap().ends_with("Data:\nhello\n\n"));
    }
}
