//! The `manifest` subcommands. They talk to registries directly, without a daemon.

use super::for_each;
use crate::Outcome;
use crate::flags::manifest::{Annotate, Create, Inspect, Manifest, Push};
use crate::format::indent_with;
use crate::manifest::{Annotations, Registry, Store, full_name, is_list, parse_reference, serialize_list};
use anyhow::{Result, anyhow, bail};
use sha2::{Digest, Sha256};
use skep_registry::Access;

/// The JSON indentation with which Docker prints image manifests.
const IMAGE_INDENT: &[u8] = b"\t";
const LIST_INDENT: &[u8] = b"   ";

pub(crate) async fn dispatch(verb: Manifest) -> Outcome {
    match verb {
        Manifest::Annotate(flags) => Ok(annotate(&flags)?),
        Manifest::Create(flags) => Ok(create(&flags).await?),
        Manifest::Inspect(flags) => Ok(inspect(&flags).await?),
        Manifest::Push(flags) => Ok(push(&flags).await?),
        Manifest::Rm(flags) => {
            for_each(&flags.lists, |name| async move {
                match Store::open()?.remove(&parse_reference(name)?)? {
                    true => Ok(None),
                    false => Err(anyhow!("No such manifest: {name}").into()),
                }
            })
            .await
        }
    }
}

async fn create(flags: &Create) -> Result<()> {
    let store = Store::open()?;
    let target = parse_reference(&flags.list)?;
    if !flags.amend && !store.entries(&target)?.is_empty() {
        bail!("refusing to amend an existing manifest list with no --amend flag");
    }
    let mut found = Vec::new();
    // Fetch all entries before storing the list.
    for name in &flags.images {
        let image = parse_reference(name)?;
        let entry = Registry::open(&image, Access::Pull, flags.insecure).await?.entry().await?;
        found.push((image, entry));
    }
    found.iter().try_for_each(|(image, entry)| store.put(&target, image, entry))?;
    println!("Created manifest list {}", full_name(&target));
    Ok(())
}

fn annotate(flags: &Annotate) -> Result<()> {
    let store = Store::open()?;
    let target = parse_reference(&flags.list)?;
    let image = parse_reference(&flags.image)?;
    let entry = store.entries(&target)?.into_iter().find(|entry| entry.reference() == full_name(&image));
    let mut entry = entry
        .ok_or_else(|| anyhow!("manifest for image {} does not exist in {}", full_name(&image), full_name(&target)))?;
    entry.annotate(&Annotations {
        architecture: flags.arch.clone(),
        os: flags.os.clone(),
        variant: flags.variant.clone(),
        os_version: flags.os_version.clone(),
        os_features: flags.os_features.clone(),
    });
    store.put(&target, &image, &entry)
}

async fn inspect(flags: &Inspect) -> Result<()> {
    let store = Store::open()?;
    let image = parse_reference(&flags.names[flags.names.len() - 1])?;
    if let [in_list, _] = flags.names.as_slice() {
        let entries = store.entries(&parse_reference(in_list)?)?;
        if let Some(entry) = entries.iter().find(|entry| entry.reference() == full_name(&image)) {
            let text = if flags.verbose { entry.0.to_string().into_bytes() } else { entry.manifest()? };
            println!("{}", indent_with(&text, IMAGE_INDENT)?);
            return Ok(());
        }
    }
    let own = store.entries(&image)?;
    if !own.is_empty() {
        println!("{}", indent_with(serialize_list(&own)?.as_bytes(), LIST_INDENT)?);
        return Ok(());
    }
    let registry = Registry::open(&image, Access::Pull, flags.insecure).await?;
    let found = registry.manifest().await?;
    if is_list(&found) {
        println!("{}", indent_with(&found.body, LIST_INDENT)?);
    } else if flags.verbose {
        println!("{}", indent_with(registry.entry().await?.0.to_string().as_bytes(), IMAGE_INDENT)?);
    } else {
        println!("{}", indent_with(&found.body, IMAGE_INDENT)?);
    }
    Ok(())
}

async fn push(flags: &Push) -> Result<()> {
    let store = Store::open()?;
    let target = parse_reference(&flags.list)?;
    let entries = store.entries(&target)?;
    if entries.is_empty() {
        bail!("No such manifest: {}", full_name(&target));
    }
    let text = serialize_list(&entries)?;
    let registry = Registry::open(&target, Access::Push, flags.insecure).await?;
    for entry in &entries {
        let from = parse_reference(entry.reference())?;
        if from.registry != target.registry {
            bail!(
                "cannot use source images from a different registry than the target image: {}, {}",
                full_name(&from),
                full_name(&target)
            );
        }
        registry.copy_image(entry, &from).await?;
        let digest = entry.digest();
        println!("Pushed ref {}/{}@{digest} with digest: {digest}", target.registry, target.repository);
    }
    registry.push_list(&text).await?;
    println!("sha256:{}", hex::encode(Sha256::digest(text.as_bytes())));
    if flags.purge {
        store.remove(&target)?;
    }
    Ok(())
}
