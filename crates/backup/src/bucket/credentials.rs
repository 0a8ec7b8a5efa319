//! Reads a bucket's credentials from a swarm secret, which is their only source.

use object_store::aws::AwsCredential;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};

/// Returns the credentials, and the region if the secret names one.
pub(super) fn read_credentials(secret: &SecretSpec) -> Result<(AwsCredential, Option<String>)> {
    let text = String::from_utf8_lossy(&secret.data);
    let name = &secret.name;
    let first_of = |names: &[&str]| names.iter().find_map(|name| find_env_or_ini_value(&text, name)).map(str::to_owned);
    let (Some(key_id), Some(secret_key)) = (first_of(&["AWS_ACCESS_KEY_ID"]), first_of(&["AWS_SECRET_ACCESS_KEY"]))
    else {
        return Err(Error::invalid(format!(
            "secret {name} needs the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…, in UTF-8"
        )));
    };
    let token = first_of(&["AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN"]);
    let region = first_of(&["AWS_REGION", "AWS_DEFAULT_REGION", "region"]);
    // These values become headers, and the signer panics on an invalid header value.
    if token.iter().chain(&region).chain([&key_id]).any(|value| value.chars().any(char::is_control)) {
        return Err(Error::invalid(format!("secret {name} has a control character in a value: create it again")));
    }
    Ok((AwsCredential { key_id, secret_key, token }, region))
}

/// Reads one setting from text in the format of an env file or an AWS credentials file.
fn find_env_or_ini_value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let pairs = text
        .trim_start_matches('\u{feff}')
        .lines()
        .filter_map(|line| line.trim().trim_start_matches("export ").split_once('='));
    let mut values = pairs.filter(|(key, _)| key.trim().eq_ignore_ascii_case(name));
    values.next().map(|(_, value)| value.trim().trim_matches(['"', '\''])).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_people_save_them() {
        for text in [
            "AWS_ACCESS_KEY_ID=a=b",
            "\u{feff}AWS_ACCESS_KEY_ID=a=b\r\nAWS_REGION=x\r\n",
            "# AWS_ACCESS_KEY_ID=old\nexport AWS_ACCESS_KEY_ID=\"a=b\"  \n",
            "[default]\naws_access_key_id = a=b\n",
        ] {
            assert_eq!(find_env_or_ini_value(text, "AWS_ACCESS_KEY_ID"), Some("a=b"), "{text:?}");
        }
    }

    #[test]
    fn a_secret_without_usable_keys_is_refused() {
        for text in ["", "AWS_ACCESS_KEY_ID=a", "AWS_ACCESS_KEY_ID=a\u{1b}b\nAWS_SECRET_ACCESS_KEY=c"] {
            assert!(read_credentials(&SecretSpec { data: text.as_bytes().to_vec(), ..SecretSpec::default() }).is_err());
        }
    }
}
