//! Converts between a service's `Privileges` and the `--security-opt` values of its containers.

use super::reject_unsupported_fields;
use super::swarm::encode_base64;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_api_types::service::{PrivilegeMode, Privileges};
use skep_model::{Error, Result};

const NO_NEW_PRIVILEGES: &str = "no-new-privileges";
const SECCOMP: &str = "seccomp=";
const SECCOMP_UNCONFINED: &str = "seccomp=unconfined";
const APPARMOR_UNCONFINED: &str = "apparmor=unconfined";
const LABEL: &str = "label=";
const LABEL_PARTS: [&str; 4] = ["User", "Role", "Type", "Level"];

/// Converts to `--security-opt` values.
///
/// # Errors
/// An option is for another operating system, or a mode is unknown.
pub(crate) fn to_security_options(privileges: Privileges) -> Result<Vec<String>> {
    reject_unsupported_fields(&[("Privileges.CredentialSpec", privileges.credential_spec.is_some())])?;
    let mut options = Vec::new();
    // As for containers, this has no effect if the kernel lacks SELinux.
    let context = privileges.selinux_context.unwrap_or_default();
    if context["Disable"] == true {
        options.push(format!("{LABEL}disable"));
    }
    let named = LABEL_PARTS.iter().filter_map(|part| Some((part, context[part].as_str().filter(|v| !v.is_empty())?)));
    options.extend(named.map(|(part, value)| format!("{LABEL}{}:{value}", part.to_lowercase())));
    if privileges.no_new_privileges {
        options.push(NO_NEW_PRIVILEGES.to_owned());
    }
    let seccomp = privileges.seccomp.unwrap_or_default();
    match (seccomp.mode.as_str(), seccomp.profile) {
        ("" | "default", _) => {}
        ("unconfined", _) => options.push(SECCOMP_UNCONFINED.to_owned()),
        ("custom", Some(Value::String(profile))) => {
            options.push(format!("{SECCOMP}{}", decode_seccomp_profile(&profile)?))
        }
        (mode, _) => return Err(Error::invalid(format!("invalid seccomp mode {mode:?}"))),
    }
    match privileges.app_armor.unwrap_or_default().mode.as_str() {
        "" | "default" => {}
        "disabled" => options.push(APPARMOR_UNCONFINED.to_owned()),
        mode => return Err(Error::invalid(format!("invalid AppArmor mode {mode:?}"))),
    }
    Ok(options)
}

pub(crate) fn from_security_options(options: &[String]) -> Option<Privileges> {
    let mut privileges = Privileges::default();
    let mode = |mode: &str| Some(PrivilegeMode { mode: mode.to_owned(), profile: None });
    for option in options {
        if let Some(label) = option.strip_prefix(LABEL) {
            let context = privileges.selinux_context.get_or_insert_with(|| json!({"Disable": label == "disable"}));
            let (name, value) = label.split_once(':').unwrap_or_default();
            if let Some(part) = LABEL_PARTS.iter().find(|part| part.eq_ignore_ascii_case(name)) {
                context[part] = value.into();
            }
            continue;
        }
        match option.as_str() {
            NO_NEW_PRIVILEGES => privileges.no_new_privileges = true,
            SECCOMP_UNCONFINED => privileges.seccomp = mode("unconfined"),
            APPARMOR_UNCONFINED => privileges.app_armor = mode("disabled"),
            other => {
                let profile = other.strip_prefix(SECCOMP).map(|profile| encode_base64(profile.as_bytes()).into());
                privileges.seccomp = Some(PrivilegeMode { mode: "custom".to_owned(), profile });
            }
        }
    }
    (!options.is_empty()).then_some(privileges)
}

fn decode_seccomp_profile(profile: &str) -> Result<String> {
    let bytes = STANDARD.decode(profile).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    bytes.ok_or_else(|| Error::invalid("the seccomp profile is not base64 of a text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_honoured_round_trips() {
        for wire in [
            json!({"Seccomp": {"Mode": "unconfined"}, "AppArmor": {"Mode": "disabled"}, "NoNewPrivileges": true}),
            json!({"Seccomp": {"Mode": "custom", "Profile": "e30="}, "NoNewPrivileges": false}),
            json!({"SELinuxContext": {"Disable": false, "User": "u", "Level": "s0:c1"}, "NoNewPrivileges": false}),
        ] {
            let options = to_security_options(serde_json::from_value(wire.clone()).unwrap()).unwrap();
            let mut back = serde_json::to_value(from_security_options(&options).unwrap()).unwrap();
            if back.get("NoNewPrivileges").is_none() && wire["NoNewPrivileges"] == false {
                back["NoNewPrivileges"] = false.into();
            }
            assert_eq!(back, wire);
        }
        assert_eq!(from_security_options(&[]), None);
    }

    #[test]
    fn the_rest_is_refused() {
        for bad in [
            json!({"CredentialSpec": {"File": "x"}}),
            json!({"Seccomp": {"Mode": "what"}}),
            json!({"Seccomp": {"Mode": "custom"}}),
            json!({"Seccomp": {"Mode": "custom", "Profile": "!"}}),
            json!({"AppArmor": {"Mode": "what"}}),
        ] {
            assert!(to_security_options(serde_json::from_value(bad.clone()).unwrap()).is_err(), "{bad}");
        }
    }
}
