//! Parses the long form of mounts (`--mount`).

use super::{parse_byte_size, parse_go_bool, parse_key_values, resolve_mount_source, split_key_value_fields};
use anyhow::{Context, Result, anyhow, bail};
use skep_api_types::mount::{Driver, Mount};

/// Parses `--mount type=...,source=...,target=...` into a `Mount` object.
pub(crate) fn parse_mount_flag(text: &str) -> Result<Mount> {
    let flag = |value: &str| {
        let value = if value.is_empty() { Ok(true) } else { parse_go_bool(value) };
        value.with_context(|| format!("invalid argument \"{text}\" for \"--mount\" flag"))
    };
    let mut mount = Mount { kind: "volume".into(), ..Mount::default() };
    let mut target = None;
    for (key, value) in split_key_value_fields(text)? {
        match key.as_str() {
            "type" => mount.kind = value.to_ascii_lowercase(),
            "source" | "src" => mount.source = resolve_mount_source(&value),
            "target" | "dst" | "destination" => target = Some(value),
            "readonly" | "ro" => mount.read_only = flag(&value)?,
            "consistency" => {}
            "bind-propagation" => mount.bind_options.get_or_insert_default().propagation = value,
            "bind-nonrecursive" => mount.bind_options.get_or_insert_default().non_recursive = flag(&value)?,
            "bind-recursive" => match value.as_str() {
                "enabled" => {}
                "disabled" => mount.bind_options.get_or_insert_default().non_recursive = true,
                "writable" => mount.bind_options.get_or_insert_default().read_only_non_recursive = true,
                "readonly" => mount.bind_options.get_or_insert_default().read_only_force_recursive = true,
                _ => {
                    bail!("invalid value for bind-recursive: {value} (must be enabled, disabled, writable or readonly)")
                }
            },
            "volume-nocopy" => mount.volume_options.get_or_insert_default().no_copy = flag(&value)?,
            "volume-subpath" => mount.volume_options.get_or_insert_default().subpath = value,
            "volume-driver" => driver_config_mut(&mut mount).name = value,
            "volume-opt" => driver_config_mut(&mut mount).options.extend(parse_key_values(&[value])),
            "volume-label" => mount.volume_options.get_or_insert_default().labels.extend(parse_key_values(&[value])),
            "image-subpath" => mount.image_options.get_or_insert_default().subpath = value,
            "tmpfs-size" => mount.tmpfs_options.get_or_insert_default().size_bytes = parse_byte_size(&value)?,
            "tmpfs-mode" => {
                let mode =
                    u32::from_str_radix(&value, 8).map_err(|_| anyhow!("invalid value for tmpfs-mode: {value}"))?;
                mount.tmpfs_options.get_or_insert_default().mode = mode;
            }
            _ => bail!("invalid argument \"{text}\" for \"--mount\" flag: unexpected key '{key}' in '{key}={value}'"),
        }
    }
    mount.target =
        target.ok_or_else(|| anyhow!("invalid argument \"{text}\" for \"--mount\" flag: target is required"))?;
    Ok(mount)
}

fn driver_config_mut(mount: &mut Mount) -> &mut Driver {
    mount.volume_options.get_or_insert_default().driver_config.get_or_insert_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mounts() {
        let parse_mount_flag = |text: &str| parse_mount_flag(text).map(|mount| json!(mount));
        let value = parse_mount_flag("type=bind,source=/a,target=/b,readonly").unwrap();
        assert_eq!(value, json!({"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true}));
        let value = parse_mount_flag("src=v,dst=/d,volume-opt=type=nfs,volume-opt=\"o=addr=1,rw\"").unwrap();
        assert_eq!(value["VolumeOptions"]["DriverConfig"]["Options"], json!({"type": "nfs", "o": "addr=1,rw"}));
        let reach = |word: &str| parse_mount_flag(&format!("type=bind,src=/a,dst=/b,ro,bind-recursive={word}"));
        assert!(reach("enabled").unwrap()["BindOptions"].is_null() && reach("true").is_err());
        assert_eq!(reach("disabled").unwrap()["BindOptions"], json!({"NonRecursive": true}));
        assert_eq!(reach("writable").unwrap()["BindOptions"], json!({"ReadOnlyNonRecursive": true}));
        assert_eq!(reach("readonly").unwrap()["BindOptions"], json!({"ReadOnlyForceRecursive": true}));
        let image = parse_mount_flag("type=image,src=busybox,dst=/b,image-subpath=bin").unwrap();
        assert_eq!(image["ImageOptions"], json!({"Subpath": "bin"}));
        assert!(parse_mount_flag("src=v,dst=/d,readonly=maybe").is_err());
        assert!(parse_mount_flag("type=bind").is_err() && parse_mount_flag("target=/a,what=x").is_err());
    }
}
