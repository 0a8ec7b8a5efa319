//! Parses the long form of mounts (`--mount`).

use super::{parse_byte_size, parse_go_bool, resolve_mount_source, split_key_value_fields};
use anyhow::{Context, Result, anyhow, bail};
use serde_json::{Map, Value};

/// Parses `--mount type=...,source=...,target=...` into a `Mount` object.
pub(crate) fn parse_mount_flag(text: &str) -> Result<Value> {
    let flag = |value: &str| {
        let value = if value.is_empty() { Ok(true) } else { parse_go_bool(value) };
        value.with_context(|| format!("invalid argument \"{text}\" for \"--mount\" flag"))
    };
    let mut object = Map::new();
    object.insert("Type".into(), "volume".into());
    let mut bind = Map::new();
    let mut volume = Map::new();
    let mut tmpfs = Map::new();
    let mut image = Map::new();
    for (key, value) in split_key_value_fields(text)? {
        match key.as_str() {
            "type" => {
                object.insert("Type".into(), value.to_ascii_lowercase().into());
            }
            "source" | "src" => {
                object.insert("Source".into(), resolve_mount_source(&value).into());
            }
            "target" | "dst" | "destination" => {
                object.insert("Target".into(), value.into());
            }
            "readonly" | "ro" => {
                object.insert("ReadOnly".into(), flag(&value)?.into());
            }
            "consistency" => {}
            "bind-propagation" => {
                bind.insert("Propagation".into(), value.into());
            }
            "bind-nonrecursive" => {
                bind.insert("NonRecursive".into(), flag(&value)?.into());
            }
            "bind-recursive" => match value.as_str() {
                "enabled" => {}
                "disabled" => {
                    bind.insert("NonRecursive".into(), true.into());
                }
                "writable" => {
                    bind.insert("ReadOnlyNonRecursive".into(), true.into());
                }
                "readonly" => {
                    bind.insert("ReadOnlyForceRecursive".into(), true.into());
                }
                _ => {
                    bail!("invalid value for bind-recursive: {value} (must be enabled, disabled, writable or readonly)")
                }
            },
            "volume-nocopy" => {
                volume.insert("NoCopy".into(), flag(&value)?.into());
            }
            "volume-subpath" => {
                volume.insert("Subpath".into(), value.into());
            }
            "volume-driver" => {
                driver_config_mut(&mut volume).insert("Name".into(), value.into());
            }
            "volume-opt" => insert_key_value(driver_config_mut(&mut volume), "Options", &value)?,
            "volume-label" => insert_key_value(&mut volume, "Labels", &value)?,
            "image-subpath" => {
                image.insert("Subpath".into(), value.into());
            }
            "tmpfs-size" => {
                tmpfs.insert("SizeBytes".into(), parse_byte_size(&value)?.into());
            }
            "tmpfs-mode" => {
                let mode =
                    u32::from_str_radix(&value, 8).map_err(|_| anyhow!("invalid value for tmpfs-mode: {value}"))?;
                tmpfs.insert("Mode".into(), mode.into());
            }
            _ => bail!("invalid argument \"{text}\" for \"--mount\" flag: unexpected key '{key}' in '{key}={value}'"),
        }
    }
    if !object.contains_key("Target") {
        bail!("invalid argument \"{text}\" for \"--mount\" flag: target is required");
    }
    let all = [("BindOptions", bind), ("VolumeOptions", volume), ("TmpfsOptions", tmpfs), ("ImageOptions", image)];
    for (name, options) in all {
        if !options.is_empty() {
            object.insert(name.into(), Value::Object(options));
        }
    }
    Ok(Value::Object(object))
}

fn driver_config_mut(volume: &mut Map<String, Value>) -> &mut Map<String, Value> {
    let entry = volume.entry("DriverConfig").or_insert_with(|| Value::Object(Map::new()));
    entry.as_object_mut().expect("it is only ever made an object")
}

fn insert_key_value(map: &mut Map<String, Value>, name: &str, text: &str) -> Result<()> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let entry = map.entry(name).or_insert_with(|| Value::Object(Map::new()));
    entry.as_object_mut().context("options are an object")?.insert(key.into(), value.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mounts() {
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
