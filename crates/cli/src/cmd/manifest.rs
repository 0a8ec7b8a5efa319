//! The `manifest` subcommands. They talk to registries directly, without a daemon.

use super::run_for_each_name;
use crate::CommandResult;
use crate::flags::manifest::{AnnotateFlags, ManifestCommand, ManifestCreateFlags, ManifestInspectFlags, PushFlags};
use crate::format::format_json_with_indent;
use crate::manifest::{
    ManifestClient, ManifestListStore, PlatformAnnotations, format_full_reference, is_manifest_list, parse_reference,
    serialize_manifest_list,
};
use anyhow::{Result, anyhow, bail};
use sha2::{Digest, Sha256};
use skep_registry::RequestedRepositoryScope;

/// The JSON indentation with which Docker prints image manifests.
const IMAGE_INDENT: &[u8] = b"\t";
const LIST_INDENT: &[u8] = b"   ";

pub(crate) async fn dispatch(verb: ManifestCommand) -> CommandResult {
    match verb {
        ManifestCommand::Annotate(flags) => Ok(annotate(&flags)?),
        ManifestCommand::Create(flags) => Ok(create(&flags).await?),
        ManifestCommand::Inspect(flags) => Ok(inspect(&flags).await?),
        ManifestCommand::Push(flags) => Ok(push(&flags).await?),
        ManifestCommand::Rm(flags) => {
            run_for_each_name(&flags.lists, |name| async move {
                match ManifestListStore::open()?.remove(&parse_reference(name)?)? {
                    true => Ok(None),
                    false => Err(anyhow!("No such manifest: {name}").into()),
                }
            })
            .await
        }
    }
}

async fn create(flags: &ManifestCreateFlags) -> Result<()> {
    let store = ManifestListStore::open()?;
    let target = parse_reference(&flags.list)?;
    if !flags.amend && !store.entries(&target)?.is_empty() {
        bail!("refusing to amend an existing manifest list with no --amend flag");
    }
    let mut found = Vec::new();
    // Fetch all entries before storing the list.
    for name in &flags.images {
        let image = parse_reference(name)?;
        let entry = ManifestClient::open(&image, RequestedRepositoryScope::Pull, flags.insecure)
            .await?
            .fetch_list_entry()
            .await?;
        found.push((image, entry));
    }
    found.iter().try_for_each(|(image, entry)| store.save_entry(&target, image, entry))?;
    println!("Created manifest list {}", format_full_reference(&target));
    Ok(())
}

fn annotate(flags: &AnnotateFlags) -> Result<()> {
    let store = ManifestListStore::open()?;
    let target = parse_reference(&flags.list)?;
    let image = parse_reference(&flags.image)?;
    let entry = store.entries(&target)?.into_iter().find(|entry| entry.reference() == format_full_reference(&image));
    let mut entry = entry.ok_or_else(|| {
        anyhow!(
            "manifest for image {} does not exist in {}",
            format_full_reference(&image),
            format_full_reference(&target)
        )
    })?;
    entry.annotate(&PlatformAnnotations {
        architecture: flags.arch.clone(),
        os: flags.os.clone(),
        variant: flags.variant.clone(),
        os_version: flags.os_version.clone(),
        os_features: flags.os_features.clone(),
    });
    store.save_entry(&target, &image, &entry)
}

async fn inspect(flags: &ManifestInspectFlags) -> Result<()> {
    let store = ManifestListStore::open()?;
    let image = parse_reference(&flags.names[flags.names.len() - 1])?;
    if let [in_list, _] = flags.names.as_slice() {
        let entries = store.entries(&parse_reference(in_list)?)?;
        if let Some(entry) = entries.iter().find(|entry| entry.reference() == format_full_reference(&image)) {
            let text = if flags.verbose { entry.0.to_string().into_bytes() } else { entry.manifest_bytes()? };
            println!("{}", format_json_with_indent(&text, IMAGE_INDENT)?);
            return Ok(());
        }
    }
    let own = store.entries(&image)?;
    if !own.is_empty() {
        println!("{}", format_json_with_indent(serialize_manifest_list(&own)?.as_bytes(), LIST_INDENT)?);
        return Ok(());
    }
    let registry = ManifestClient::open(&image, RequestedRepositoryScope::Pull, flags.insecure).await?;
    let found = registry.fetch_manifest().await?;
    if is_manifest_list(&found) {
        println!("{}", format_json_with_indent(&found.body, LIST_INDENT)?);
    } else if flags.verbose {
        println!(
            "{}",
            format_json_with_indent(registry.fetch_list_entry().await?.0.to_string().as_bytes(), IMAGE_INDENT)?
        );
    } else {
        println!("{}", format_json_with_indent(&found.body, IMAGE_INDENT)?);
    }
    Ok(())
}

async fn push(flags: &PushFlags) -> Result<()> {
    let store = ManifestListStore::open()?;
    let target = parse_reference(&flags.list)?;
    let entries = store.entries(&target)?;
    if entries.is_empty() {
        bail!("No such manifest: {}", format_full_reference(&target));
    }
    let text = serialize_manifest_list(&entries)?;
    let push_failed = |error: anyhow::Error| error.context(format!("cannot push {}", flags.list));
    let registry = ManifestClient::open(&target, RequestedRepositoryScope::Push, flags.insecure).await?;
    for entry in &entries {
        let from = parse_reference(entry.reference())?;
        if from.registry != target.registry {
            bail!(
                "cannot use source images from a different registry than the target image: {}, {}",
                format_full_reference(&from),
                format_full_reference(&target)
            );
        }
        registry.copy_image(entry, &from).await.map_err(push_failed)?;
        let digest = entry.digest();
        println!("Pushed ref {}/{}@{digest} with digest: {digest}", target.registry, target.repository);
    }
    registry.push_manifest_list(&text).await.map_err(push_failed)?;
    println!("sha256:{}", hex::encode(Sha256::digest(text.as_bytes())));
    if flags.purge {
        store.remove(&target)?;
    }
    Ok(())
}
