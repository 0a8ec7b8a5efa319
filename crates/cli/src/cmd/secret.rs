//! The `secret` and `config` subcommands, which differ mainly in their API path.

use super::for_each;
use super::inspect::{CONFIG, SECRET, inspect_kind};
use crate::client::{encode_filters, encode_segment, query};
use crate::flags::ListFlags;
use crate::flags::swarm::{Config, CreateFile, PrettyInspect, Secret, UpdateFile};
use crate::format::{Listing, format_labels, format_pairs};
use crate::{Client, Outcome, humanize, parse, raw_format};
use anyhow::{Context, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::Utc;
use serde_json::{Map, Value, json};
use skep_api_types::meta::ObjectId;
use skep_api_types::secret::SecretOrConfig;
use std::io::Read;

/// Maximum number of bytes read for a secret or config. It is above the daemon's size limit, so oversized content is
/// rejected instead of being silently truncated.
const CONTENT_BYTES_MAX: u64 = 1 << 20;

pub(crate) async fn dispatch_secret(client: &Client, verb: Secret) -> Outcome {
    match verb {
        Secret::Create(flags) => create(client, &flags, "secrets").await,
        Secret::Inspect(flags) => inspect(client, &flags, "secrets").await,
        Secret::Ls(flags) => list(client, &flags, "secrets", true).await,
        Secret::Rm(names) => remove(client, &names.names, "secrets").await,
        Secret::Update(flags) => update(client, &flags, "secrets").await,
    }
}

pub(crate) async fn dispatch_config(client: &Client, verb: Config) -> Outcome {
    match verb {
        Config::Create(flags) => create(client, &flags, "configs").await,
        Config::Inspect(flags) => inspect(client, &flags, "configs").await,
        Config::Ls(flags) => list(client, &flags, "configs", false).await,
        Config::Rm(names) => remove(client, &names.names, "configs").await,
        Config::Update(flags) => update(client, &flags, "configs").await,
    }
}

async fn create(client: &Client, flags: &CreateFile, kind: &str) -> Outcome {
    let mut body = json!({"Name": flags.name, "Labels": parse::labels(&flags.label)?});
    match (&flags.driver, &flags.file) {
        (Some(_), Some(_)) => {
            return Err(anyhow!("When using secret driver secret data must be empty").into());
        }
        (Some(driver), None) => body["Driver"] = json!({ "Name": driver }),
        (None, Some(file)) => body["Data"] = STANDARD.encode(read_content(file)?).into(),
        (None, None) => return Err(anyhow!("a file is needed, or - for standard input").into()),
    }
    if let Some(driver) = &flags.template_driver {
        body["Templating"] = json!({ "Name": driver });
    }
    println!("{}", client.post_as::<ObjectId>(&format!("/{kind}/create"), body).await?.id);
    Ok(())
}

/// Reads a file, or stdin for `-`. Stops at `CONTENT_BYTES_MAX`, which is enough for the daemon to reject oversized
/// data.
fn read_content(file: &str) -> anyhow::Result<Vec<u8>> {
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
async fn update(client: &Client, flags: &UpdateFile, kind: &str) -> Outcome {
    let object: SecretOrConfig = client.get_as(&format!("/{kind}/{}", encode_segment(&flags.name))).await?;
    let mut labels =
        object.spec.labels.into_iter().map(|(key, value)| (key, Value::from(value))).collect::<Map<_, _>>();
    for key in &flags.label_rm {
        labels.remove(key);
    }
    if let Value::Object(added) = parse::labels(&flags.label_add)? {
        labels.extend(added);
    }
    let mut body = json!({"Name": object.spec.name, "Labels": labels});
    if let Some(file) = &flags.file {
        let data = read_content(file)?;
        if data.is_empty() {
            let word = kind.trim_end_matches('s');
            return Err(anyhow!("{word} data must be larger than 0: \"{file}\" is empty").into());
        }
        body["Data"] = STANDARD.encode(data).into();
    }
    let version = object.meta.version.index.to_string();
    let path = format!("/{kind}/{}/update{}", encode_segment(&object.id), query(&[("version", &version)]));
    client.post(&path, body).await?;
    println!("{}", flags.name);
    Ok(())
}

async fn list(client: &Client, flags: &ListFlags, kind: &str, with_driver: bool) -> Outcome {
    let mut objects: Vec<SecretOrConfig> =
        client.get_as(&format!("/{kind}{}", query(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    objects.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let rows = objects.iter().map(|object| row(object, with_driver)).collect();
    let mut columns = vec![("ID", "ID"), ("Name", "NAME"), ("CreatedAt", "CREATED"), ("UpdatedAt", "UPDATED")];
    if with_driver {
        columns.insert(2, ("Driver", "DRIVER"));
    }
    let formats = if with_driver { raw_format::SECRETS } else { raw_format::CONFIGS };
    Listing { columns: &columns, rows, id: "ID", formats }.print(&flags.format, flags.quiet)
}

fn row(object: &SecretOrConfig, with_driver: bool) -> Value {
    let now = Utc::now();
    let mut row = json!({
        "ID": object.id, "Name": object.spec.name,
        "Labels": format_labels(&object.spec.labels), "Label": object.spec.labels,
        "CreatedAt": humanize::ago(&object.meta.created_at, now),
        "UpdatedAt": humanize::ago(&object.meta.updated_at, now),
    });
    if with_driver {
        row["Driver"] = driver_name(object).into();
    }
    row
}

fn driver_name(secret: &SecretOrConfig) -> &str {
    secret.spec.driver.as_ref().map_or("", |driver| &driver.name)
}

async fn inspect(client: &Client, flags: &PrettyInspect, kind: &str) -> Outcome {
    if !flags.pretty {
        let kind = if kind == "configs" { &CONFIG } else { &SECRET };
        return inspect_kind(client, &flags.names, &flags.format, kind).await;
    }
    for name in &flags.names {
        let object: SecretOrConfig = client.get_as(&format!("/{kind}/{}", encode_segment(name))).await?;
        print!("{}", format_pretty(&object, kind)?);
    }
    Ok(())
}

/// Formats a secret or config in Docker's `--pretty` layout, which differs between the two.
fn format_pretty(object: &SecretOrConfig, kind: &str) -> anyhow::Result<String> {
    let spec = &object.spec;
    let id = &object.id;
    let name = &spec.name;
    let created = humanize::pretty_timestamp(&object.meta.created_at);
    let updated = humanize::pretty_timestamp(&object.meta.updated_at);
    let lines: String = format_pairs(&spec.labels).iter().map(|label| format!(" - {label}\n")).collect();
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

async fn remove(client: &Client, names: &[String], kind: &str) -> Outcome {
    for_each(names, |name| async move {
        client.delete(&format!("/{kind}/{}", encode_segment(name))).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::typed;

    #[test]
    fn people_see_what_docker_shows() {
        let at = "2026-11-24T04:05:32.043089871Z";
        let object = typed(json!({"ID": "i", "CreatedAt": at, "UpdatedAt": at,
            "Spec": {"Name": "n", "Labels": {"a": "b", "c": ""}, "Data": "aGVsbG8K"}}));
        assert_eq!(
            format_pretty(&object, "secrets").unwrap(),
            "ID:              i\nName:              n\nLabels:\n - a=b\n - c\nDriver:            \nCreated at:        2026-11-24 04:05:32.043089871 +0000 utc\nUpdated at:        2026-11-24 04:05:32.043089871 +0000 utc\n"
        );
        assert!(format_pretty(&object, "configs").unwrap().ends_with("Data:\nhello\n\n"));
    }
}
